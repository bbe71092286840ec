"""Jobs that were claimed in time, and could not begin in time."""

import json

import pytest

from echomq import EchoMQ
from echomq.ids import JobId
from echomq.records import Failed
from echomq.server_clock import ServerClock
from echomq.worker import TaskWorker
from tests.faults.worker import task_samples as samples
from tests.faults.worker.scene import quick, serving
from tests.faults.worker.test_tasks import ended


async def expiring(app: EchoMQ, queue: str, task: str, what: str, at_ms: int) -> JobId:
    payload = json.dumps({"task": task, "args": {"what": what}, "expires_at": at_ms})
    return (await app.jobs(queue).enqueue(payload.encode())).job


async def has_expired(app: EchoMQ, queue: str, job: JobId) -> bool:
    end = await ended(app, queue, job)
    return isinstance(end, Failed) and end.error.startswith("expired: ")


async def test_a_job_expires_while_it_waits_for_a_process(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    samples.serve_on(app)
    monkeypatch.setattr(ServerClock, "known_ms", lambda _: 1)
    await expiring(app, queue, "compute", "wait", 3_600_000)
    job = await expiring(app, queue, "compute", "quick", 50)
    async with serving(TaskWorker(app, queue, options=quick(processes=1, grace_ms=0, lease_ms=3_600_000))):
        assert await has_expired(app, queue, job)
