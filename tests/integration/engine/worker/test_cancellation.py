"""Tests for cancellation requests that race with a claim, a timeout or an acknowledgement."""

import asyncio
import json
import threading
import time
from contextlib import suppress
from typing import Any

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from echomq import Context, EchoMQ, Fail, JobCancelledError, JobFailedError, JobState, Snooze
from echomq.engine.worker.attempt.state import Event
from echomq.engine.worker.cancellation import CancellationTracker
from echomq.engine.worker.job import ActiveJob
from echomq.errors import JobTimeoutError
from echomq.observability.opentelemetry import OpenTelemetryMiddleware
from echomq.protocol import CancelRequested, Claimed, Failed
from echomq.protocol.ids import JobId
from echomq.protocol.records import Token
from echomq.worker import Worker
from tests.integration.engine.worker.helpers import poll_until, wait_for_result
from tests.support.jobs import J1, J2
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker
from tests.unit.engine.worker.helpers import make_resources


class FakeExecutor:
    def __init__(self) -> None:
        self.cancelled: list[tuple[JobId, str]] = []

    def stop(self, job: ActiveJob, _event: Event, reason: str) -> None:
        self.cancelled.append((job.job_id, reason))


async def test_request_that_arrives_before_its_job_applies_only_to_its_claim(app: EchoMQ, queue: str) -> None:
    executor: Any = FakeExecutor()
    resources = make_resources(app, app.ajobs(queue).keys)
    tracker = CancellationTracker(resources, executor)
    # The request for J2 was meant for an earlier job with that id, such as a node that was created again.
    for job_id, claim_id in ((J2, "earlier"), (J1, "current")):
        event = {"event": "cancel", "job": job_id, "reason": "obsolete", "claim": claim_id}
        tracker.handle_message(json.dumps(event).encode())
    tracker.handle_message(b"not JSON")
    tracker.handle_message(b'{"event":"cancel","job":"not an id"}')
    await asyncio.sleep(0)
    for job_id in (J1, J2):
        resources.active.add([ActiveJob.from_claim(Claimed(job_id, b"", Token(1, "current")), deadline_ms=0)])
    await poll_until(lambda: bool(executor.cancelled))
    assert executor.cancelled == [(J1, "cancelled: obsolete")]


async def test_raw_handler_can_be_cancelled(app: EchoMQ, queue: str) -> None:
    async def handler(ctx: Context) -> None:
        await app.ajobs(queue).cancel(ctx.job_id, reason="obsolete")
        await asyncio.Event().wait()

    job_id = (await app.ajobs(queue).enqueue(b"")).job_id
    async with Worker.raw(app, queue, handler):
        assert await wait_for_result(app, queue, job_id) == Failed(job_id, "cancelled: obsolete", 1, is_cancelled=True)


async def test_cancelling_timed_out_job_buries_it(app: EchoMQ, queue: str) -> None:
    proceed, timed_out = threading.Event(), threading.Event()

    @app.task(queue=queue, timeout=0.05, backoff=0, max_attempts=1_000)  # Retries if it times out before starting.
    def slow(ctx: Context) -> None:
        try:
            while not proceed.is_set():
                time.sleep(0.005)
        except JobTimeoutError:
            timed_out.set()
            while ctx.cancelled != "cancelled: enough" and not proceed.is_set():
                time.sleep(0.005)

    worker = Worker(app, queue, options=fast_options(lease=3600, cancel_timeout=3600))
    async with running_worker(worker):
        try:
            handle = await slow.aenqueue()
            await poll_until(timed_out.is_set)
            await handle.acancel("enough")
            with pytest.raises(JobCancelledError, match="enough"):
                await handle.aresult(timeout=WAIT_TIMEOUT_S)
        finally:
            proceed.set()


@pytest.mark.slow
async def test_job_snoozed_just_before_cancellation_is_buried_without_delay(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    subscribed = asyncio.Event()

    async def poll(_: CancellationTracker) -> None:
        subscribed.set()

    @app.task(queue=queue)
    async def cancel_then_snooze(ctx: Context) -> None:
        # The sync call blocks the event loop, so the worker receives the request only after the snooze.
        assert isinstance(app.jobs(queue).cancel(ctx.job_id, reason="enough"), CancelRequested)
        raise Snooze(3600)

    monkeypatch.setattr(CancellationTracker, "poll", poll)
    worker = Worker(app, queue, options=fast_options(lease=3600))
    async with running_worker(worker), asyncio.timeout(WAIT_TIMEOUT_S):
        await subscribed.wait()
        with pytest.raises(JobCancelledError, match="enough"):
            await (await cancel_then_snooze.aenqueue()).aresult()
    assert worker.stats.deferred == 1


async def test_cancelled_jobs_are_not_failures(app: EchoMQ, queue: str) -> None:
    started = []

    @app.task(queue=queue)
    async def answer(outcome: str) -> None:
        started.append(outcome)
        if outcome == "fail":
            raise Fail("cancelled: by the bank")
        if outcome == "hang":
            await asyncio.Event().wait()

    inspector, task = app.ainspector(), answer.options(lane="acme")
    jobs = [await task.aenqueue("hang") for _ in range(8)] + [await answer.options(delay=3600).aenqueue("wait")]
    worker = Worker(app, queue, options=fast_options(concurrency=16))
    async with running_worker(worker):
        for _ in range(3):
            await (await task.aenqueue("complete")).aresult(WAIT_TIMEOUT_S)
        with pytest.raises(JobFailedError):
            await (await task.aenqueue("fail")).aresult(WAIT_TIMEOUT_S)
        await poll_until(lambda: started.count("hang") == 8)
        for job in jobs:
            await job.acancel("tab closed")
            with pytest.raises(JobCancelledError) as raised:
                await job.aresult(WAIT_TIMEOUT_S)
            assert (raised.value.reason, (await job.astatus()).state) == ("tab closed", JobState.CANCELLED)

    info = await inspector.queue_info(queue)
    assert (info.completed, info.dead, info.dead_lettered, info.cancelled, info.cancellations) == (3, 1, 1, 9, 9)
    assert (worker.stats.dead, worker.stats.cancelled) == (1, 8)
    assert await inspector.count(f"queue:{queue} state:cancelled task:{answer.name}") == 9
    assert await inspector.count(f"queue:{queue} state:failed") == 1
    assert (await app.abulk().retry(f"queue:{queue}")).changed == 1
    retried = await app.abulk().retry(f"queue:{queue} state:cancelled")
    assert (retried.changed, retried.skipped) == (8, {"deleted": 1})
    assert (await app.abulk().remove(f"queue:{queue} state:cancelled")).changed == 1
    assert (await inspector.queue_info(queue)).cancelled == 0


@pytest.mark.parametrize("ending", [None, "raise", "result"])
async def test_span_of_a_sync_task_has_the_outcome_of_its_job(app: EchoMQ, queue: str, ending: str | None) -> None:
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    app.add_middleware(OpenTelemetryMiddleware(tracer_provider=provider))

    @app.task(queue=queue)
    def stop(ctx: Context) -> str | None:
        app.jobs(queue).cancel(ctx.job_id)
        while not ctx.cancelled:
            time.sleep(0.001)
        if ending == "raise":
            raise KeyError
        return ending

    job = await stop.aenqueue()
    async with running_worker(Worker(app, queue, options=fast_options(lease=3600, cancel_timeout=WAIT_TIMEOUT_S))):
        with suppress(JobCancelledError):
            await job.aresult(WAIT_TIMEOUT_S)
    _, span = exporter.get_finished_spans()
    assert ((span.attributes or {}).get("echomq.outcome"), span.status.is_unset) == ("cancelled", True)
    assert (await job.astatus()).state == "cancelled"
