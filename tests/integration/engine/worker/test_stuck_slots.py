"""Handlers that ignore a timeout or cancellation in a worker that has no supervisor."""

import asyncio
import threading

import pytest

from echomq import EchoMQ, JobState
from echomq.worker import Worker
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, join_threads, running_worker
from tests.unit.engine.worker.helpers import wait_until

pytestmark = pytest.mark.slow


@pytest.mark.smoke
async def test_timed_out_thread_keeps_its_lease_until_it_returns(app: EchoMQ, queue: str) -> None:
    proceed = threading.Event()
    events: list[str] = []

    @app.task(queue=queue, timeout=3600, hard_timeout=3600.02, backoff=0)
    def hang_once() -> str:
        events.append("start")
        try:
            proceed.wait(WAIT_TIMEOUT_S)
        finally:
            events.append("end")
        return f"result of run {len(events) // 2}"

    @app.task(queue=queue)
    async def ping() -> str:
        return "pong"

    job = await hang_once.options(timeout=1).aenqueue()
    worker = Worker(app, queue, options=fast_options(lease=3600))
    async with running_worker(worker):
        try:
            await wait_until(lambda: worker.stats.stuck == 1)
            await (await ping.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S)
            assert (await job.astatus()).state is JobState.ACTIVE
        finally:
            proceed.set()
        assert await job.aresult(timeout=WAIT_TIMEOUT_S) == "result of run 2"
    assert events == ["start", "end", "start", "end"]


async def test_shutdown_does_not_release_a_timed_out_thread(app: EchoMQ, queue: str) -> None:
    proceed = threading.Event()

    @app.task(queue=queue, hard_timeout=1)
    def hang() -> None:
        proceed.wait(WAIT_TIMEOUT_S)

    job = await hang.aenqueue()
    worker = Worker(app, queue, options=fast_options(lease=3600, shutdown_timeout=3600))
    run = asyncio.create_task(worker.arun())
    try:
        await wait_until(lambda: worker.stats.stuck == 1)
        worker.stop()
        report = await asyncio.wait_for(run, WAIT_TIMEOUT_S)
    finally:
        proceed.set()
    await join_threads("echomq-lease-keeper")  # Without its server, it would keep trying for the whole lease.
    assert report.abandoned == report.still_running == (job.job_id,)
    assert (await job.astatus()).state is JobState.ACTIVE
