"""`echomq job cancel` over a queue in memory."""

from echomq.cli.commands.job import cancel
from echomq.cli.exit_codes import ExitCode
from echomq.protocol.ids import JobId
from echomq.protocol.records import AttemptInfo
from echomq.protocol.states import JobState
from tests.unit.cli.helpers import ABSENT, Keys, Memory, Said, added, claimed, killed


def test_a_job_that_waits_is_deleted() -> None:
    jobs = Memory().jobs()
    job = added(jobs)
    said, data = Said(), Said(is_json=True)

    assert cancel(jobs, Keys(), said.view, job, reason="") == ExitCode.OK
    assert cancel(jobs, Keys(), data.view, added(jobs), reason="") == ExitCode.OK

    assert said.lines == [["queue", "mail"], ["job", job], ["answer", "cancelled"]]
    assert said.talk == "echomq: it waited, and is deleted: it will not run\n"
    assert data.data["answer"] == "cancelled"
    assert jobs.counts()["pending"] == 0


def test_of_a_job_that_runs_its_worker_is_told_the_reason() -> None:
    jobs = Memory().jobs()
    job = added(jobs)
    claimed(jobs)
    said = Said()

    assert cancel(jobs, Keys(), said.view, job, reason="sold out") == ExitCode.OK

    assert said.lines[-1] == ["answer", "asked"]
    assert "its worker is told to end it" in said.talk
    assert jobs.get_attempt_info([job]) == [AttemptInfo(JobId.parse(job), 0, cancel_reason="sold out")]


def test_a_job_that_has_ended_is_left_as_it_is() -> None:
    jobs = Memory().jobs()
    done = added(jobs)
    jobs.complete(done, claimed(jobs).token, result=b"1", result_ttl_ms=60_000)
    dead = killed(jobs)
    told = {}
    for job in (dead, done, ABSENT):
        said = Said()
        assert cancel(jobs, Keys(), said.view, job, reason="") == ExitCode.PRECONDITION_FAILED
        assert said.out.getvalue() == ""
        told[job] = said.talk

    assert told == {
        dead: f"echomq: job {dead} is dead already, and is left as it is\n",
        done: f"echomq: job {done} is completed already, and is left as it is\n",
        ABSENT: f"echomq: mail has no job {ABSENT}, and no kept result of it, on valkey://here:6379/0\n",
    }
    assert jobs.get_state(dead) is JobState.DEAD
