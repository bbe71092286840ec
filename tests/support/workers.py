"""Helpers for running workers in the test process or in a subprocess."""

import asyncio
import contextlib
import json
import os
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import pytest

from echomq import EchoMQ, Worker
from echomq.features.admin.inspection.queues import JobDetails
from echomq.features.queue_clients.jobs_aio import AsyncJobs
from echomq.protocol.ids import JobId
from echomq.worker import ShutdownReport, WorkerOptions
from tests.support.subprocesses import WAIT_TIMEOUT_S, Subprocess

__all__ = [
    "FAST_INTERVALS",
    "WAIT_TIMEOUT_S",
    "WorkerProcess",
    "eventually",
    "fast_options",
    "repeated",
    "reported_job",
    "running_worker",
    "task_worker_process",
    "until",
    "wait_for_counts",
    "worker_process",
]

FAST_INTERVALS: Final = {"maintenance_interval": 0.05, "poll_interval": 0.1}
_ROOT = Path(__file__).parents[2]

repeated = pytest.mark.parametrize("repetition", range(int(os.environ.get("ECHOMQ_KILLS", "3"))))
"""Repeats a timing-dependent test. `make test-long` raises the count through ECHOMQ_KILLS."""


def fast_options(**options: Any) -> WorkerOptions:
    """Return worker options with short polling and maintenance intervals."""
    return WorkerOptions(**{**FAST_INTERVALS, **options})


async def eventually(condition: Callable[[], Awaitable[bool]]) -> None:
    """Poll until the condition is true."""
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while not await condition():  # noqa: ASYNC110 - server state has no event to wait for
            await asyncio.sleep(0.01)


async def until(condition: Callable[[], object]) -> None:
    """Like `eventually`, for a synchronous condition."""

    async def holds() -> bool:
        return bool(condition())

    await eventually(holds)


async def wait_for_counts(jobs: AsyncJobs, **expected: int) -> None:
    """Wait until the queue has the expected job counts."""

    async def counts_match() -> bool:
        counts = await jobs.counts(tuple(expected))
        return all(counts[name] == count for name, count in expected.items())

    await eventually(counts_match)


@contextlib.asynccontextmanager
async def running_worker(worker: Worker) -> AsyncIterator["asyncio.Task[ShutdownReport]"]:
    """Run the worker for the duration of the block. If it crashes, the error is raised on exit."""
    task = asyncio.ensure_future(worker.arun())
    await asyncio.sleep(0)
    try:
        yield task
    finally:
        worker.stop()
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            await task


class WorkerProcess(Subprocess):
    """A worker subprocess that reports events on standard output."""

    async def wait_for_line(self, prefix: str, *, times: int = 1) -> str:
        """Wait until `times` lines start with `prefix`, and return the last one."""
        return await self.wait_for_match(self.out, lambda line: line.startswith(prefix), prefix, times=times)

    async def report(self) -> dict[str, list[str]]:
        """Wait for the worker's shutdown report."""
        report: dict[str, list[str]] = json.loads((await self.wait_for_line("report "))[len("report ") :])
        return report

    def count(self, prefix: str) -> int:
        return sum(line.startswith(prefix) for line in self.out)


def worker_process(url: str, queue: str, **options: float) -> contextlib.AbstractAsyncContextManager[WorkerProcess]:
    """Start a raw worker (`tests/faults/worker/program.py`), wait until it is ready, and kill it on exit."""
    return _worker_process("program", url, queue, options)


def task_worker_process(
    url: str, queue: str, program: str = "task_samples", /, **options: float
) -> contextlib.AbstractAsyncContextManager[WorkerProcess]:
    """Like `worker_process`, but run the tasks in `tests/faults/worker/task_samples.py` or another module there."""
    return _worker_process(program, url, queue, options)


@contextlib.asynccontextmanager
async def _worker_process(
    program: str, url: str, queue: str, options: dict[str, float]
) -> AsyncIterator[WorkerProcess]:
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        f"tests.faults.worker.{program}",
        url,
        queue,
        json.dumps(options),
        cwd=_ROOT,
        stdout=asyncio.subprocess.PIPE,
        limit=2**24,
    )
    worker = WorkerProcess(process)
    try:
        await worker.wait_for_line("ready")
        yield worker
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await worker.exit_code()


async def reported_job(app: EchoMQ, job_id: JobId) -> JobDetails:
    """Wait until a worker has reported that it is running a job."""
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while True:
            if (details := await app.ainspector().job(job_id)) is not None and details.worker is not None:
                return details
            await asyncio.sleep(0.02)


async def join_threads(name: str) -> None:
    """Wait for the threads whose names start with `name`."""
    deadline_s = time.monotonic() + WAIT_TIMEOUT_S
    for thread in threading.enumerate():
        if thread.name.startswith(name):
            await asyncio.to_thread(thread.join, deadline_s - time.monotonic())
            assert not thread.is_alive()
