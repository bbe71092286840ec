"""Marking attempts as started, after which `reap` counts their lease expiry."""

import pytest

from echomq.protocol.attempt.calls import mark_started
from echomq.protocol.maintenance.calls import reap
from echomq.protocol.maintenance.records import Reaped
from echomq.protocol.records import Token
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, J4, PARENT


def test_replaces_the_mark_of_the_claim(case: Case) -> None:
    case.given(case.seed().active(J1, 3, expires=1, prefetched=3, started=1).active(J2, 1, expires=1))
    call = mark_started(case.keys, [(J1, Token(3)), (J2, Token(1))])
    case.assert_step(call, (), case.seed().active(J1, 3, expires=1, started=3).active(J2, 1, expires=1, started=1))
    case.assert_no_change(call, ())


def test_requires_current_lease(case: Case) -> None:
    seed = case.seed().active(J1, 3, expires=1, prefetched=3).pending(J2, 3, prefetched=3)
    case.given(seed.fields(case.keys.job(J3), lock=b"1").active(J4, 3, expires=1).corrupt_row(J4))
    attempts = [(J1, Token(2)), *((job_id, Token(3)) for job_id in (J2, J3, J4, PARENT))]
    case.assert_no_change(mark_started(case.keys, attempts), (J1, J2, J3, J4, PARENT))


def test_expiry_counts_only_for_the_marked_job(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=-2, prefetched=1).active(J2, 1, expires=-1, prefetched=1)
    case.given(seed)
    assert case.body.run(mark_started(case.keys, [(J3, Token(1)), (J1, Token(1))])) == (J3,)
    assert case.body.run(reap(case.keys, max_attempts=1)) == Reaped((J2,), (J1,), (), more=False)


def test_claim_without_the_mark_counts_as_started(case: Case) -> None:
    seed = case.seed().active(J1, 1, expires=-1, max_attempts=1)
    case.given(seed)
    assert case.body.run(reap(case.keys, max_attempts=3)) == Reaped((), (J1,), (), more=False)
    error = b"lease lapsed on attempt 1, and no attempt is left"
    case.assert_state(seed.copy().dead(J1, last_error=error, died_at=0).failed(1))


@pytest.mark.parametrize("limit", [1, 4])
def test_limit_is_set_for_a_job_that_has_none(case: Case, limit: int) -> None:
    seed = case.seed().active(J1, 1, expires=1).active(J2, 1, expires=1, max_attempts=5).active(J3, 1, expires=1)
    case.given(seed)
    call = mark_started(case.keys, [(job_id, Token(1)) for job_id in (J1, J2, J3)], limits={J1: limit, J2: limit})
    marked = case.seed().active(J1, 1, expires=1, started=1, max_attempts=limit).active(J3, 1, expires=1, started=1)
    case.assert_step(call, (), marked.active(J2, 1, expires=1, started=1, max_attempts=5))
