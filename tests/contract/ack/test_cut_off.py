"""`release` with `cut_off`: an attempt that has to count is left to `reap`."""

from typing import Any

import pytest

from echomq.protocol import Stale
from echomq.protocol.ack.calls import CutOff, release_cut_off
from echomq.protocol.ack.records import Abandoned, Released
from echomq.protocol.maintenance.calls import reap
from echomq.protocol.maintenance.records import Reaped
from echomq.protocol.queries.calls import get_job
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.records import Token
from tests.support.case import Case
from tests.support.jobs import J1

DEAD, REQUEUED = Reaped((), (J1,), (), more=False), Reaped((J1,), (), (), more=False)


def reap_job(case: Case, expected: Reaped, *, max_crashes: int = 3) -> StoredJob:
    assert case.body.run(reap(case.keys, max_attempts=20, max_crashes=max_crashes)) == expected
    job = case.body.run(get_job(case.keys, J1))
    assert isinstance(job, StoredJob)
    return job


@pytest.mark.parametrize(("cause", "text"), [("shutdown", "was shut down after"), ("crash", "crashed after")])
def test_job_that_has_used_its_only_start_dies_with_the_cause(case: Case, cause: CutOff, text: str) -> None:
    case.given(case.seed().active(J1, 1, expires=1, max_attempts=1, started=1))
    expired = case.seed().active(J1, 1, expires=0, max_attempts=1, started=1, cut_off=f"1 {cause}".encode())
    case.assert_step(release_cut_off(case.keys, J1, Token(1), cause), Abandoned(J1), expired)
    assert str(reap_job(case, DEAD).last_error).startswith(f"interrupted: its worker {text}")


@pytest.mark.parametrize(
    "fields",
    [{"max_attempts": 2}, {"started": 1}, {"cancel": b""}, {"ending": b"error"}],
    ids=["more attempts", "not started", "cancelled", "undoing"],
)
def test_other_jobs_are_released(case: Case, fields: dict[str, Any]) -> None:
    row: dict[str, Any] = {"max_attempts": 1, "started": 2, **fields}
    case.given(seed := case.seed().active(J1, 2, expires=1, **row))
    ready = seed.copy().pending(J1, unspent=1).queued_wakeups(1)
    case.assert_step(release_cut_off(case.keys, J1, Token(2), "shutdown"), Released(J1), ready)


@pytest.mark.parametrize(("max_attempts", "expected"), [(3, REQUEUED), (2, DEAD)])
def test_timeout_uses_an_attempt_and_is_no_crash(case: Case, max_attempts: int, expected: Reaped) -> None:
    case.given(case.seed().active(J1, 2, expires=1, max_attempts=max_attempts, prefetched=2))
    assert case.body.run(release_cut_off(case.keys, J1, Token(2), "timeout")) == Abandoned(J1)
    job = reap_job(case, expected, max_crashes=1)
    assert (job.uncounted, job.extra.get(b"crashes")) == (0, None)
    assert str(job.last_error).startswith("JobTimeoutError")


def test_cause_of_an_earlier_attempt_is_ignored(case: Case) -> None:
    case.given(case.seed().active(J1, 2, expires=-1, cut_off=b"1 timeout"))
    assert reap_job(case, REQUEUED).extra[b"crashes"] == b"1"


def test_requires_the_current_token(case: Case) -> None:
    case.given(case.seed().active(J1, 2, expires=1))
    case.assert_no_change(release_cut_off(case.keys, J1, Token(1), "timeout"), Stale(J1))
    case.assert_no_change(release_cut_off(case.keys, J1, Token(1), "culprit", report="SIGSEGV"), Stale(J1))


@pytest.mark.parametrize(
    ("cause", "max_attempts", "max_crashes", "expected"),
    [("culprit", 5, 2, REQUEUED), ("culprit", 5, 1, DEAD), ("culprit", 1, 2, DEAD), ("crash", 1, 2, DEAD)],
)
def test_crash_report_becomes_the_error(
    case: Case, cause: CutOff, max_attempts: int, max_crashes: int, expected: Reaped
) -> None:
    case.given(case.seed().active(J1, 1, expires=1, max_attempts=max_attempts, started=1))
    assert case.body.run(release_cut_off(case.keys, J1, Token(1), cause, report="SIGSEGV\nstack")) == Abandoned(J1)
    summary, stack = str(reap_job(case, expected, max_crashes=max_crashes).last_error).splitlines()
    assert ("SIGSEGV" in summary, stack) == (True, "stack")


def test_neighbor_of_a_crash_gets_no_error(case: Case) -> None:
    case.given(seed := case.seed().active(J1, 1, expires=1))
    ready = seed.copy().pending(J1, unspent=1, crashes=1, lost=1).queued_wakeups(1)
    case.assert_step(
        release_cut_off(case.keys, J1, Token(1), "crash", crashed=True, report="SIGSEGV"), Released(J1), ready
    )
