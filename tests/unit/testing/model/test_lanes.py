"""How the model maintains the ring, the lane index and wake-up tokens."""

import pytest

from echomq.testing.model.lib.lanes import KeyNames, Lane, LaneStatus, RingMove, ring_move
from echomq.testing.model.lib.script import ScriptRun, split_wakeups, tokens_to_push, wakeup_count
from tests.unit.testing.model.raw_client import RawModelClient

# --- lane status ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("status", "servable"),
    [
        (LaneStatus(0, 0), 0),
        (LaneStatus(3, 9), 3),
        (LaneStatus(3, 0, paused=True), 0),
        (LaneStatus(3, 1, limit=3), 2),
        (LaneStatus(3, 0, limit=9), 3),
        (LaneStatus(3, 3, limit=3), 0),
        (LaneStatus(3, 5, limit=3), 0),
    ],
)
def test_servable_is_bounded_by_depth_and_limit(status: LaneStatus, servable: int) -> None:
    assert status.servable == servable
    assert status.serviceable is (servable > 0)


def test_lane_is_live_with_waiting_or_active_jobs() -> None:
    assert LaneStatus(1, 0, paused=True).live
    assert LaneStatus(0, 1).live
    assert not LaneStatus(0, 0, limit=5).live


def test_ring_membership_follows_serviceability() -> None:
    assert ring_move(on_ring=False, serviceable=True) is RingMove.ENTER
    assert ring_move(on_ring=True, serviceable=False) is RingMove.LEAVE
    assert {ring_move(on_ring=same, serviceable=same) for same in (True, False)} == {RingMove.STAY}


# --- flushing ---------------------------------------------------------------------------------------------------------


def script_of(client: RawModelClient) -> ScriptRun:
    return ScriptRun(client.space, KeyNames(client.keys.base))


def put(script: ScriptRun, client: RawModelClient, *groups: bytes, first: int = 1) -> None:
    for number, group in enumerate(groups, start=first):
        script.ready_set(group).put(client.job(number).encode())


def ring_of(client: RawModelClient) -> list[bytes]:
    return list(client.space.list(client.keys.ring))


def wakes_of(client: RawModelClient) -> list[bytes]:
    return list(client.space.list(client.keys.wake))


def test_lanes_enter_ring_once_in_load_order(client: RawModelClient) -> None:
    client.space.list(client.keys.ring).push(b"other")
    script = script_of(client)
    script.lane(b"c")
    put(script, client, b"a", b"b", b"a", b"c")
    script.flush()
    assert ring_of(client) == [b"other", b"c", b"a", b"b"]
    assert client.members(client.keys.lanes) == ["a", "b", "c"]
    assert wakes_of(client) == [b"1", b"1", b"1", b"1"], "one token per lane, plus one for the fourth job"


def test_unchanged_lane_is_not_written(client: RawModelClient) -> None:
    client.enqueue_grouped(client.job(1))
    before, script = client.space.dump(), script_of(client)
    script.lane(b"g")
    script.flush()
    assert client.space.dump() == before


@pytest.mark.parametrize("reason", ["paused", "at its limit", "empty"])
def test_unserviceable_lane_stays_off_ring(client: RawModelClient, reason: str) -> None:
    if reason == "paused":
        client.space.set(client.keys.paused).add(b"g")
    if reason == "at its limit":
        client.space.hash(client.keys.group_limit).set(b"g", 2)
        client.space.hash(client.keys.group_active).set(b"g", 2)
    script = script_of(client)
    lane = script.lane(b"g")
    lane.put(client.job(1).encode())
    if reason == "empty":
        lane.discard(client.job(1).encode())
    script.flush()
    assert ring_of(client) == []
    assert wakes_of(client) == []


def test_freed_slot_returns_lane_to_ring(client: RawModelClient) -> None:
    client.space.hash(client.keys.group_limit).set(b"g", 1)
    client.space.hash(client.keys.group_active).set(b"g", 1)
    client.enqueue_grouped(client.job(1))
    script = script_of(client)
    script.lane(b"g").adjust_in_flight(-1)
    script.flush()
    assert ring_of(client) == [b"g"]
    assert not client.space.exists(client.keys.group_active), "a zero counter is deleted"


def test_emptied_lane_loses_its_last_ring_entry(client: RawModelClient) -> None:
    client.enqueue_grouped(client.job(1))
    for group in (b"g", b"x", b"g"):
        client.space.list(client.keys.ring).push(group)
    script = script_of(client)
    script.lane(b"g").discard(client.job(1).encode())
    script.flush()
    assert ring_of(client) == [b"g", b"x"], "the duplicate entry is left for a claim to drop"


def test_valid_parts_of_corrupt_lane_are_updated(client: RawModelClient) -> None:
    client.enqueue_grouped(client.job(1))
    client.space.hash(client.keys.group_active).set(b"g", 2)
    client.space.string(client.keys.wake).set(b"foreign data")
    script = script_of(client)
    lane: Lane = script.lane(b"g")
    assert lane.error is not None
    assert lane.error.text == b"WRONGTYPE the key %b holds a value of another type" % client.keys.wake
    lane.adjust_in_flight(-1)
    script.flush()
    assert client.space.hash(client.keys.group_active).get(b"g") == b"1"
    assert ring_of(client) == []


def test_base_protocol_flush_skips_extensions(client: RawModelClient) -> None:
    script = script_of(client)
    put(script, client, b"a", b"a", b"b")
    script.flush(base_protocol=True)
    assert ring_of(client) == [b"a", b"b"]
    assert wakes_of(client) == [b"1", b"1"]
    assert not client.space.exists(client.keys.lanes)


# --- wake-ups ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("queued", "entered", "wakeups", "tokens"),
    [
        (0, 0, 0, []),
        (0, 0, 1, [1]),
        (3, 0, 9, []),
        (0, 2, 2, [1, 1]),
        (0, 2, 7, [1, 1, 5]),
        (3, 2, 7, [1, 1]),
        (0, 1, 5000, [1, 1000]),
        (0, 64, 64, [1] * 64),
        (0, 64, 65, [1] * 63 + [2]),
        (0, 100, 100, [1] * 63 + [37]),
        (1, 100, 100, [1] * 64),
    ],
)
def test_one_token_per_entering_lane_plus_remainder(queued: int, entered: int, wakeups: int, tokens: list[int]) -> None:
    assert [int(token) for token in tokens_to_push(queued=queued, entered=entered, wakeups=wakeups)] == tokens


def test_split_wakeups_preserves_total() -> None:
    assert [split_wakeups(wakeups) for wakeups in (0, 1, 2, 7)] == [(), (b"1",), (b"1", b"1"), (b"4", b"3")]


@pytest.mark.parametrize("token", [b"", b"many", b"0", b"-3", b"1.5", b"1000001", b"9" * 16])
def test_invalid_token_counts_as_one_wakeup(token: bytes) -> None:
    assert wakeup_count(token) == 1
    assert (wakeup_count(b"1"), wakeup_count(b"40")) == (1, 40)
