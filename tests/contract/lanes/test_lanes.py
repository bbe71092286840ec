"""`lanes` and `depth`: list and inspect lanes."""

import pytest
from msgspec.structs import replace

from echomq.errors import EchoMQError, InvalidNameError, ValidationError
from echomq.protocol.lanes.calls import IDLE_LANES, depth, get_lane, lanes
from echomq.protocol.lanes.records import LaneInfo, LanePage
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, J4, RED
from tests.support.state import Seed, make_job_id

red, blue = RED.encode(), BLUE.encode()


def info(lane: str, **overrides: object) -> LaneInfo:
    defaults: dict[str, object] = {
        "depth": 0,
        "in_flight": 0,
        "limit": None,
        "weight": 1,
        "paused": False,
        "oldest": None,
    }
    return LaneInfo(lane=lane, **{**defaults, **overrides})  # type: ignore[arg-type]  # forwarded as is


def list_all(case: Case, *, limit: int) -> list[LaneInfo]:
    """Page through all lanes."""
    found: list[LaneInfo] = []
    cursor: str | None = None
    for _ in range(10_000):
        page = case.body.run(lanes(case.keys, cursor=cursor, limit=limit))
        assert len(page.lanes) <= limit
        found += page.lanes
        cursor = page.cursor
        if cursor is None:
            return found
    raise AssertionError("pagination did not terminate")


def test_reports_all_lane_attributes(case: Case) -> None:
    seed = case.seed().pending(J2, group=red).pending(J1, group=red).pending(J3, group=blue).in_flight(RED, 4)
    seed.limit(RED, 7).weight(RED, 3).paused_lanes(BLUE).in_flight("running", 1)
    case.given(seed)
    listed = list_all(case, limit=100)
    assert listed == [
        info(RED, depth=2, in_flight=4, limit=7, weight=3, oldest=J1),
        info(BLUE, depth=1, paused=True, oldest=J3),
        info("running", in_flight=1),
    ]
    case.assert_state(seed)


def test_raw_reply(case: Case) -> None:
    case.given(case.seed().pending(J1, group=red).limit(RED, 7))
    reply = case.body.reply(lanes(case.keys))
    assert isinstance(reply, list)
    assert reply[0] == b"lanes"
    assert [red, 1, 0, 7, b"", 0, J1.encode()] in [row for row in reply[2] if isinstance(row, list)]


def test_queue_without_lanes(case: Case) -> None:
    assert list_all(case, limit=5) == []
    assert case.body.run(lanes(case.keys)) == LanePage((), None) or case.body.run(lanes(case.keys)).lanes == ()


@pytest.mark.parametrize("limit", [1, 2, 3, 7, 1000])
def test_live_lanes_are_listed_once_in_byte_order(case: Case, limit: int) -> None:
    seed = case.seed()
    names = sorted(f"lane-{number}" for number in range(25))
    for number, name in enumerate(names):
        seed.pending(make_job_id(number + 1), group=name.encode())
    case.given(seed)
    assert [lane.lane for lane in list_all(case, limit=limit)] == names
    case.assert_state(seed)


@pytest.mark.parametrize("limit", [1, 2, 5, 1000])
def test_unindexed_lanes_follow_live_lanes(case: Case, limit: int) -> None:
    """Other clients do not write the `lanes` index; their lanes are found through the ring and the settings."""
    seed = (
        case.seed().pending(J1, group=b"ours").pending(J2, group=b"theirs").live_lanes("ours").paused_lanes("p", "both")
    )
    seed.limit("l", 5).limit("both", 2).weight("w", 3).in_flight("running", 2).live_lanes("ours")
    seed.ring("ours", "theirs", "stale")
    case.given(seed)
    listed = list_all(case, limit=limit)
    assert listed[0] == info("ours", depth=1, oldest=J1)
    wanted = [
        info("theirs", depth=1, oldest=J2),
        info("p", paused=True),
        info("both", paused=True, limit=2),
        info("l", limit=5),
        info("w", weight=3),
        info("running", in_flight=2),
        info("stale"),
    ]
    assert sorted(listed[1:], key=lambda lane: lane.lane) == sorted(wanted, key=lambda lane: lane.lane)
    case.assert_state(seed)


def test_lists_many_unindexed_lanes(case: Case) -> None:
    seed = case.seed()
    names = [f"t{number:03d}" for number in range(150)]
    for number, name in enumerate(names):
        seed.pending(make_job_id(number + 1), group=name.encode())
    case.given(seed.live_lanes().limit("t007", 3).paused_lanes("q"))
    listed = list_all(case, limit=10)
    assert sorted(lane.lane for lane in listed) == sorted([*names, "q"])


def test_invalid_counters_read_as_defaults(case: Case) -> None:
    seed = case.seed().pending(J1, group=red).fields(case.keys.group_active, **{RED: b"many"})
    seed.fields(case.keys.group_limit, **{RED: b"few"}).fields(case.keys.group_weight, **{RED: b"1.5"}).live_lanes(RED)
    case.given(seed)
    assert list_all(case, limit=5) == [info(RED, depth=1, oldest=J1)]


def test_single_lookup_matches_listing(case: Case) -> None:
    seed = case.seed().pending(J2, group=red).pending(J1, group=red).pending(J3, group=blue).in_flight(RED, 4)
    seed.limit(RED, 7).weight(RED, 3).paused_lanes(BLUE).in_flight("running", 1).limit("capped", 2).weight("heavy", 5)
    case.given(seed.paused_lanes("paused").live_lanes(RED, BLUE))
    for listed in (*list_all(case, limit=100), info(RED, depth=2, in_flight=4, limit=7, weight=3, oldest=J1)):
        assert case.body.run(get_lane(case.keys, listed.lane)) == listed
    for name in (RED, BLUE, "running", "capped", "heavy", "paused"):
        assert row_count(case, name) == 1
    case.assert_state(seed)


def test_unknown_lane_has_default_values(case: Case) -> None:
    case.given(case.seed().pending(J1, group=red).weight(RED, 3).paused_lanes(BLUE).ring(RED, "stale"))
    for name in ("nobody", RED[:-1], "stale"):
        assert row_count(case, name) == 0
        assert case.body.run(get_lane(case.keys, name)) == info(name)


def test_registered_lane_that_another_client_has_emptied_is_not_listed(case: Case) -> None:
    case.given(case.seed().live_lanes(RED))
    assert row_count(case, RED) == 0
    assert case.body.run(get_lane(case.keys, RED)) == info(RED)
    assert case.body.run(lanes(case.keys)).lanes == ()


def test_any_job_or_setting_makes_lane_known(case: Case) -> None:
    empty = case.seed
    for seed, listed in (
        (empty().pending(J1, group=red).live_lanes(), info(RED, depth=1, oldest=J1)),
        (empty().paused_lanes(RED), info(RED, paused=True)),
        (empty().in_flight(RED, 2), info(RED, in_flight=2)),
        (empty().limit(RED, 2), info(RED, limit=2)),
        (empty().weight(RED, 1), info(RED)),
        (empty().fields(case.keys.group_limit, **{RED: b"few"}), info(RED)),
    ):
        case.given(seed)
        assert row_count(case, RED) == 1, listed
        assert case.body.run(get_lane(case.keys, RED)) == listed
        case.assert_state(seed)


def test_single_lookup_ignores_limit_and_cursor(case: Case) -> None:
    case.given(case.seed().pending(J1, group=red).pending(J2, group=blue))
    call = get_lane(case.keys, BLUE)
    item = [b"lanes", b"", [[blue, 1, 0, b"", b"", 0, J2.encode()]]]
    assert case.body.reply(replace(call, args=(b"odd cursor", 1, blue))) == item
    listing = case.body.reply(lanes(case.keys))
    assert listing == case.body.reply(replace(call, args=(b"", b"", b""))) != item


def row_count(case: Case, lane: str) -> int:
    reply = case.body.reply(get_lane(case.keys, lane))
    assert isinstance(reply, list)
    kind, cursor, rows = reply
    assert (kind, cursor) == (b"lanes", b"")
    assert isinstance(rows, list)
    return len(rows)


def test_rejects_invalid_cursor(case: Case) -> None:
    case.given(case.seed().pending(J1, group=red).pending(J2, group=blue))
    for cursor in ("", "odd cursor", "x" * 500):
        with pytest.raises(EchoMQError) as raised:
            case.body.run(lanes(case.keys, cursor=cursor))
        assert "get_state" not in str(raised.value)  # The hint about checking a job's state does not apply.


@pytest.mark.parametrize("limit", [0, 1001])
def test_rejects_limit_out_of_range(case: Case, limit: int) -> None:
    with pytest.raises(ValidationError):
        lanes(case.keys, limit=limit)


def test_depth_counts_waiting_jobs(case: Case) -> None:
    seed: Seed = case.seed().pending(J1, group=red).pending(J2, group=red).pending(J3, group=blue).pending(J4)
    case.given(seed)
    case.assert_no_change(depth(case.keys, RED), 2)
    case.assert_no_change(depth(case.keys, BLUE), 1)
    case.assert_no_change(depth(case.keys, "acme@eu"), 0)
    with pytest.raises(InvalidNameError):
        depth(case.keys, "a b")


def test_idle_cursor_skips_lanes_with_jobs(case: Case) -> None:
    case.given(case.seed().in_flight("busy", 1).weight("busy", 2).weight("idle", 2))
    assert [info.lane for info in case.body.run(lanes(case.keys, cursor=IDLE_LANES)).lanes] == ["idle"]
