"""What runs beside a worker in its loop, and may ask it to stop: limits, bursts, the link to a supervisor."""

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any, Final

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.worker import Worker
from echomq.worker.runtime.control import ControlChannel, Files
from echomq.worker.runtime.exit import ExitReason, WorkerExitCode
from echomq.worker.runtime.health import HealthReport, Watchdog
from echomq.worker.runtime.log_config import LOG
from echomq.worker.runtime.reload import imported_files
from echomq.worker.stats import rss_bytes

__all__ = ["BURST_BEAT_MS", "end_with", "enforce_memory_limit", "run_monitors", "stop_when_idle", "tells_files"]

BURST_BEAT_MS: Final = 100
"""The beat of a worker that is to end when it is idle: so soon does it ask again whether there is nothing."""

_MEMORY_EVERY_S: Final = 1.0
_FILES_EVERY_S: Final = 1.0
_IDLE_EVERY_S: Final = 0.02


@contextlib.asynccontextmanager
async def run_monitors(ending: ExitReason, companions: list[Coroutine[Any, Any, None]]) -> AsyncIterator[None]:
    """Run these while the block runs. One that fails has the worker stop: what it was to see to is seen to no more."""
    tasks = [asyncio.ensure_future(_or_end(ending, companion)) for companion in companions]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for companion in companions:
            companion.close()  # a block that ended at once left it no time to begin, of which Python would complain


def end_with(
    tether: ControlChannel, ending: ExitReason, pulse: Callable[[], HealthReport], must_end: Callable[[], None]
) -> None:
    """Answer the supervisor, from the event loop, and end when it is gone; `must_end` is called then at once."""
    loop = asyncio.get_running_loop()

    def in_loop(act: Callable[[], None]) -> Callable[[], None]:
        def ask() -> None:
            with contextlib.suppress(RuntimeError):  # the loop was closed: the process is ending
                loop.call_soon_threadsafe(act)

        return ask

    def gone() -> None:
        must_end()  # the event loop may stand still
        in_loop(end)()

    def end() -> None:
        LOG.warning("the supervisor is gone: the process ends")
        ending.request_stop("the supervisor is gone")

    tether.listen(on_question=in_loop(lambda: tether.tell(pulse())), on_gone=gone)


async def tells_files(tether: ControlChannel) -> None:
    """Tell the supervisor which files the program is made of, and again when it has imported more."""
    known = 0
    while True:
        if len(sys.modules) != known:
            known = len(sys.modules)
            tether.tell(Files(imported_files()))
        await asyncio.sleep(_FILES_EVERY_S)


async def enforce_memory_limit(memory_max_bytes: int, ending: ExitReason) -> None:
    """End when the process uses more memory than it may."""
    while (used := rss_bytes()) <= memory_max_bytes:  # noqa: ASYNC110 - a system tells nobody how much it has given
        await asyncio.sleep(_MEMORY_EVERY_S)
    LOG.warning("the process uses %s and may use %s: it ends", _mib(used), _mib(memory_max_bytes))
    ending.request_stop(f"it uses {_mib(used)}", WorkerExitCode.LIMIT_REACHED)


async def stop_when_idle(worker: Worker, ending: ExitReason, *, stall_ms: int) -> None:
    """End when no queue has anything to do: nothing runs, and an ask that was sent after that brought nothing.

    A worker all of whose slots are stuck for `stall_ms` ends as at a limit: its successor goes on.
    """
    watchdog = Watchdog(stall_ms=stall_ms)
    since_ms: int | None = None
    while True:
        vitals = worker.health()
        if why := watchdog.why_clogged(vitals, SYSTEM_CLOCK.monotonic_ms()):
            ending.request_stop(why, WorkerExitCode.LIMIT_REACHED)
            return
        if not vitals or not all(each.is_idle for each in vitals):
            since_ms = None
        elif since_ms is None:
            since_ms = SYSTEM_CLOCK.monotonic_ms()
        elif all(each.last_successful_fetch_ms > since_ms for each in vitals):
            ending.request_stop("nothing is left to do")
            return
        await asyncio.sleep(_IDLE_EVERY_S)


async def _or_end(ending: ExitReason, companion: Coroutine[Any, Any, None]) -> None:
    try:
        await companion
    except Exception:
        LOG.critical("a part of the process failed, so it ends", exc_info=True)
        ending.request_stop("a part of the process failed", WorkerExitCode.FAILED)


def _mib(size_bytes: int) -> str:
    return f"{size_bytes / 1024**2:,.0f} MiB"
