"""`echomq job retry` over a queue in memory."""

import pytest

from echomq.cli.commands.job import retry, retry_all
from echomq.cli.exit_codes import ExitCode
from echomq.protocol.records import Taken
from tests.unit.cli.helpers import ABSENT, Keys, Memory, Said, killed


def test_retry_makes_a_dead_job_ready_and_refuses_any_other() -> None:
    jobs = Memory().jobs()
    job = killed(jobs)

    assert retry(jobs, Keys(), Said().view, job, fresh=False) == ExitCode.OK
    assert jobs.counts()["pending"] == 1
    said = Said()
    assert retry(jobs, Keys(), said.view, job, fresh=False) == ExitCode.PRECONDITION_FAILED
    assert "is pending and not dead" in said.talk
    assert retry(jobs, Keys(), Said().view, ABSENT, fresh=False) == ExitCode.PRECONDITION_FAILED


def test_retry_all_asks_with_the_count() -> None:
    jobs = Memory().jobs()
    killed(jobs)
    killed(jobs)
    said = Said(answer=True)

    assert retry_all(jobs, said.view, fresh=True, yes=False) == ExitCode.OK

    assert said.questions == ["Run 2 dead jobs of mail again?"]
    assert (jobs.counts()["dead"], jobs.counts()["pending"]) == (0, 2)


def test_retry_all_leaves_what_was_cancelled_or_has_expired_unless_told() -> None:
    jobs = Memory().jobs()
    for error in ("boom", "cancelled: by the customer", "cancelled", "expired: 5 ms too late", "cancelled by the bank"):
        killed(jobs, error)
    said, more, data = Said(answer=True), Said(answer=True), Said(is_json=True)

    assert retry_all(jobs, said.view, fresh=False, yes=False) == ExitCode.OK
    assert said.questions == ["Run 2 dead jobs of mail again (not the 2 cancelled and 1 expired)?"]
    assert said.lines == [["queue", "mail"], ["ready", "2"], ["cancelled", "left", "2"], ["expired", "left", "1"]]
    assert said.talk == "echomq: what was cancelled stays dead: --cancelled runs that again too\n"
    assert (jobs.counts()["dead"], jobs.counts()["pending"]) == (3, 2)

    assert retry_all(jobs, more.view, fresh=False, yes=False, cancelled=True) == ExitCode.OK
    assert more.questions == ["Run 2 dead jobs of mail again, of which 2 were cancelled (not the 1 expired)?"]
    assert (jobs.counts()["dead"], jobs.counts()["pending"]) == (1, 4)

    assert retry_all(jobs, data.view, fresh=False, yes=False) == ExitCode.OK
    assert data.data == {"queue": "mail", "ready": 0, "cancelled_left": 0, "expired_left": 1}


def test_retry_of_one_job_runs_it_however_it_ended() -> None:
    jobs = Memory().jobs()
    job = killed(jobs, "cancelled: by the customer")
    assert retry(jobs, Keys(), Said().view, job, fresh=False) == ExitCode.OK


def test_retry_all_goes_on_over_many_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("echomq.cli.commands.job.MAX_BATCH_SIZE", 10)
    jobs = Memory().jobs()
    ids = [answer.job_id for answer in jobs.enqueue_many([b"x"] * 25)]
    taken = jobs.take(lease_ms=1000, size=25)
    assert isinstance(taken, Taken)
    for one in taken.jobs:
        error = "cancelled" if one.job_id in ids[::10] else "boom"
        jobs.retry(one.job_id, one.token, delay_ms=0, max_attempts=1, error=error)
    said = Said(is_json=True)
    assert retry_all(jobs, said.view, fresh=False, yes=True) == ExitCode.OK
    assert said.data == {"queue": "mail", "ready": 22, "cancelled_left": 3, "expired_left": 0}
