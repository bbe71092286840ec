"""Marking the attempts of a worker that has been told to stop, whose lease expiry `reap` then excuses."""

from typing import Any

import pytest

from echomq.protocol.attempt.calls import mark_stopping
from echomq.protocol.jobs.calls import reprocess
from echomq.protocol.maintenance.calls import reap
from echomq.protocol.queries.calls import get_job
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.records import Token
from tests.contract.ack.test_cut_off import DEAD, REQUEUED, reap_job
from tests.support.case import Case
from tests.support.jobs import J1, J2, J3, J4, PARENT


def test_marks_the_current_attempt(case: Case) -> None:
    case.given(case.seed().active(J1, 3, expires=1, stopping=1).active(J2, 1, expires=1))
    call = mark_stopping(case.keys, [(J1, Token(3))])
    case.assert_step(call, (), case.seed().active(J1, 3, expires=1, stopping=3).active(J2, 1, expires=1))
    case.assert_no_change(call, ())


def test_requires_current_lease(case: Case) -> None:
    seed = case.seed().active(J1, 3, expires=1).pending(J2, 3)
    case.given(seed.fields(case.keys.job(J3), lock=b"1").active(J4, 3, expires=1).corrupt_row(J4))
    attempts = [(J1, Token(2)), *((job_id, Token(3)) for job_id in (J2, J3, J4, PARENT))]
    case.assert_no_change(mark_stopping(case.keys, attempts), (J1, J2, J3, J4, PARENT))


@pytest.mark.parametrize(("earlier", "kills"), [({}, 1), ({"shutdown_kills": 2}, 3), ({"shutdown_kills": b"x"}, 1)])
def test_kill_on_the_last_attempt_costs_nothing(case: Case, earlier: dict[str, Any], kills: int) -> None:
    case.given(case.seed().active(J1, 2, expires=-1, max_attempts=2, started=2, stopping=2, **earlier))
    job = reap_job(case, REQUEUED, max_crashes=1)
    assert (job.uncounted, job.extra.get(b"crashes"), int(job.extra[b"shutdown_kills"])) == (1, None, kills)


@pytest.mark.parametrize(
    "fields",
    [{"stopping": 2, "shutdown_kills": 3}, {"stopping": 1}, {"stopping": 2, "cut_off": b"2 culprit"}],
    ids=["fourth kill", "earlier attempt", "its own crash"],
)
def test_other_expiries_count(case: Case, fields: dict[str, Any]) -> None:
    case.given(case.seed().active(J1, 2, expires=-1, started=2, **fields))
    job = reap_job(case, REQUEUED)
    assert (job.uncounted, job.extra[b"crashes"]) == (0, b"1")


def test_job_that_has_used_its_only_start_is_dead(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=-1, max_attempts=1, started=1, stopping=1))
    assert (reap_job(case, DEAD).last_error or "").startswith("interrupted: its worker was shut down")


def test_job_that_has_not_started_keeps_its_three_kills(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=-1, max_attempts=1, prefetched=1, stopping=1))
    assert b"shutdown_kills" not in reap_job(case, REQUEUED).extra


def test_manual_retry_restores_the_three_kills(case: Case) -> None:
    case.given(case.seed().active(J1, 1, expires=-1, stopping=1, shutdown_kills=3))
    assert case.body.run(reap(case.keys, max_attempts=1)) == DEAD
    case.body.run(reprocess(case.keys, J1))
    job = case.body.run(get_job(case.keys, J1))
    assert isinstance(job, StoredJob)
    assert b"shutdown_kills" not in job.extra
