"""Lease renewal and lease loss against a real server."""

import asyncio
import logging
import re
import time

import pytest

from echomq import Context, EchoMQ, Worker
from echomq.features.queue_clients.jobs_aio import AsyncJobs
from echomq.protocol import Claimed, Finished
from echomq.protocol.claim.calls import claim
from echomq.protocol.ids import JobId
from echomq.worker import WorkerOptions
from tests.support.server_probe import ServerProbe
from tests.support.servers import RealServer, valkey_server
from tests.support.workers import (
    FAST_INTERVALS,
    WAIT_TIMEOUT_S,
    eventually,
    fast_options,
    running_worker,
    wait_for_counts,
    worker_process,
)

LEASE_MS = 4_000  # tolerates a machine stall of more than two seconds
SHORT_LEASE_MS = 2_000


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("lease_lengths", [1.5, pytest.param(10, marks=pytest.mark.extended)])
async def test_job_that_outlasts_its_lease_runs_once(app: EchoMQ, queue: str, lease_lengths: float) -> None:
    runs: list[int] = []
    done = asyncio.Event()

    async def handler(ctx: Context) -> bytes:
        runs.append(ctx.attempt)
        await asyncio.sleep(lease_lengths * SHORT_LEASE_MS / 1000)
        done.set()
        return b"once"

    options = fast_options(lease=SHORT_LEASE_MS / 1000, result_ttl=60)
    job_id = (await app.ajobs(queue).enqueue(b"")).job_id
    first, second = (Worker.raw(app, queue, handler, options=options) for _ in range(2))
    async with running_worker(first), running_worker(second), asyncio.timeout(WAIT_TIMEOUT_S):
        await done.wait()
    assert runs == [1]
    assert first.stats.recovered + second.stats.recovered == 0
    result = await app.ajobs(queue).get_result(job_id)
    assert isinstance(result, Finished)
    assert (result.result, result.attempts) == (b"once", 1)


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("lease_lengths", [1.25, pytest.param(3, marks=pytest.mark.extended)])
async def test_handler_blocking_event_loop_keeps_lease_and_is_logged(
    server: RealServer, app: EchoMQ, queue: str, caplog: pytest.LogCaptureFixture, lease_lengths: float
) -> None:
    runs: list[int] = []
    started, other_is_ready, done = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def handler(ctx: Context) -> None:
        runs.append(ctx.attempt)
        started.set()
        await other_is_ready.wait()
        time.sleep(lease_lengths * LEASE_MS / 1000)  # noqa: ASYNC251 - blocks the event loop on purpose
        done.set()

    jobs = app.ajobs(queue)
    options = fast_options(lease=LEASE_MS / 1000)
    worker = Worker.raw(app, queue, handler, options=options)
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        job_id = (await jobs.enqueue(b"sleep 0")).job_id
        async with running_worker(worker), asyncio.timeout(WAIT_TIMEOUT_S):
            await started.wait()
            async with worker_process(server.url, queue, lease=LEASE_MS / 1000, **FAST_INTERVALS) as other:
                other_is_ready.set()  # the other worker would reap the job if its lease expired
                await done.wait()
                await wait_for_counts(jobs, completed=1)
                assert other.count("start") == 0
    assert runs == [1]
    assert worker.stats.lost == 0
    warnings = [record.getMessage() for record in caplog.records if "Event loop blocked" in record.getMessage()]
    first = next(warning for warning in warnings if f"{job_id} attempt 1" in warning and "Stack:\n" in warning)
    assert re.findall(r'File "(.*?)"', first) == [__file__], "only application frames are shown"


@pytest.mark.slow
async def test_rejected_renewal_cancels_async_handler_and_discards_result(
    app: EchoMQ, queue: str, probe: ServerProbe, caplog: pytest.LogCaptureFixture
) -> None:
    started, cancelled = asyncio.Event(), asyncio.Event()
    seen: list[str | None] = []

    async def handler(ctx: Context) -> bytes:
        started.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            seen.append(ctx.cancelled)
            cancelled.set()
        return b"late"

    jobs = app.ajobs(queue)
    job_id = (await jobs.enqueue(b"")).job_id
    worker = Worker.raw(app, queue, handler, options=_without_maintenance())
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        async with running_worker(worker) as task, asyncio.timeout(WAIT_TIMEOUT_S):
            await started.wait()
            new_claim = await _steal(jobs, probe)
            await cancelled.wait()
            worker.stop()
            await task
    assert seen[0] is not None
    assert "rejected" in seen[0]
    assert (worker.stats.lost, worker.stats.completed) == (1, 0)
    assert (str(job_id), 1) in _lost_attempts(caplog)
    await jobs.consumer.complete(job_id, new_claim.token, result=b"second attempt", result_ttl_ms=60_000)
    assert await _result(jobs, job_id) == b"second attempt"


@pytest.mark.slow
async def test_rejected_renewal_is_visible_to_sync_handler_and_discards_result(
    app: EchoMQ, queue: str, probe: ServerProbe
) -> None:
    started = asyncio.Event()
    loop = asyncio.get_running_loop()

    def handler(ctx: Context) -> bytes:
        loop.call_soon_threadsafe(started.set)
        deadline_s = time.monotonic() + WAIT_TIMEOUT_S
        while not ctx.cancelled and time.monotonic() < deadline_s:
            time.sleep(0.01)
        return b"late"

    jobs = app.ajobs(queue)
    job_id = (await jobs.enqueue(b"")).job_id
    worker = Worker.raw(app, queue, handler, options=_without_maintenance())
    async with running_worker(worker), asyncio.timeout(WAIT_TIMEOUT_S):
        await started.wait()
        new_claim = await _steal(jobs, probe)
        await eventually(lambda: _is_idle(worker))
    assert (worker.stats.lost, worker.stats.completed, worker.stats.stale) == (1, 0, 0)
    await jobs.consumer.complete(job_id, new_claim.token, result=b"second attempt", result_ttl_ms=60_000)
    assert await _result(jobs, job_id) == b"second attempt"


async def test_rejected_progress_update_marks_lease_lost(app: EchoMQ, queue: str, probe: ServerProbe) -> None:
    started, proceed, done = asyncio.Event(), asyncio.Event(), asyncio.Event()
    seen: list[bool] = []

    async def handler(ctx: Context) -> bytes:
        started.set()
        await proceed.wait()
        await ctx.aprogress(0.5)
        seen.append(ctx.cancelled is not None)
        done.set()
        return b"late"

    jobs = app.ajobs(queue)
    await jobs.enqueue(b"")
    worker = Worker.raw(app, queue, handler, options=_without_maintenance(lease_ms=60_000))
    async with running_worker(worker), asyncio.timeout(WAIT_TIMEOUT_S):
        await started.wait()
        await _steal(jobs, probe)
        proceed.set()
        await done.wait()
    assert seen == [True]
    assert (worker.stats.lost, worker.stats.completed) == (1, 0)


@pytest.mark.slow
async def test_unresponsive_server_causes_lease_loss_and_rerun(
    caplog: pytest.LogCaptureFixture,
) -> None:
    attempts: list[int] = []
    started, lost, done = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def handler(ctx: Context) -> None:
        attempts.append(ctx.attempt)
        started.set()
        if ctx.attempt > 1:
            done.set()
            return
        try:
            await asyncio.Event().wait()
        finally:
            lost.set()

    with valkey_server() as server, caplog.at_level(logging.ERROR, "echomq.worker"):
        async with EchoMQ(server.url) as app, asyncio.timeout(WAIT_TIMEOUT_S):
            jobs = app.ajobs("q")
            worker = Worker.raw(app, "q", handler, options=fast_options(lease=LEASE_MS / 1000, max_attempts=1_000))
            job_id = (await jobs.enqueue(b"")).job_id
            async with running_worker(worker):
                await started.wait()
                server.freeze()
                try:
                    await lost.wait()  # the handler is cancelled while the server is still frozen
                finally:
                    server.thaw()
                await done.wait()
                await wait_for_counts(jobs, completed=1, pending=0, active=0, schedule=0, dead=0)
    # Attempt numbers may have gaps, for example from a claim whose reply was lost.
    assert attempts[0] == 1
    assert attempts[1:] == sorted(set(attempts[1:]))
    assert attempts[1] > 1
    assert (str(job_id), 1) in _lost_attempts(caplog)
    assert worker.stats.lost >= 1


def _lost_attempts(caplog: pytest.LogCaptureFixture) -> list[tuple[str, int]]:
    records = map(vars, caplog.records)
    return [(record["job_id"], record["attempt"]) for record in records if record.get("event") == "lost"]


def _without_maintenance(lease_ms: int = 6_000) -> WorkerOptions:
    """Return options for a worker that does not interfere with `_steal`."""
    return WorkerOptions(lease=lease_ms / 1000, concurrency=1, maintenance_interval=3600)


async def _steal(jobs: AsyncJobs, probe: ServerProbe) -> Claimed:
    """Force the only active job's lease to expire, then claim the job as another worker would.

    Pausing the queue keeps the worker from claiming it first. The raw `claim` transition ignores the pause.
    """
    (leased,) = (await jobs.browse("active")).jobs
    await jobs.pause()
    recovered: tuple[JobId, ...] = ()
    while not recovered:  # retry if a renewal gets in between
        await probe.client.command("ZADD", jobs.keys.active, "XX", "1", leased.job_id)
        recovered = (await jobs.reap()).recovered
    claimed = await probe.client.run(claim(jobs.keys, lease_ms=3_600_000))
    assert isinstance(claimed, Claimed)
    await jobs.resume()
    return claimed


async def _is_idle(worker: Worker) -> bool:
    return worker.running == 0


async def _result(jobs: AsyncJobs, job_id: JobId) -> bytes:
    result = await jobs.get_result(job_id)
    assert isinstance(result, Finished)
    return result.result
