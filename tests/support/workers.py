"""What the tests of running workers share: a worker in this process, a worker in a process of its own, and waiting."""

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import pytest

from echomq.client._async.jobs import AsyncJobs
from echomq.worker import ShutdownReport, WorkerOptions
from echomq.worker.worker import Runnable
from tests.support.subprocesses import PATIENCE_S, Subprocess

__all__ = [
    "FAST_INTERVALS",
    "PATIENCE_S",
    "WorkerProcess",
    "eventually",
    "fast_options",
    "repeated",
    "running_worker",
    "task_worker_process",
    "wait_for_counts",
    "worker_process",
]

FAST_INTERVALS: Final = {"reap_interval": 0.05, "promote_interval": 0.05, "poll_interval": 0.1}
_ROOT = Path(__file__).parents[2]

repeated = pytest.mark.parametrize("time_number", range(int(os.environ.get("ECHOMQ_KILLS", "3"))))
"""Has a test run again and again: three times, and by `make soak` twenty times."""


def fast_options(**options: Any) -> WorkerOptions:
    """Return options of a worker that looks after its queue often."""
    return WorkerOptions(**{**FAST_INTERVALS, **options})


async def eventually(condition: Callable[[], Awaitable[bool]]) -> None:
    """Ask the server until the condition holds: a queue gives no signal that could be waited for."""
    async with asyncio.timeout(PATIENCE_S):
        while not await condition():  # noqa: ASYNC110 - see above
            await asyncio.sleep(0.01)


async def wait_for_counts(jobs: AsyncJobs, **expected: int) -> None:
    """Wait until the queue's counts are these."""

    async def is_so() -> bool:
        counts = await jobs.counts(tuple(expected))
        return all(counts[name] == count for name, count in expected.items())

    await eventually(is_so)


@contextlib.asynccontextmanager
async def running_worker(worker: Runnable) -> AsyncIterator["asyncio.Task[ShutdownReport]"]:
    """Run the worker while the block runs, then stop it. A crash of the worker is raised at the end."""
    task = asyncio.ensure_future(worker.run())
    await asyncio.sleep(0)
    try:
        yield task
    finally:
        worker.stop()
        async with asyncio.timeout(PATIENCE_S):
            await task


class WorkerProcess(Subprocess):
    """A running `program.py`."""

    async def wait_for_line(self, beginning: str, *, times: int = 1) -> str:
        """Wait until so many lines began so, and return the last of them."""
        return await self.wait_for_match(self.out, lambda line: line.startswith(beginning), beginning, times=times)

    async def report(self) -> dict[str, list[str]]:
        """Return its stop report, by name."""
        report: dict[str, list[str]] = json.loads((await self.wait_for_line("report "))[len("report ") :])
        return report

    def count(self, beginning: str) -> int:
        return sum(line.startswith(beginning) for line in self.out)


def worker_process(url: str, queue: str, **options: float) -> contextlib.AbstractAsyncContextManager[WorkerProcess]:
    """Start `program.py` in a process of its own and wait until it serves. It is killed at the end at the latest."""
    return _worker_process("program", url, queue, options)


def task_worker_process(
    url: str, queue: str, **options: float
) -> contextlib.AbstractAsyncContextManager[WorkerProcess]:
    """As `worker_process`, for `task_samples.py`."""
    return _worker_process("task_samples", url, queue, options)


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
    started = WorkerProcess(process)
    try:
        await started.wait_for_line("ready")
        yield started
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await started.exit_code()
