"""What the tests of worker processes share: the command in a process of its own, and waiting for what it says."""

import asyncio
import contextlib
import json
import os
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from tests.support.subprocesses import PATIENCE_S, Subprocess

__all__ = ["PATIENCE_S", "WorkerCommand", "children_of", "parse_report", "start_worker"]

_ROOT = Path(__file__).parents[3]
_SHOP = "tests.faults.runtime.shop:app"


class WorkerCommand(Subprocess):
    """A running `echomq worker`."""

    async def wait_for_output(self, part: str, *, times: int = 1) -> str:
        """Wait for so many lines of its output with this text in them, and return the last of them."""
        return await self.wait_for_match(self.out, lambda line: part in line, part, times=times)

    async def wait_for_log(self, part: str, *, times: int = 1) -> str:
        """As `said`, in its log."""
        return await self.wait_for_match(self.log, lambda line: part in line, part, times=times)


@contextlib.asynccontextmanager
async def start_worker(
    url: str, *arguments: str, app: str = _SHOP, cwd: Path = _ROOT, before: tuple[str, ...] = (), **environ: str
) -> AsyncIterator[WorkerCommand]:
    """Start `echomq worker`. It, and what it started, is killed at the end at the latest."""
    clean = {name: value for name, value in os.environ.items() if not name.startswith("ECHOMQ_")}
    process = await asyncio.create_subprocess_exec(
        *before,
        sys.executable,
        "-m",
        "echomq",
        "worker",
        app,
        *arguments,
        cwd=cwd,
        env={**clean, "ECHOMQ_URL": url, **environ},
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
        limit=2**24,
    )
    started = WorkerCommand(process)
    try:
        yield started
    finally:
        for pid in [*children_of(process.pid), process.pid]:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)
        await started.exit_code()


def children_of(pid: int) -> list[int]:
    """Return the processes that it has started and that have not ended."""
    with contextlib.suppress(OSError):
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    return []


def parse_report(line: str) -> dict[str, Any]:
    """Return the report that a process wrote as JSON."""
    report: dict[str, Any] = json.loads(line)
    return report
