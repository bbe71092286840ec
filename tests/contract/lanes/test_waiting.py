"""`waiting`: count the jobs waiting in lanes."""

import pytest
from msgspec.structs import replace

from echomq.protocol.lanes.calls import waiting
from echomq.protocol.lanes.records import LaneInfo, WaitingJobs, WaitingLane
from echomq.protocol.limits.calls import pause_for, set_limits
from echomq.protocol.limits.records import RateLimit
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, J4, RED
from tests.support.state import HOUR, Seed, make_job_id

red, blue = RED.encode(), BLUE.encode()


def two_lanes(case: Case) -> Seed:
    return case.seed().pending(J1, group=red).pending(J2, group=red).pending(J3, group=blue).pending(J4)


def test_counts_jobs_that_lane_limits_hold_back(case: Case) -> None:
    case.given(two_lanes(case).pending(make_job_id(8), group=red).pending(make_job_id(9), group=red))
    case.body.run(set_limits(case.keys, lane_rate=RateLimit(1, HOUR, burst=2)))
    assert case.body.run(waiting(case.keys)).limited == 2
    case.body.run(pause_for(case.keys, duration_ms=HOUR, lane=RED))
    assert case.body.run(waiting(case.keys)).limited == 4


def test_counts_lanes_but_not_flat_set(case: Case) -> None:
    case.given(two_lanes(case))
    case.assert_no_change(waiting(case.keys), WaitingJobs(3, None, lanes=2))


def test_queue_without_lanes(case: Case) -> None:
    case.given(case.seed().pending(J4))
    case.assert_no_change(waiting(case.keys), WaitingJobs(0, None))


def test_includes_paused_lanes_and_excludes_active_jobs(case: Case) -> None:
    case.given(
        two_lanes(case).paused_lanes(RED).in_flight("running", 3).in_flight(BLUE, 2).live_lanes(RED, BLUE, "running")
    )
    case.assert_no_change(waiting(case.keys), WaitingJobs(3, None, lanes=3, paused=2))


@pytest.mark.parametrize("limit", [1, 2, 3, 7, 12, 13, 1000])
def test_batches_sum_to_total(case: Case, limit: int) -> None:
    seed, names = case.seed(), [f"lane-{number:02}" for number in range(12)]
    for number in range(24):
        seed.pending(make_job_id(number + 1), group=names[number % 12].encode())
    case.given(seed)
    count, after, batches = 0, None, 0
    while True:
        found = case.body.run(waiting(case.keys, after=after, limit=limit))
        count, after, batches = count + found.count, found.after, batches + 1
        if after is None:
            break
        assert found == WaitingJobs(2 * limit, names[batches * limit - 1].encode(), limit)
    assert (count, batches) == (24, 12 // limit + 1)
    case.assert_state(seed)


def test_resumes_after_missing_lane(case: Case) -> None:
    case.given(two_lanes(case))
    first, last = sorted((red, blue))
    counts = {red: 2, blue: 1}
    assert case.body.run(waiting(case.keys, after=first + b"\x00")) == WaitingJobs(counts[last], None, lanes=1)
    assert case.body.run(waiting(case.keys, after=last)) == WaitingJobs(0, None)
    assert case.body.run(waiting(case.keys, limit=1)) == WaitingJobs(counts[first], first, lanes=1)


def test_handles_binary_lane_names(case: Case) -> None:
    seed, names = case.seed(), (b"\xff\x1b", b"\xff\x1c")
    seed.member(case.keys.base + b"g:" + names[0] + b":pending", J1, 0)
    seed.member(case.keys.base + b"g:" + names[1] + b":pending", J2, 0)
    for name in names:
        seed.member(case.keys.lanes, name, 0)
    case.given(seed)
    assert case.body.run(waiting(case.keys, limit=1)) == WaitingJobs(1, b"\xff\x1b", lanes=1)
    assert case.body.run(waiting(case.keys, after=b"\xff\x1b")) == WaitingJobs(1, None, lanes=1)


def test_corrupt_lane_counts_as_empty(case: Case) -> None:
    seed = (
        case.seed()
        .string(case.keys.lane(RED), b"odd")
        .live_lanes(RED, BLUE)
        .pending(J3, group=blue)
        .live_lanes(RED, BLUE)
    )
    case.given(seed)
    case.assert_no_change(waiting(case.keys), WaitingJobs(1, None, lanes=2, corrupt_key=case.keys.lane(RED).decode()))


def test_corrupt_index_counts_as_empty(case: Case) -> None:
    case.given(case.seed().string(case.keys.lanes, b"odd"))
    case.assert_no_change(waiting(case.keys), WaitingJobs(0, None))


def test_limit_is_clamped(case: Case) -> None:
    case.given(two_lanes(case))
    call = waiting(case.keys)
    assert case.body.run(replace(call, args=(b"", 5000))) == WaitingJobs(3, None, lanes=2)


def test_describes_largest_and_slowest_lanes(case: Case) -> None:
    seed = case.seed().weight("big", 4).limit("big", 9).in_flight("big", 2)
    lanes = [("big", -1), ("big", -2), ("medium", -3), ("slow", -8)]
    for number, (lane, ready_at) in enumerate(lanes, 1):
        seed.pending(make_job_id(number), group=lane.encode(), ready_at=ready_at)
    case.given(seed)
    big = LaneInfo(lane="big", depth=2, in_flight=2, limit=9, weight=4, paused=False, oldest=make_job_id(1))
    slow = LaneInfo(lane="slow", depth=1, in_flight=0, limit=None, weight=1, paused=False, oldest=make_job_id(4))
    expected = WaitingJobs(4, None, lanes=3, since_ms=-8, top=(WaitingLane(big, -2), WaitingLane(slow, -8)))
    case.assert_no_change(waiting(case.keys, top=1), expected)


def test_equal_lanes_do_not_exceed_top(case: Case) -> None:
    case.given(case.seed().in_flight("a", 1).in_flight("b", 1).in_flight("c", 1))
    assert [lane.info.lane for lane in case.body.run(waiting(case.keys, top=2)).top] == ["a", "b"]


def test_paused_lane_is_described_but_does_not_count_as_waiting_longest(case: Case) -> None:
    case.given(case.seed().pending(J1, group=red, ready_at=-9).pending(J2, group=blue, ready_at=-1).paused_lanes(RED))
    found = case.body.run(waiting(case.keys, top=5))
    assert found.since_ms == -1
    assert {lane.info.lane: (lane.info.paused, lane.since_ms) for lane in found.top} == {
        RED: (True, -9),
        BLUE: (False, -1),
    }
