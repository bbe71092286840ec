"""Slots that are kept by handlers which were given up and do not end."""

import asyncio
import contextlib

import pytest

from echomq import EchoMQ
from echomq.process.beside import ends_when_idle
from echomq.process.ending import Ending
from echomq.process.ends import End
from echomq.worker import TaskWorker
from tests.faults.worker.scene import PATIENCE_S, quick, serving


@pytest.mark.parametrize(("slots", "end"), [(1, End.LIMIT), (2, End.STOPPED)])
async def test_a_handler_that_was_given_up_keeps_no_burst_from_ending(
    app: EchoMQ, queue: str, slots: int, end: End
) -> None:
    let_go = asyncio.Event()

    @app.task(queue=queue, timeout=0.02, max_attempts=1)
    async def stubborn() -> None:
        while not let_go.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await let_go.wait()

    await stubborn.enqueue()
    worker = TaskWorker(app, queue, options=quick(concurrency=slots, cancel_ms=20, lease_ms=3_600_000))
    ending = Ending(worker)
    async with serving(worker), asyncio.timeout(PATIENCE_S):
        try:
            await ends_when_idle(worker, ending, stall_ms=1)
        finally:
            let_go.set()
    assert (ending.end, worker.counts.dead) == (end, 1)
