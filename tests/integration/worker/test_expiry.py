"""Jobs that were claimed in time, and could not begin in time."""

import json

import pytest

from echomq import EchoMQ
from echomq.client.server_clock import ServerClock
from echomq.protocol.ids import JobId
from echomq.protocol.records import Failed
from echomq.worker import Worker
from tests.faults.worker import task_samples as samples
from tests.integration.worker.test_tasks import ended
from tests.support.workers import fast_options, running_worker


async def expiring(app: EchoMQ, queue: str, task: str, at_ms: int, **args: str) -> JobId:
    payload = json.dumps({"task": task, "args": args, "expires_at": at_ms})
    return (await app.jobs(queue).enqueue(payload.encode())).job_id


async def has_expired(app: EchoMQ, queue: str, job: JobId) -> bool:
    end = await ended(app, queue, job)
    return isinstance(end, Failed) and end.error.startswith("expired: ")


async def test_a_job_expires_while_it_waits_for_a_process(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    samples.register_tasks(app)
    monkeypatch.setattr(ServerClock, "cached_ms", lambda _: 1)
    await expiring(app, queue, "compute", 3_600_000, what="wait")
    job = await expiring(app, queue, "compute", 50, what="quick")
    async with running_worker(
        Worker(app, queue, options=fast_options(cpu_processes=1, shutdown_timeout=0, lease=3600))
    ):
        assert await has_expired(app, queue, job)


async def test_of_jobs_that_were_handed_back_those_expire_that_had_not_begun(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    samples.register_tasks(app)
    monkeypatch.setattr(ServerClock, "cached_ms", lambda _: 1)
    begun = await expiring(app, queue, "act", 3_600_000, what="first-waits")
    await expiring(app, queue, "compute", 3_600_000, what="wait")
    without_process = await expiring(app, queue, "compute", 3_600_000, what="quick")
    over_the_limit = await expiring(app, queue, "act", 3_600_000, what="quiet")
    options = fast_options(cpu_processes=1, shutdown_timeout=0.2, lease=3600)
    report = await Worker(app, queue, options=options, max_jobs=3).run()
    assert {begun, without_process, over_the_limit} <= set(report.released)
    monkeypatch.setattr(ServerClock, "cached_ms", lambda _: 3_600_001)
    async with running_worker(Worker(app, queue, options=options)):
        assert await has_expired(app, queue, over_the_limit)
        assert await has_expired(app, queue, without_process)
        assert not await has_expired(app, queue, begun)
