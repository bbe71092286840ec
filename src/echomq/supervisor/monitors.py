"""Run the background tasks that can stop a worker, such as the one for `--max-memory`."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine, Sequence
from typing import Any, Final, TypeAlias

from echomq.engine.worker.stats import rss_bytes
from echomq.supervisor.exit import ExitReason, WorkerExitCode
from echomq.supervisor.log_config import LOG

Monitor: TypeAlias = Coroutine[Any, Any, None]

_MEMORY_CHECK_INTERVAL_S: Final = 1.0


@contextlib.asynccontextmanager
async def run_monitors(reason: ExitReason, monitors: Sequence[Monitor]) -> AsyncIterator[None]:
    """Run monitors for the duration of the block. If one crashes, stop the worker rather than leave it unmonitored."""

    async def run(monitor: Monitor) -> None:
        try:
            await monitor
        except Exception:
            LOG.critical("Shutting down: a monitor crashed", exc_info=True)
            reason.request_stop("monitor crashed", WorkerExitCode.FAILED)

    tasks = [asyncio.create_task(run(monitor)) for monitor in monitors]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for monitor in monitors:
            monitor.close()  # Avoids a "never awaited" warning if the block exited before the monitor started.


async def enforce_memory_limit(max_bytes: int, reason: ExitReason, started: asyncio.Event) -> None:
    """Drain the worker once it exceeds the limit together with its task processes."""
    await started.wait()  # An excess at startup is an error, because the replacement would have it too.
    while (used := rss_bytes()) <= max_bytes:  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(_MEMORY_CHECK_INTERVAL_S)
    LOG.warning("Replacing this process: using %.0f MiB of memory, limit is %.0f MiB", used / 2**20, max_bytes / 2**20)
    reason.request_stop("memory limit reached", WorkerExitCode.LIMIT_REACHED)
