"""Tests for jobs that are claimed before their expiry, but cannot start or start again in time."""

import json
from typing import Any

import pytest

from echomq import BatchItem, EchoMQ
from echomq.engine.session.server_clock import ServerClock
from echomq.engine.worker.attempt.expiry import StartDeadline
from echomq.engine.worker.execution.executor import Executor
from echomq.engine.worker.fetch.process_demand import ProcessDemand
from echomq.engine.worker.shutdown import ShutdownPhase
from echomq.errors import JobFailedError
from echomq.protocol import Failed
from echomq.protocol.ids import JobId
from echomq.worker import Worker
from tests.faults.worker import task_samples as samples
from tests.integration.engine.worker.helpers import wait_for_result
from tests.support.workers import eventually, fast_options, running_worker

pytestmark = pytest.mark.slow


async def enqueue_expiring(app: EchoMQ, queue: str, task: str, at_ms: int, **args: str) -> JobId:
    payload = json.dumps({"task": task, "args": args, "expires_at": at_ms})
    return (await app.ajobs(queue).enqueue(payload.encode())).job_id


async def has_expired(app: EchoMQ, queue: str, job_id: JobId) -> bool:
    outcome = await wait_for_result(app, queue, job_id)
    return isinstance(outcome, Failed) and outcome.error.startswith("expired: ")


async def test_job_expires_while_waiting_for_subprocess(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    samples.register_tasks(app)
    monkeypatch.setattr(ServerClock, "cached_ms", lambda _: 1)
    await enqueue_expiring(app, queue, "cpu_task", 3_600_000, mode="wait")
    job_id = await enqueue_expiring(app, queue, "cpu_task", 50, mode="quick")
    async with running_worker(
        Worker(app, queue, options=fast_options(process_pool_size=1, shutdown_timeout=0, lease=3600))
    ):
        assert await has_expired(app, queue, job_id)


@pytest.mark.sample(1)
@pytest.mark.smoke
async def test_released_job_expires_whether_or_not_it_had_started(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    samples.register_tasks(app)
    monkeypatch.setattr(ServerClock, "cached_ms", lambda _: 1)
    monkeypatch.setattr(ProcessDemand, "limit", lambda *_: 10)  # Claim all four jobs at once.
    started = await enqueue_expiring(app, queue, "async_task", 3_600_000, mode="first-waits")
    await enqueue_expiring(app, queue, "cpu_task", 3_600_000, mode="wait")
    waiting_for_process = await enqueue_expiring(app, queue, "cpu_task", 3_600_000, mode="quick")
    beyond_max_jobs = await enqueue_expiring(app, queue, "async_task", 3_600_000, mode="quiet")
    options = fast_options(process_pool_size=1, shutdown_timeout=0.2, lease=3600)
    worker = Worker(app, queue, options=options, max_jobs=3)
    worker.add_shutdown_callback(lambda _: worker.shut_down(ShutdownPhase.GRACEFUL))  # Draining has no deadline.
    report = await worker.arun()
    assert {started, waiting_for_process, beyond_max_jobs} <= set(report.released)
    monkeypatch.setattr(ServerClock, "cached_ms", lambda _: 3_600_001)
    async with running_worker(Worker(app, queue, options=options)):
        assert await has_expired(app, queue, beyond_max_jobs)
        assert await has_expired(app, queue, waiting_for_process)
        assert await has_expired(app, queue, started)


def send_code() -> None:
    raise OSError("gateway is down")


async def asend_code() -> None:
    send_code()


def send_codes(items: list[BatchItem[int, None]]) -> None:
    send_code()


async def enqueue_failing(app: EchoMQ, queue: str, kind: str) -> Any:
    """Enqueue a job that expires in an hour, and whose retry is due long after the test."""
    options: dict[str, Any] = {"queue": queue, "expires_in": 3600}
    if kind == "process":
        samples.register_tasks(app)
        return await app.task_by_name("send_code").options(**options).aenqueue()
    if kind == "batch":
        return await app.batch_task(max_size=1, backoff=3600, **options)(send_codes).aenqueue(1)
    return await app.task(backoff=3600, **options)(asend_code if kind == "async" else send_code).aenqueue()


@pytest.mark.parametrize("kind", ["thread", "async", "process", "batch"])
async def test_retry_does_not_start_after_the_expiry(
    app: EchoMQ, queue: str, kind: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    job = await enqueue_failing(app, queue, kind)

    async def is_retrying() -> bool:
        return bool((await job.astatus()).state == "retrying")

    async with running_worker(Worker(app, queue, options=fast_options(process_pool_size=1))):
        await eventually(is_retrying)
        monkeypatch.setattr(ServerClock, "cached_ms", lambda _: job.job_id.minted_at_ms + 3_700_000)
        await app.ajobs(queue).promote_now(job.job_id)
        assert await has_expired(app, queue, job.job_id)
    with pytest.raises(JobFailedError, match="OSError: gateway is down"):
        await job.aresult()
    [logged] = [record.getMessage() for record in caplog.records if record.name == "echomq.worker.dead"]
    assert "OSError: gateway is down" in logged


@pytest.mark.parametrize("kind", ["thread", "async", "process", "batch"])
async def test_job_that_expires_after_its_preparation_does_not_start(
    app: EchoMQ, queue: str, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = "_start_timer" if kind == "async" else "_call"  # The last step before the start.
    step = getattr(Executor, name)

    def pass_deadline(*args: Any) -> None:
        monkeypatch.setattr(StartDeadline, "remaining_s", lambda _: -1)
        step(*args)

    monkeypatch.setattr(Executor, name, pass_deadline)
    job = await enqueue_failing(app, queue, kind)
    async with running_worker(Worker(app, queue, options=fast_options(process_pool_size=1))):
        assert await has_expired(app, queue, job.job_id)
    assert "Error" not in (await job.astatus()).error
