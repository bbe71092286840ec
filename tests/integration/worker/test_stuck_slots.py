"""Tests for slots occupied by handlers that ignore their timeout."""

import asyncio
import contextlib

import pytest

from echomq import EchoMQ
from echomq.worker import Worker
from echomq.worker.runtime.exit import ExitReason, WorkerExitCode
from echomq.worker.runtime.health import HealthMonitor
from echomq.worker.runtime.monitors import stop_when_idle
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker


@pytest.mark.parametrize(("slots", "exit_code"), [(1, WorkerExitCode.LIMIT_REACHED), (2, WorkerExitCode.OK)])
async def test_stuck_handler_does_not_keep_burst_worker_alive(
    app: EchoMQ, queue: str, slots: int, exit_code: WorkerExitCode
) -> None:
    proceed = asyncio.Event()

    @app.task(queue=queue, timeout=0.02, max_attempts=1)
    async def ignore_cancellation() -> None:
        while not proceed.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await proceed.wait()

    await ignore_cancellation.enqueue()
    worker = Worker(app, queue, options=fast_options(concurrency=slots, cancel_timeout=0.02, lease=3600))
    exit_reason = ExitReason(worker)
    async with running_worker(worker), asyncio.timeout(WAIT_TIMEOUT_S):
        try:
            await stop_when_idle(worker, exit_reason, HealthMonitor(app, worker, stall_ms=1))
        finally:
            proceed.set()
    assert (exit_reason.code, worker.stats.dead) == (exit_code, 1)
