"""The lease expiry of a prefetched job is not counted until the worker has marked the job as started."""

import pytest

from echomq.protocol import Taken
from echomq.protocol.ack.calls import delay
from echomq.protocol.attempt.calls import mark_started
from echomq.protocol.claim.calls import take
from echomq.protocol.maintenance.calls import greap_group, reap
from echomq.protocol.maintenance.records import Reaped
from echomq.protocol.records import Token
from echomq.protocol.steps.calls import suspend
from echomq.protocol.steps.records import Suspension
from tests.support.case import Case
from tests.support.jobs import J1, J2, RED
from tests.support.state import HOUR


@pytest.mark.parametrize("prefetch", [False, True])
@pytest.mark.parametrize("lane", [None, RED])
def test_take_copies_token_if_requested(case: Case, lane: str | None, prefetch: bool) -> None:
    group = {} if lane is None else {"group": lane.encode()}
    case.given(case.seed().pending(J1, **group).pending(J2, 4, **group))
    taken = case.body.run(take(case.keys, lease_ms=HOUR, size=2, prefetch=prefetch))
    assert isinstance(taken, Taken)
    rows = [case.body.dump()[case.keys.job(job_id)].value for job_id in (J1, J2)]
    assert [row.get(b"prefetched") for row in rows if isinstance(row, dict)] == (
        [b"1", b"5"] if prefetch else [None, None]
    )


def test_expiry_is_neither_an_attempt_nor_a_crash(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=-2, max_attempts=1, prefetched=1)
    case.given(seed.active(J2, 3, expires=-1, unspent=1, crashes=1, prefetched=3))
    assert case.body.run(reap(case.keys, max_crashes=2)) == Reaped((J1, J2), (), (), more=False)
    case.assert_state(seed.copy().pending(J1, unspent=1).pending(J2, unspent=2).queued_wakeups(2))


@pytest.mark.parametrize("is_suspended", [False, True])
def test_attempt_that_waits_after_its_expiry_is_uncounted_once(case: Case, is_suspended: bool) -> None:
    case.given(case.seed().active(J1, 1, expires=-1, prefetched=1))
    case.body.run(reap(case.keys))
    if is_suspended:
        case.body.run(suspend(case.keys, J1, Token(1), Suspension("nap", 0)))
    else:
        case.body.run(delay(case.keys, J1, Token(1), delay_ms=HOUR, uncounted=True))
    row = case.body.dump()[case.keys.job(J1)].value
    assert isinstance(row, dict)
    assert (row[b"attempts"], row[b"unspent"]) == (b"1", b"1")


def test_mark_of_earlier_attempt_is_ignored(case: Case) -> None:
    case.given(case.seed().active(J1, 2, expires=-1, max_attempts=2, prefetched=1))
    assert case.body.run(reap(case.keys)) == Reaped((), (J1,), (), more=False)


def test_expiry_counts_after_mark_started(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=-1, max_attempts=1, prefetched=1))
    assert case.body.run(mark_started(case.keys, [(J1, Token(1))])) == ()
    assert case.body.run(reap(case.keys)) == Reaped((), (J1,), (), more=False)


def test_job_that_keeps_waiting_in_crashing_workers_is_never_dead_lettered(case: Case) -> None:
    case.given(case.seed().active(J1, 50, expires=-1, max_attempts=3, unspent=47, crashes=2, prefetched=50))
    assert case.body.run(reap(case.keys, max_crashes=3)) == Reaped((J1,), (), (), more=False)


def test_lane_reaper_does_not_count_the_expiry_either(case: Case) -> None:
    seed = case.seed().active(J1, 3, expires=-1, prefetched=3, group=RED.encode()).in_flight(RED, 1)
    case.given(seed)
    assert case.body.run(greap_group(case.keys, RED, max_attempts=3)) == 1
    case.assert_state(seed.copy().pending(J1, unspent=1).in_flight(RED, None).queued_wakeups(1))
