"""A command changes what its prompt has described, however long the user takes to answer."""

from collections.abc import Callable
from contextlib import nullcontext
from unittest import mock

import pytest

from echomq import EchoMQ
from echomq.cli.exit_codes import ExitCode
from echomq.features.queue_clients.jobs_sync import Jobs
from echomq.testing import memory_app
from echomq.workflows import WorkflowState, chain
from tests.support.cli import CliResult, FakeTerminal, cli
from tests.unit.cli.helpers import FakeApp, active_job, dead_job, pending_job, take_all

pytestmark = pytest.mark.usefixtures("app")


def confirm_after(command_line: str, meanwhile: Callable[[], object], *, code: int = 0) -> CliResult:
    def answer() -> str:
        meanwhile()
        return "y"

    with mock.patch.object(FakeTerminal, "readline", side_effect=answer):
        return cli(command_line, reply="", code=code)


@pytest.mark.parametrize("lane", [None, "acme"])
def test_purge_keeps_jobs_that_arrive_or_start_during_the_prompt(jobs: Jobs, lane: str | None) -> None:
    started, counted = pending_job(jobs, lane=lane), pending_job(jobs, lane=lane)
    arrived: list[str] = []

    def start_one_and_add_one() -> None:
        jobs.consumer.take(lease_ms=60_000, size=1)
        arrived.append(pending_job(jobs, lane=lane))

    result = confirm_after(f"queue purge mail --json {f'--lane {lane}' if lane else ''}", start_one_and_add_one)
    assert result.data["purged"] == 1
    assert [jobs.get_state(job_id) for job_id in (started, counted, *arrived)] == ["active", "absent", "pending"]


def test_freeing_memory_keeps_jobs_that_die_during_the_prompt(app: FakeApp, jobs: Jobs) -> None:
    counted, late = dead_job(jobs), list[str]()

    def fail_later() -> None:
        app.database.now_ms += 1000
        late.append(dead_job(jobs))

    confirm_after("queue memory mail --free dead", fail_later)
    assert [jobs.get_state(job_id) for job_id in (counted, *late)] == ["absent", "dead"]
    assert app.audit_log().read().entries[0].message == "Deleted 1 record."


def test_remove_keeps_a_job_that_is_retried_during_the_prompt(jobs: Jobs) -> None:
    job_id = dead_job(jobs)
    confirm_after(f"job remove mail {job_id}", lambda: jobs.reprocess(job_id), code=ExitCode.PRECONDITION_FAILED)
    assert jobs.get_state(job_id) == "pending"


def test_filter_keeps_jobs_that_die_again_during_the_prompt(app: FakeApp, jobs: Jobs) -> None:
    retried, counted = dead_job(jobs), dead_job(jobs)

    def fail_again() -> None:
        app.database.now_ms += 1000
        jobs.reprocess(retried)
        (job,) = take_all(jobs)
        jobs.consumer.bury(job.job_id, job.token, error="another error")

    result = confirm_after("job remove mail dead --json", fail_again)
    assert result.data == {"selected": 2, "changed": 1, "skipped": {"left_state": 1}}
    assert [jobs.get_state(job_id) for job_id in (retried, counted)] == ["dead", "absent"]


def test_workflow_that_is_retried_during_the_prompt_is_not_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    app = EchoMQ()

    @app.task
    def work() -> None: ...

    monkeypatch.setattr("echomq.cli.commands.workflow.open_app", lambda *_, **__: nullcontext(app))
    with memory_app(app):
        handle = chain(work.node(), work.node()).enqueue()
        handle.cancel()
        command_line = f"workflow cancel {handle.workflow_id} --delete --queue default"
        confirm_after(command_line, handle.retry, code=ExitCode.PRECONDITION_FAILED)
        assert handle.status().state is WorkflowState.RUNNING
        confirm_after(command_line, lambda: None)
        assert app.inspector().workflow(handle.workflow_id) is None


def test_cancelling_a_running_job_reports_the_request(jobs: Jobs) -> None:
    active_job(jobs)
    pending_job(jobs)
    assert cli("job cancel queue:mail --yes --json").data == {
        "selected": 2,
        "changed": 2,
        "stop_requested": 1,
        "skipped": {},
    }
