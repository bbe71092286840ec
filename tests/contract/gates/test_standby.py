"""A gate and the limits of lanes together: a job that one of them holds back uses nothing of the other."""

from collections.abc import Callable
from typing import Any

import pytest

from echomq.protocol import NewJob
from echomq.protocol.ack.calls import bury, complete
from echomq.protocol.call import Call
from echomq.protocol.clock.calls import rewind_times
from echomq.protocol.enqueue.calls import enqueue_job
from echomq.protocol.gates.calls import block
from echomq.protocol.gates.records import LimiterRule, Quota, Refused
from echomq.protocol.jobs.calls import cancel, remove
from echomq.protocol.keys import QueueKeys
from echomq.protocol.lanes.calls import gpause, gresume
from echomq.protocol.limits.calls import pause_for, set_lane_limits, set_limits
from echomq.protocol.limits.records import RateLimit
from echomq.protocol.maintenance.calls import promote
from echomq.protocol.queries.calls import get_state
from echomq.protocol.states import StoredState
from tests.contract.gates.test_gates import GATE, IN_ORDER, Consumer, block_two_lanes, finish_all
from tests.support.case import Case
from tests.support.jobs import BLUE, J1, J2, J3, J4, J5, J6, RED
from tests.support.state import HOUR

ONE = LimiterRule(1)
BLOCKED, PENDING = StoredState.BLOCKED, StoredState.PENDING


def pause_red(case: Case) -> Consumer:
    """Run J5, while J2 is on standby in a paused lane, ahead of J3 and J4."""
    worker = block_two_lanes(case, ONE)
    worker.run(gpause(case.keys, RED))
    assert worker.finish(J1) == [J5]
    assert [worker.state(job_id) for job_id in (J2, J3, J4)] == [PENDING, BLOCKED, BLOCKED]
    return worker


@pytest.mark.parametrize("is_unblocked", [False, True], ids=["before-its-turn", "after-its-turn"])
@pytest.mark.parametrize(
    "hold",
    [
        pytest.param(lambda keys: gpause(keys, RED), id="pause"),
        pytest.param(lambda keys: pause_for(keys, duration_ms=HOUR, lane=RED), id="timed-pause"),
        pytest.param(lambda keys: set_lane_limits(keys, RED, concurrency=1), id="concurrency"),
        pytest.param(lambda keys: set_limits(keys, lane_concurrency=1), id="default-concurrency"),
        pytest.param(lambda keys: set_lane_limits(keys, RED, rate=RateLimit(1, HOUR, 1)), id="rate"),
    ],
)
def test_held_lane_leaves_its_slot_to_another_lane(
    case: Case, hold: Callable[[QueueKeys], Call[object]], *, is_unblocked: bool
) -> None:
    worker = block_two_lanes(case, ONE)
    worker.run(complete(case.keys, J1, worker.tokens[J1]))
    if is_unblocked:
        assert worker.advance(J1) == 1
    worker.run(hold(case.keys))
    worker.run(enqueue_job(case.keys, NewJob(J6, b"p", lane=RED, priority=1)))  # It takes the lane's slot or permit.
    worker.claim()
    worker.advance()
    assert worker.start() == [J5]
    assert [worker.state(job_id) for job_id in (J2, J3, J4)] == [PENDING, BLOCKED, BLOCKED]


def test_held_lane_has_no_more_turns_while_the_gate_is_free(case: Case) -> None:
    worker = pause_red(case)
    assert (worker.finish(J5), worker.advance(), worker.state(J3)) == ([], 0, BLOCKED)


@pytest.mark.parametrize("is_gate_free", [False, True])
def test_resumed_lane_continues_in_order(case: Case, *, is_gate_free: bool) -> None:
    worker = pause_red(case)
    started = worker.finish(J5) if is_gate_free else []
    worker.run(gresume(case.keys, RED))
    started += worker.start() or worker.finish(J5)
    assert [started, worker.finish(J2), worker.finish(J3), worker.finish(J4)] == [[J2], [J3], [J4], []]
    assert [key for key in case.body.dump() if b":gate" in key] == [case.keys.gate_rules]


def test_job_on_standby_does_not_take_a_reserved_slot(case: Case) -> None:
    worker = block_two_lanes(case, ONE)
    worker.run(gpause(case.keys, RED))
    worker.run(complete(case.keys, J1, worker.tokens[J1]))
    worker.advance(J1)
    worker.run(gresume(case.keys, RED))
    worker.claim()
    assert worker.ask(J2) == Refused(GATE)


@pytest.mark.parametrize("ending", ["remove", "cancel", "bury", "other-implementation"])
def test_lane_is_not_stranded_if_its_job_on_standby_never_asks(case: Case, ending: str) -> None:
    worker = pause_red(case)
    worker.finish(J5)
    worker.run(gresume(case.keys, RED))
    if ending in {"remove", "cancel"}:
        worker.run(remove(case.keys, J2) if ending == "remove" else cancel(case.keys, J2))
    else:
        (job,) = worker.claim()
        worker.run(
            bury(case.keys, J2, job.token, error="e") if ending == "bury" else complete(case.keys, J2, job.token)
        )
        case.body.advance(1)
    assert (worker.sweep(), worker.start()) == (1, [J3])


@pytest.mark.parametrize(("part", "expected"), [("standby", PENDING), ("holders", StoredState.SCHEDULED)])
def test_clock_that_goes_back_does_not_delay_a_job_on_standby(case: Case, part: Any, expected: StoredState) -> None:
    keys = case.keys
    seed = case.seed().scheduled(J1, due=24, attempts=1, group=RED.encode(), wait=b"1 unblocked " + GATE.encode())
    case.given(seed.member(keys.gate(part, GATE), J1, 256))
    case.body.run(rewind_times(keys))
    case.body.run(promote(keys))
    assert case.body.run(get_state(keys, J1)) == expected


def test_lane_gets_only_as_many_reservations_as_it_has_slots(case: Case) -> None:
    worker = block_two_lanes(case, ONE)
    worker.run(set_lane_limits(case.keys, RED, concurrency=2))
    worker.rule = LimiterRule(3)
    worker.sweep()
    worker.advance()
    assert sorted(worker.start()) == [J2, J5]


def test_corrupt_standby_strands_no_job(case: Case) -> None:
    worker = block_two_lanes(case, ONE)
    worker.run(set_limits(case.keys, lane_concurrency=1))
    case.body.load(case.seed().string(case.keys.gate("standby", GATE), b"x").state())
    assert sorted(finish_all(worker)) == [J1, J2, J3, J4, J5]


@pytest.mark.parametrize("lane", [BLUE, None])
@pytest.mark.parametrize(
    ("rule", "expected"),
    [(ONE, BLOCKED), (IN_ORDER, BLOCKED), (LimiterRule(1, quotas=(Quota(9, HOUR, is_cost=True),)), PENDING)],
    ids=["concurrency", "ordered", "cost-quota"],
)
def test_backlog_behind_a_rate_is_blocked_without_claims(
    case: Case, rule: LimiterRule, expected: StoredState, lane: str | None
) -> None:
    worker, rate = Consumer(case, rule), RateLimit(1, HOUR, 2)
    worker.run(set_limits(case.keys, lane_rate=rate) if lane else set_limits(case.keys, rate=rate))
    worker.enqueue(J1, J2, J3, lane=lane)
    worker.run(enqueue_job(case.keys, NewJob(J4, b"p", lane=lane, limiter="ship:other")))
    worker.enqueue(J5, lane=lane)
    assert [worker.ask(job.job_id) for job in worker.claim()][1] == Refused(GATE)
    worker.run(block(case.keys, J2, worker.tokens[J2], GATE))
    assert [worker.state(job_id) for job_id in (J3, J4, J5)] == [expected, PENDING, expected]
    assert len(worker.claim()) == 1


@pytest.mark.parametrize("is_paused", [False, True])
def test_overtaken_job_keeps_its_reservation_unless_its_lane_is_held(case: Case, *, is_paused: bool) -> None:
    keys, worker = case.keys, Consumer(case, LimiterRule(quotas=(Quota(10, 5 * HOUR, is_cost=True),)))
    seed = case.seed().scheduled(J1, due=-1, attempts=1, group=RED.encode(), cost=b"10", overtaken=b"1")
    seed.fields(keys.job(J1), wait=b"1 unblocked " + GATE.encode()).member(keys.gate("holders", GATE), J1, 1)
    case.given(seed)
    if is_paused:
        worker.run(gpause(keys, RED))
    worker.costs = {J2: 4}
    worker.enqueue(J2)
    assert worker.start() == ([J2] if is_paused else [])
