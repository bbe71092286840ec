"""Tasks on a real server: where they run, how they end, and how they are made to end."""

import asyncio
import logging
import os
from pathlib import Path
from typing import Any

import pytest

from echomq import Context, EchoMQ, JobFailedError
from echomq.errors import ServerError
from echomq.protocol.ids import JobId
from echomq.protocol.records import Claimed, Failed, Finished, Gone, StoredJob, Waiting
from echomq.protocol.states import JobState
from echomq.tasks import Fail, Task
from echomq.worker import Worker, cancellation
from tests.faults.worker import task_samples as samples
from tests.support.workers import PATIENCE_S, eventually, fast_options, running_worker, wait_for_counts


@pytest.fixture
def worker(app: EchoMQ, queue: str) -> Worker:
    samples.register_tasks(app)
    return Worker(app, queue, options=fast_options(lease=5, cpu_processes=1, cancel_timeout=0.5))


async def enqueued(app: EchoMQ, queue: str, task: Task[..., Any], *args: object) -> JobId:
    job: JobId = (await app.jobs(queue).enqueue(task.message(*args).payload())).job_id
    return job


async def ended(app: EchoMQ, queue: str, job: JobId) -> Finished | Failed | Gone:
    """Wait until a job has ended."""
    seen: list[Finished | Failed | Waiting | Gone] = []

    async def has_ended() -> bool:
        seen.append(await app.jobs(queue).get_result(job))
        return not isinstance(seen[-1], Waiting)

    await eventually(has_ended)
    assert not isinstance(seen[-1], Waiting)
    return seen[-1]


async def began(signs: Path, attempt: int = 1) -> None:
    """Wait until `samples.plain` has said that it runs."""

    async def is_there() -> bool:
        return await asyncio.to_thread((signs / f"began-{attempt}").exists)

    await eventually(is_there)


async def test_a_task_with_cpu_runs_in_a_process_which_reports_through_the_worker(
    app: EchoMQ, queue: str, worker: Worker
) -> None:
    async with running_worker(worker):
        job = await enqueued(app, queue, samples.compute, "report")
        end = await ended(app, queue, job)
    assert isinstance(end, Finished)
    assert end.result is not None
    assert end.result.startswith(b'"done by ')
    assert f"{os.getpid()}" not in end.result.decode()


async def test_a_process_that_ends_fails_its_attempt_each_time_and_no_other_job(
    app: EchoMQ, queue: str, worker: Worker
) -> None:
    async with running_worker(worker):
        bad = await enqueued(app, queue, samples.compute, "exit")
        good = await enqueued(app, queue, samples.compute, "quick")
        end = await ended(app, queue, bad)
        assert isinstance(await ended(app, queue, good), Finished)
    assert isinstance(end, Failed)
    assert end.attempts == 3
    assert "exit code 137" in end.error
    assert worker.stats.retried == 2


async def test_workers_that_do_not_know_a_task_count_their_meetings_with_it_together(app: EchoMQ, queue: str) -> None:
    jobs = app.jobs(queue)
    job = (await jobs.enqueue(b'{"task": "elsewhere"}')).job_id
    for _ in range(19):
        async with running_worker(Worker(app, queue, options=fast_options(promote_interval=60))):
            await wait_for_counts(jobs, schedule=1)
        await jobs.promote_now(job)
    async with running_worker(Worker(app, queue, options=fast_options())):
        end = await ended(app, queue, job)
    assert isinstance(end, Failed)
    assert "it was put off 19 times" in end.error


async def test_a_checkpoint_of_one_attempt_is_there_in_the_next(app: EchoMQ, queue: str, worker: Worker) -> None:
    async with running_worker(worker):
        end = await ended(app, queue, await enqueued(app, queue, samples.compute, "checkpoint"))
    assert isinstance(end, Finished)
    assert end.result == b'"[1, 2]"'


async def test_the_failure_of_a_msgpack_task_is_text_whatever_it_raises(app: EchoMQ, queue: str) -> None:
    class OddError(Exception):
        """An error that no encoder knows, with what none can encode."""

        def __init__(self) -> None:
            super().__init__("odd", object(), b"\xff")

    @app.task(queue=queue, encoding="msgpack", max_attempts=1)
    async def odd(data: bytes) -> bytes:
        raise OddError

    async with running_worker(Worker(app, queue, options=fast_options())):
        handle = await odd.enqueue(b"\xff")
        with pytest.raises(JobFailedError) as failed:
            await handle.result(timeout=PATIENCE_S)
    row = await app.jobs(queue).get_job(handle.job_id)
    assert isinstance(row, StoredJob)
    assert row.last_error == failed.value.error
    assert "OddError: ('odd', <object object at" in failed.value.error.splitlines()[0]


@pytest.mark.parametrize("task", [samples.act, samples.compute], ids=["coroutine", "process"])
async def test_a_running_job_that_is_cancelled_is_ended_and_dead(
    app: EchoMQ, queue: str, worker: Worker, task: Task[..., Any], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "echomq.worker")
    async with running_worker(worker):
        job = await enqueued(app, queue, task, "wait")
        await eventually(lambda: _runs(worker))
        await app.jobs(queue).cancel(job, reason="not wanted")
        end = await ended(app, queue, job)
    assert [line for line in caplog.messages if "cancel" in line] == [f"queue {queue}: {job} was cancelled: not wanted"]
    assert isinstance(end, Failed)
    assert end.error == "cancelled: not wanted"
    assert worker.stats.retried == 0


async def test_a_plain_function_that_looks_ends_by_itself_when_it_is_cancelled(
    app: EchoMQ, queue: str, worker: Worker, tmp_path: Path
) -> None:
    async with running_worker(worker):
        job = await enqueued(app, queue, samples.plain, str(tmp_path))
        await began(tmp_path)
        await app.jobs(queue).cancel(job, reason="enough")
        end = await ended(app, queue, job)
    assert isinstance(end, Finished)
    assert end.result == b'"cancelled: cancelled: enough"'


async def test_a_cancel_that_nobody_heard_is_found_by_asking(
    app: EchoMQ, queue: str, worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refused() -> Any:
        raise ServerError("NOPERM no channel for you", operation="subscribe")

    monkeypatch.setattr(app.session, "create_pubsub", refused)
    monkeypatch.setattr(cancellation, "_POLL_INTERVAL_MS", 10)
    async with running_worker(worker):
        job = await enqueued(app, queue, samples.act, "wait")
        await eventually(lambda: _runs(worker))
        await app.jobs(queue).cancel(job)
        end = await ended(app, queue, job)
    assert isinstance(end, Failed)
    assert end.error == "cancelled"


async def test_what_a_generator_yields_is_the_jobs_progress(app: EchoMQ, queue: str, worker: Worker) -> None:
    async with running_worker(worker):
        assert isinstance(await ended(app, queue, await enqueued(app, queue, samples.count, 3)), Gone)
    assert worker.stats.completed == 1


async def _runs(worker: Worker) -> bool:
    return worker.running == 1


async def test_a_job_that_was_cancelled_when_its_worker_was_gone_is_dead_without_running(
    app: EchoMQ, queue: str, worker: Worker, capfd: pytest.CaptureFixture[str]
) -> None:
    jobs = app.jobs(queue)
    job = await enqueued(app, queue, samples.act, "run")
    held = await jobs.claim(lease_ms=60_000)
    assert isinstance(held, Claimed)
    await jobs.cancel(job, reason="too late")
    await jobs.release(job, held.token)
    async with running_worker(worker):
        end = await ended(app, queue, job)
    assert isinstance(end, Failed)
    assert end.error == "cancelled: too late"
    assert f"start {job}" not in capfd.readouterr().out


async def test_attempts_that_were_handed_back_are_none_of_the_policys(app: EchoMQ, queue: str) -> None:
    told: list[int] = []

    def decide(_: BaseException, attempt: int) -> Fail:
        told.append(attempt)
        return Fail("enough")

    @app.task(retry_strategy=decide)
    async def fail() -> None:
        raise ValueError("boom")

    jobs = app.jobs(queue)
    job = await enqueued(app, queue, fail)
    for _ in range(3):
        held = await jobs.claim(lease_ms=60_000)
        assert isinstance(held, Claimed)
        await jobs.release(job, held.token)
    async with running_worker(Worker(app, queue, options=fast_options())):
        assert isinstance(await ended(app, queue, job), Failed)
    assert told == [1]


@pytest.mark.parametrize("task", [samples.act, samples.compute], ids=["coroutine", "process"])
async def test_a_job_that_runs_when_its_worker_stops_is_handed_back_and_the_attempt_does_not_count(
    app: EchoMQ, queue: str, task: Task[..., Any]
) -> None:
    samples.register_tasks(app)
    worker = Worker(app, queue, options=fast_options(shutdown_timeout=0))
    job = await enqueued(app, queue, task, "wait")
    async with running_worker(worker) as running:
        await eventually(lambda: _runs(worker))
        worker.stop()
        async with asyncio.timeout(PATIENCE_S):
            report = await running
    assert report.released == (job,)
    stored = await app.jobs(queue).get_job(job)
    assert isinstance(stored, StoredJob)
    assert (stored.state, stored.attempts, stored.uncounted) == (JobState.PENDING, 1, 1)


async def test_a_handler_whose_report_is_refused_is_cancelled(app: EchoMQ, queue: str) -> None:
    cancelled = asyncio.Event()

    @app.task(queue=queue)
    async def report(ctx: Context) -> None:
        await app.jobs(queue).remove(ctx.job_id)
        try:
            await ctx.progress(0.5)
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    worker = Worker(app, queue, options=fast_options(lease=3600, shutdown_timeout=0))
    async with running_worker(worker), asyncio.timeout(PATIENCE_S):
        await report.enqueue()
        await cancelled.wait()
    assert worker.stats.lost == 1
