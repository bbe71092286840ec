"""Slots that are kept by handlers which were given up and do not end."""

import asyncio
import contextlib

import pytest

from echomq import EchoMQ
from echomq.worker import Worker
from echomq.worker.runtime.exit import ExitReason, WorkerExitCode
from echomq.worker.runtime.health import HealthMonitor
from echomq.worker.runtime.monitors import stop_when_idle
from tests.support.workers import PATIENCE_S, fast_options, running_worker


@pytest.mark.parametrize(("slots", "end"), [(1, WorkerExitCode.LIMIT_REACHED), (2, WorkerExitCode.OK)])
async def test_a_handler_that_was_given_up_keeps_no_burst_from_ending(
    app: EchoMQ, queue: str, slots: int, end: WorkerExitCode
) -> None:
    let_go = asyncio.Event()

    @app.task(queue=queue, timeout=0.02, max_attempts=1)
    async def stubborn() -> None:
        while not let_go.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await let_go.wait()

    await stubborn.enqueue()
    worker = Worker(app, queue, options=fast_options(concurrency=slots, cancel_timeout=0.02, lease=3600))
    ending = ExitReason(worker)
    async with running_worker(worker), asyncio.timeout(PATIENCE_S):
        try:
            await stop_when_idle(worker, ending, HealthMonitor(app, worker, stall_ms=1))
        finally:
            let_go.set()
    assert (ending.code, worker.stats.dead) == (end, 1)
