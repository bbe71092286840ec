"""Background tasks that stop the worker for `--max-memory` and `--burst`."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Coroutine, Iterable, Sequence
from typing import Any, Final, TypeAlias

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.app import EchoMQ
from echomq.engine.worker.stats import rss_bytes
from echomq.errors import EchoMQError
from echomq.supervisor.exit import REASON_IDLE, ExitReason, WorkerExitCode
from echomq.supervisor.log_config import LOG
from echomq.wiring.worker import Worker

Monitor: TypeAlias = Coroutine[Any, Any, None]

_MEMORY_CHECK_INTERVAL_S: Final = 1.0
_IDLE_CHECK_INTERVAL_S: Final = 0.02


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


async def stop_when_idle(app: EchoMQ, worker: Worker, reason: ExitReason) -> None:
    """Stop the worker when no job is running and a subsequent fetch on every queue has come back empty.

    A fetch is also empty while a rate limit or timed pause holds jobs back, so the server is asked about those.
    """
    idle_since_ms: int | None = None
    while True:
        consumers = worker.health()
        if not consumers or not all(consumer.is_idle for consumer in consumers):
            idle_since_ms = None
        elif idle_since_ms is None:
            idle_since_ms = SYSTEM_CLOCK.monotonic_ms()
        elif all(consumer.last_successful_fetch_ms > idle_since_ms for consumer in consumers):
            if not await _has_limited_jobs(app, {consumer.queue for consumer in consumers}):
                reason.request_stop(REASON_IDLE)
                return
            idle_since_ms = None
        await asyncio.sleep(_IDLE_CHECK_INTERVAL_S)


async def _has_limited_jobs(app: EchoMQ, queues: Iterable[str]) -> bool:
    try:
        for queue in queues:
            limits = await app.ajobs(queue).get_limits()
            if (limits.rate or limits.lane_rate or limits.next_start_ms) and (
                await app.ainspector().backlog(queue)
            ).runnable:
                return True
    except EchoMQError:  # The fetcher reports the error. Check again after its next success.
        return True
    return False
