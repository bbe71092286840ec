"""Progress reports are merged, but the latest one reaches the server while its task blocks, and before the outcome."""

import asyncio
import os
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from echomq import Context, EchoMQ, JobHandle, JobState, Retry, Task, Worker
from echomq.engine.session.runner_sync import SyncSessionRunner
from echomq.engine.worker.execution import progress
from echomq.protocol.call import Call
from echomq.tasks import JobProgressed
from tests.integration.engine.worker import reporting_tasks
from tests.integration.engine.worker.reporting_tasks import LAST
from tests.support.servers import RealServer
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until
from tests.support.workers import fast_options

IN_PROCESS = pytest.param("process", marks=pytest.mark.slow)
everywhere = pytest.mark.parametrize("kind", ["coroutine", "thread", IN_PROCESS])


@pytest.fixture
def app(server: RealServer, queue: str) -> Iterator[EchoMQ]:
    with EchoMQ(server.url, queue=queue) as opened:
        yield opened


@pytest.fixture
def endless_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the thread from sending, so that only the end of the attempt can."""
    monkeypatch.setattr(progress.ProgressSender, "_run_thread", lambda _: None)
    monkeypatch.setattr(progress, "MERGE_INTERVAL_S", 3600)


def task_of(app: EchoMQ, queue: str, kind: str) -> Task[..., Any]:
    app._registry.add(reporting_tasks.app.registry.get(kind))
    return app.task_by_name(kind, queue=queue)


def report_of(job: JobHandle[Any]) -> tuple[object, ...]:
    status = job.status()
    return status.fraction, status.message


@everywhere
@pytest.mark.usefixtures("endless_interval")
@pytest.mark.parametrize("ending", ["return", "retry", "fail", "snooze", "sleep"])
def test_last_report_is_stored_with_the_outcome(app: EchoMQ, queue: str, kind: str, ending: str) -> None:
    task = task_of(app, queue, kind)
    jobs = [task.enqueue(ending) for _ in range(2)]  # A worker treats the first job of a task differently.
    with Worker(app, queue, options=fast_options(concurrency=1)):
        wait_until(lambda: jobs[1].status().state not in (JobState.PENDING, JobState.ACTIVE))
        assert [report_of(job) for job in jobs] == [LAST, LAST]


@everywhere
@pytest.mark.usefixtures("endless_interval")
@pytest.mark.parametrize("stop", ["cancel", "timeout", "shutdown"])
def test_last_report_is_stored_when_the_job_is_stopped(
    app: EchoMQ, queue: str, kind: str, stop: str, tmp_path: Path
) -> None:
    task = task_of(app, queue, kind).options(timeout=0.5 if stop == "timeout" else None, max_attempts=1)
    job = task.enqueue("run_on", str(gate := tmp_path / "gate"))
    with Worker(app, queue, options=fast_options(shutdown_timeout=0.01)):
        wait_until(gate.exists)
        if stop == "cancel":
            job.cancel()
        if stop != "shutdown":
            wait_until(lambda: job.status().state.is_terminal)
            assert report_of(job) == LAST
    assert report_of(job) == LAST


@pytest.mark.slow
@pytest.mark.usefixtures("endless_interval")
def test_last_report_survives_the_crash_of_its_task_process(app: EchoMQ, queue: str) -> None:
    job = task_of(app, queue, "process").options(max_attempts=1).enqueue("crash")
    with Worker(app, queue):
        wait_until(lambda: job.status().state is JobState.DEAD)
        assert report_of(job) == LAST


@pytest.mark.parametrize("kind", ["coroutine", "thread"])
def test_latest_report_arrives_while_the_task_blocks(app: EchoMQ, queue: str, kind: str, tmp_path: Path) -> None:
    job = task_of(app, queue, kind).enqueue("block", str(gate := tmp_path / "gate"))
    with Worker(app, queue):
        try:
            wait_until(lambda: report_of(job) == LAST)
        finally:
            gate.touch()


@pytest.mark.slow
def test_latest_report_arrives_while_a_task_process_holds_the_gil(app: EchoMQ, queue: str, tmp_path: Path) -> None:
    os.mkfifo(gate := tmp_path / "gate")
    job = task_of(app, queue, "process").enqueue("hold_gil", str(gate))
    with Worker(app, queue):
        try:
            wait_until(lambda: report_of(job) == LAST)
        finally:
            gate.write_bytes(b"")


def test_report_after_a_quiet_interval_is_stored_before_the_call_returns(app: EchoMQ) -> None:
    @app.task(executor="thread")
    def look(ctx: Context) -> float | None:
        ctx.progress(0.5)
        return app.handle(ctx.job_id).status().fraction

    with Worker(app):
        assert look.enqueue().result(WAIT_TIMEOUT_S) == 0.5


@everywhere
@pytest.mark.usefixtures("endless_interval")
def test_reports_are_merged_and_the_last_event_precedes_the_outcome(app: EchoMQ, queue: str, kind: str) -> None:
    events = task_of(app, queue, kind).enqueue("return", "", 2_000).events()
    next(events)
    with Worker(app, queue):
        reports = [(event.fraction, event.message) for event in events if isinstance(event, JobProgressed)]
    assert reports[-1] == LAST
    assert len(reports) <= 2


@pytest.mark.slow
@pytest.mark.usefixtures("endless_interval")
def test_reports_of_a_batch_and_of_its_items_keep_their_order(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    task = task_of(app, queue, "batch")
    jobs = [task.enqueue(number) for number in range(2)]
    monkeypatch.setattr("echomq.wiring.worker.locate_app", lambda _: f"{reporting_tasks.__name__}:app")
    worker = Worker(app, queue)
    worker._prefers_task_processes = True  # As under `echomq worker`.
    with worker:
        wait_until(lambda: all(job.status().state is JobState.COMPLETED for job in jobs))
    assert [report_of(job) for job in jobs] == [(None, "own"), LAST]


def test_slow_report_does_not_overwrite_the_last_one(app: EchoMQ, monkeypatch: pytest.MonkeyPatch) -> None:
    is_sending, is_flushing = threading.Event(), threading.Event()
    run_all, flush = SyncSessionRunner.run_all, progress.ProgressSender.flush

    def delay_thread(self: SyncSessionRunner, calls: Sequence[Call[Any]]) -> list[Any]:
        if threading.current_thread().name == "echomq-progress":
            is_sending.set()
            is_flushing.wait(WAIT_TIMEOUT_S)
        return run_all(self, calls)

    async def announce_flush(self: progress.ProgressSender, job: Any) -> None:
        asyncio.get_running_loop().call_later(0.05, is_flushing.set)
        await flush(self, job)

    monkeypatch.setattr(SyncSessionRunner, "run_all", delay_thread)
    monkeypatch.setattr(progress.ProgressSender, "flush", announce_flush)
    monkeypatch.setattr(progress, "_MAX_IN_FLIGHT_WAIT_S", WAIT_TIMEOUT_S)

    @app.task(executor="thread")
    def export(ctx: Context) -> None:
        while not is_sending.is_set():
            ctx.progress(0.5)
        ctx.progress(*LAST)
        raise Retry(delay=3600)

    job = export.enqueue()
    with Worker(app) as worker:
        wait_until(lambda: worker.stats.retried)
        assert is_flushing.is_set()
        assert report_of(job) == LAST


def test_merged_report_is_fenced_and_reveals_a_lost_lease(app: EchoMQ, server: RealServer, queue: str) -> None:
    @app.task(executor="thread")
    def export(ctx: Context) -> None:
        ctx.progress(0.1)
        row = app.jobs(queue).keys.job(ctx.job_id).decode()
        server.execute("HINCRBY", row, "attempts", "1")  # As if another worker had claimed the job.
        ctx.progress(0.2)
        wait_until(lambda: ctx.cancelled)

    job = export.enqueue()
    with Worker(app, options=fast_options(lease=600)) as worker:
        wait_until(lambda: worker.stats.lost)
    assert report_of(job) == (0.1, None)
