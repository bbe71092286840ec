"""Tests for jobs that are claimed before their expiry but cannot start in time."""

import json

import pytest

from echomq import EchoMQ
from echomq.engine.session.server_clock import ServerClock
from echomq.engine.worker.shutdown import ShutdownPhase
from echomq.processes.process_pool import ProcessPool
from echomq.protocol import Failed
from echomq.protocol.ids import JobId
from echomq.worker import Worker
from tests.faults.worker import task_samples as samples
from tests.integration.engine.worker.helpers import wait_for_result
from tests.support.workers import fast_options, running_worker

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
async def test_released_job_expires_only_if_it_never_started(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    samples.register_tasks(app)
    monkeypatch.setattr(ServerClock, "cached_ms", lambda _: 1)
    monkeypatch.setattr(ProcessPool, "fetch_limit", lambda *_, **__: 10)  # Claim all four jobs at once.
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
        assert not await has_expired(app, queue, started)
