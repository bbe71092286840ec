"""`echomq job …` over a queue in memory."""

import re
from functools import cache

import pytest

from echomq.cli.commands import job as verbs
from echomq.cli.commands.job import list_jobs, retry
from echomq.cli.exit_codes import ExitCode
from echomq.client._sync.jobs import SyncJobs
from echomq.client.node_lease import NodeIdLease
from echomq.errors import DisconnectedError, InvalidIdError
from echomq.protocol.ids import JobId
from tests.unit.cli.helpers import ABSENT, Keys, Lossy, Memory, Said, added, claimed, killed


def test_add_twice_with_an_id_of_ones_own_is_a_duplicate_and_no_error() -> None:
    jobs = Memory().jobs()
    for word in ("enqueued", "duplicate"):
        said = Said(is_json=True)
        assert verbs.add(jobs, said.view, b"x", job=ABSENT, delay_ms=None, max_attempts=None) == ExitCode.OK
        assert said.data == {"queue": "mail", "job": ABSENT, "answer": word}
    assert jobs.counts()["pending"] == 1


def test_add_with_a_delay_schedules() -> None:
    jobs = Memory().jobs()
    said = Said(is_json=True)

    verbs.add(jobs, said.view, b"x", job=None, delay_ms=5000, max_attempts=None)

    assert said.data["answer"] == "scheduled"
    assert jobs.counts()["schedule"] == 1


def test_add_with_a_lane_waits_in_it_at_once_or_after_the_delay() -> None:
    memory = Memory()
    jobs = memory.jobs()
    for delay_ms, lane in ((None, "acme"), (5000, "zoo")):
        said, shown = Said(is_json=True), Said(is_json=True)
        verbs.add(jobs, said.view, b"x", delay_ms=delay_ms, lane=lane)
        verbs.show(jobs, Keys(), shown.view, str(said.data["job"]))
        assert shown.data["lane"] == lane
    assert (memory.lanes().depth("acme"), memory.lanes().depth("zoo")) == (1, 0)


def test_an_add_whose_answer_was_lost_tells_the_id_that_adds_it_once() -> None:
    for delay_ms in (None, 5000):
        memory, said = Lossy("enqueue", "schedule"), Said()
        assert verbs.add(memory.jobs(), said.view, b"x", delay_ms=delay_ms) == ExitCode.FAILED
        told = re.search(r"so it may or may not have happened: repeat the command with `--id (JOB\w{11})`", said.talk)
        assert told is not None
        memory.losing = ()
        again = Said(is_json=True)
        assert verbs.add(memory.jobs(), again.view, b"x", job=told[1], delay_ms=delay_ms) == ExitCode.OK
        assert again.data["answer"] == "duplicate"
        assert said.out.getvalue() == ""


def test_an_add_that_lost_the_link_before_it_had_an_id_says_that_no_job_was_sent() -> None:
    jobs = SyncJobs("mail", Lossy("lease_node"), cache(NodeIdLease), max_payload_bytes=1)
    with pytest.raises(DisconnectedError, match=r"the job that needed the id was not sent: try again$"):
        verbs.add(jobs, Said().view, b"x")
    assert jobs.counts()["pending"] == 0


def test_show_tells_the_row_and_keeps_the_payload_whole_in_json() -> None:
    jobs = Memory().jobs()
    job = added(jobs, b"y" * 1000)
    said, data = Said(), Said(is_json=True)

    assert verbs.show(jobs, Keys(), said.view, job) == ExitCode.OK
    assert verbs.show(jobs, Keys(), data.view, job) == ExitCode.OK

    assert ["state", "pending"] in said.lines
    assert "(1,000 characters)" in said.out.getvalue()
    assert data.data["payload"] == "y" * 1000
    assert data.data["attempts"] == 0


def test_show_of_a_dead_job_names_its_error() -> None:
    jobs = Memory().jobs()
    job = killed(jobs, "no such \x1b[31mhost")
    said = Said()

    verbs.show(jobs, Keys(), said.view, job)

    assert ["state", "dead"] in said.lines
    assert "no such \\x1b[31mhost" in said.out.getvalue()
    assert "\x1b" not in said.out.getvalue()


def test_show_of_a_job_that_is_done_shows_its_kept_result() -> None:
    jobs = Memory().jobs()
    job = added(jobs)
    jobs.complete(job, claimed(jobs).token, result=b"\xff\x00", result_ttl_ms=60_000)
    said = Said(is_json=True)

    assert verbs.show(jobs, Keys(), said.view, job) == ExitCode.OK

    assert said.data["state"] == "completed"
    assert said.data["result"] is None
    assert said.data["result_base64"] == "/wA="
    assert said.data["attempts"] == 1


@pytest.mark.parametrize("verb", [verbs.show, verbs.state])
def test_a_job_that_is_not_there_ends_with_its_own_code(verb: object) -> None:
    said = Said()

    assert callable(verb)
    assert verb(Memory().jobs(), Keys(), said.view, ABSENT) == ExitCode.PRECONDITION_FAILED


def test_an_id_that_is_none_is_refused_before_anything_is_sent() -> None:
    with pytest.raises(InvalidIdError):
        verbs.show(Memory().jobs(), Keys(), Said().view, "JOB-1")


def test_state_is_one_word_also_after_the_end() -> None:
    jobs = Memory().jobs()
    job = added(jobs)
    words = []
    for step in (lambda: None, lambda: claimed(jobs), lambda: jobs.complete(job, 1, result=b"", result_ttl_ms=9000)):  # type: ignore[arg-type]  # a token is a whole number
        step()
        said = Said()
        assert verbs.state(jobs, Keys(), said.view, job) == ExitCode.OK
        words.append(said.out.getvalue())
    assert words == ["pending\n", "active\n", "completed\n"]


@pytest.mark.parametrize(("answer", "code", "left"), [(True, ExitCode.OK, 0), (False, ExitCode.NOT_CONFIRMED, 1)])
def test_remove_asks_and_says_what_the_job_is_doing(*, answer: bool, code: ExitCode, left: int) -> None:
    jobs = Memory().jobs()
    job = added(jobs)
    said = Said(answer=answer)

    assert verbs.remove(jobs, Keys(), said.view, job, yes=False) == code

    assert said.questions == [f"Delete job {job} of mail, which is pending?"]
    assert jobs.counts()["pending"] == left


def test_remove_says_what_becomes_of_the_handler_of_a_job_that_runs_and_nothing_else_of_others() -> None:
    jobs = Memory().jobs()
    running = added(jobs)
    claimed(jobs)
    for job, told in ((running, True), (added(jobs), False)):
        said = Said()
        assert verbs.remove(jobs, Keys(), said.view, job, yes=True) == ExitCode.OK
        assert said.talk.startswith("echomq: it was running: its worker finds out") == told
        assert bool(said.talk) == told


def test_remove_of_nothing_asks_nobody() -> None:
    said = Said(answer=True)

    assert verbs.remove(Memory().jobs(), Keys(), said.view, ABSENT, yes=False) == ExitCode.PRECONDITION_FAILED
    assert said.questions == []


def test_logs_are_the_last_lines() -> None:
    jobs = Memory().jobs()
    job = added(jobs)
    for number in range(5):
        jobs.add_log(job, b"line %d\x07" % number)
    said = Said()

    assert verbs.logs(jobs, Keys(), said.view, job, limit=2) == ExitCode.OK
    assert said.out.getvalue() == "line 3\\x07\nline 4\\x07\n"
    assert verbs.logs(jobs, Keys(), Said().view, ABSENT, limit=2) == ExitCode.PRECONDITION_FAILED


def test_logs_say_of_a_job_that_is_there_why_there_are_none() -> None:
    jobs = Memory().jobs()
    job = added(jobs)
    silent, done, data = Said(), Said(), Said(is_json=True)

    assert verbs.logs(jobs, Keys(), silent.view, job, limit=2) == ExitCode.OK
    token = claimed(jobs).token
    jobs.add_log(job, b"a line", token=token)
    jobs.complete(job, token, result=b"1", result_ttl_ms=60_000)
    for said in (done, data):
        assert verbs.logs(jobs, Keys(), said.view, job, limit=2) == ExitCode.OK

    assert (silent.out.getvalue(), silent.talk) == ("", f"echomq: job {job} has logged nothing\n")
    assert done.out.getvalue() == ""
    assert done.talk == f"echomq: job {job} is completed, and what a job has logged is deleted when it completes\n"
    assert data.data == {"queue": "mail", "job": job, "total": 0, "lines": []}


def test_every_id_that_is_shown_can_be_read_back() -> None:
    assert JobId.parse(added(Memory().jobs())).minted_at_ms > 0


def test_show_tells_when_a_scheduled_job_is_due_and_when_the_lease_of_a_running_one_ends() -> None:
    memory = Memory()
    jobs, server = memory.jobs(), Keys(memory=memory)
    later, earlier = jobs.enqueue_at(b"x", at_ms=1704067200007).job_id, added(jobs)
    claimed(jobs)
    due, leased = Said(is_json=True), Said(is_json=True)

    verbs.show(jobs, server, due.view, str(later))
    verbs.show(jobs, server, leased.view, earlier)

    assert (due.data["state"], due.data["due_at"]) == ("scheduled", "2024-01-01T00:00:00.007Z")
    assert (leased.data["state"], "due_at" in leased.data) == ("active", False)
    assert str(leased.data["lease_ends_at"]).endswith("Z")


def test_a_job_that_is_due_after_all_calendars_is_shown_without_the_instant() -> None:
    memory = Memory()
    jobs, server = memory.jobs(), Keys(memory=memory)
    later = str(jobs.enqueue_at(b"x", at_ms=2**53 - 1).job_id)
    shown, listed = Said(is_json=True), Said(is_json=True)

    assert verbs.show(jobs, server, shown.view, later) == ExitCode.OK
    assert list_jobs(jobs, server, listed.view, "scheduled", limit=9, newest_first=None) == ExitCode.OK
    assert (shown.data["due_at"], listed.rows("jobs")[0]["due_at"]) == (None, None)


def test_a_job_that_is_not_there_is_told_with_the_server_that_was_asked() -> None:
    told = f"echomq: mail has no job {ABSENT}, and no kept result of it, on valkey://here:6379/0\n"
    jobs = Memory().jobs()
    shown, logged, removed, retried = Said(), Said(), Said(), Said()

    assert verbs.show(jobs, Keys(), shown.view, ABSENT) == ExitCode.PRECONDITION_FAILED
    assert verbs.logs(jobs, Keys(), logged.view, ABSENT, limit=1) == ExitCode.PRECONDITION_FAILED
    assert verbs.remove(jobs, Keys(), removed.view, ABSENT, yes=True) == ExitCode.PRECONDITION_FAILED
    assert retry(jobs, Keys(), retried.view, ABSENT, fresh=False) == ExitCode.PRECONDITION_FAILED

    assert [said.talk for said in (shown, logged, removed, retried)] == [told] * 4
