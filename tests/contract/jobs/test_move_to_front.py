"""`move_to_front`: make a pending job the next one that is claimed."""

import pytest

from echomq.protocol import Claimed, Gone, Taken, UniqueKey, UniqueRule
from echomq.protocol.ack.calls import bury, complete, retry
from echomq.protocol.claim.calls import claim, gclaim, take
from echomq.protocol.enqueue.calls import enqueue, enqueue_unique
from echomq.protocol.gates.calls import set_task_rule
from echomq.protocol.gates.records import LimiterMode, LimiterRule
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import move_to_front, promote_now
from echomq.protocol.jobs.records import BehindBlocked, BehindOrdered, MovedToFront, StateChanged
from echomq.protocol.records import Token
from tests.contract.gates.test_gates import IN_ORDER, Consumer
from tests.contract.test_priorities import in_lane, lane_and_flat_set
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, J4
from tests.support.state import HOUR


def take_ids(case: Case, size: int) -> list[JobId]:
    taken = case.body.run(take(case.keys, lease_ms=HOUR, size=size))
    assert isinstance(taken, Taken)
    return [job.job_id for job in taken.jobs]


@lane_and_flat_set
def test_only_the_score_changes_and_base_claims_follow_it(case: Case, lane: str | None) -> None:
    seed = case.seed().pending(J1, 0, priority=100, **in_lane(lane)).pending(J2, 0, **in_lane(lane))
    case.given(seed)
    call = move_to_front(case.keys, J2)
    case.assert_step(call, MovedToFront(J2), seed.copy().member(seed.ready_key(J2), J2, -101))
    assert case.body.run(call) == MovedToFront(J2)
    claimed = case.body.run(gclaim(case.keys, lease_ms=HOUR) if lane else claim(case.keys, lease_ms=HOUR))
    assert isinstance(claimed, Claimed)
    assert claimed.job_id == J2


@lane_and_flat_set
def test_latest_job_is_first_even_when_a_retry_would_yield(case: Case, lane: str | None) -> None:
    group = in_lane(lane)
    case.given(
        case.seed().pending(J1, 1, **group).pending(J2, 0, **group).pending(J3, 0, **group).pending(J4, 1, **group)
    )
    assert take_ids(case, 1) == [J1]
    for job in (J3, J4):
        case.body.run(move_to_front(case.keys, job))
    assert take_ids(case, 3) == [J4, J3, J2]


def test_retry_has_its_own_priority_again(case: Case) -> None:
    case.given(case.seed().pending(J1).pending(J2, priority=-1))
    case.body.run(move_to_front(case.keys, J2))
    assert take_ids(case, 1) == [J2]
    case.body.run(retry(case.keys, J2, Token(1), delay_ms=HOUR, max_attempts=9, error="boom"))
    case.body.run(promote_now(case.keys, J2))
    assert take_ids(case, 2) == [J1, J2]


def test_later_enqueues_leave_it_at_the_front(case: Case) -> None:
    case.given(case.seed())
    key = UniqueKey("k", UniqueRule("finished"))
    case.body.run(enqueue_unique(case.keys, J2, b"p", key))
    case.body.run(move_to_front(case.keys, J2))
    case.body.run(enqueue(case.keys, J1, b"p", priority=100))
    case.body.run(enqueue_unique(case.keys, J3, b"p", key, priority=5))
    assert take_ids(case, 3) == [J2, J1]


def test_other_states_are_unchanged(case: Case) -> None:
    case.given(case.seed().scheduled(J1, due=9).active(J2, 1, expires=1).dead(J3))
    for job in (J1, J2, J3):
        case.assert_no_change(move_to_front(case.keys, job), StateChanged(job))
    case.assert_no_change(move_to_front(case.keys, J4), Gone(J4))


def test_only_the_first_job_of_an_ordered_key_moves(case: Case) -> None:
    Consumer(case, IN_ORDER).enqueue(J2, J3)
    case.body.run(enqueue(case.keys, J1, b"p"))
    assert [case.body.run(move_to_front(case.keys, job)) for job in (J2, J3)] == [MovedToFront(J2), BehindOrdered(J3)]
    assert take_ids(case, 3) == [J2, J1, J3]


@pytest.mark.parametrize(
    ("mode", "verdict"), [(LimiterMode.BLOCK, BehindOrdered(J2)), (LimiterMode.SKIP, MovedToFront(J2))]
)
def test_dead_job_is_in_the_way_unless_its_key_skips_it(case: Case, mode: LimiterMode, verdict: object) -> None:
    worker = Consumer(case, LimiterRule(1, mode=mode))
    worker.enqueue(J1)
    worker.start()
    worker.run(bury(case.keys, J1, worker.tokens[J1], error="boom"))
    worker.enqueue(J2)
    assert worker.run(move_to_front(case.keys, J2)) == verdict


@pytest.mark.parametrize("is_declared", [True, False])
def test_job_stays_behind_blocked_jobs_unless_it_has_its_turn(case: Case, *, is_declared: bool) -> None:
    worker = Consumer(case, LimiterRule(1) if is_declared else None)
    if not is_declared:
        worker.run(set_task_rule(case.keys, "ship", concurrency=1))
    worker.enqueue(J1, J2, J3)
    assert worker.start() == [J1]
    worker.enqueue(J4)
    worker.run(complete(case.keys, J1, worker.tokens[J1]))
    worker.advance(J1)
    verdicts = [worker.run(move_to_front(case.keys, job, task="ship")) for job in (J2, J4)]
    assert verdicts == [MovedToFront(J2), BehindBlocked(J4)]
