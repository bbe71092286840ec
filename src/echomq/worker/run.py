"""Runs one job and catches what happens: every way in which a handler can end becomes an `Outcome`.

Coroutine handlers run as tasks of the event loop, plain functions in a pool of as many threads as there are slots.
Whatever a handler raises or returns stays here (weakness W29 of the protocol), with one exception: a KeyboardInterrupt
in the event loop may be the user's Ctrl-C, which Python raises in whatever runs at that moment. Unless the loop handles
SIGINT, so that Ctrl-C raises nothing, the worker is told, which ends in order and raises it. The attempt fails in any
case: a job that raises it each time must not end one worker after the other for ever.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import Final, cast

from echomq.worker.context import CURRENT_JOB, QueueResources, RawContext
from echomq.worker.crew import Crew
from echomq.worker.failure import format_error, refused_result
from echomq.worker.hold import ActiveJob
from echomq.worker.running import BaseExecutor
from echomq.worker.threads import ThreadPool
from echomq.worker.verdict import Buried, Cancelled, Outcome, Raised, Returned

__all__ = ["RawExecutor", "RawHandler"]

RawHandler = Callable[[RawContext], Awaitable[bytes | None]] | Callable[[RawContext], bytes | None]

_OUTSIDE_CANCEL: Final = "asyncio.CancelledError: the handler was cancelled, though not by the worker"


class RawExecutor(BaseExecutor):
    """Runs one function for all jobs."""

    def __init__(
        self,
        handler: RawHandler,
        desk: QueueResources,
        *,
        threads: int,
        on_end: Callable[[ActiveJob, Outcome], None],
        on_interrupt: Callable[[KeyboardInterrupt], None] | None = None,
    ) -> None:
        super().__init__(on_end=on_end, on_interrupt=on_interrupt)
        self._handler = handler
        self._desk = desk
        self._pool = None if _is_coroutine(handler) else ThreadPoolExecutor(threads, thread_name_prefix="echomq-job")
        self._threads = None if self._pool is None else ThreadPool(self._pool, desk.jobs.queue)
        self._crew = Crew(self._in_loop)

    @property
    def in_loop(self) -> bool:
        """Whether handlers run in the event loop."""
        return self._pool is None

    def _begin(self, hold: ActiveJob) -> None:
        if self._threads is None:
            self._crew.add(hold)
            return
        future = self._threads.submit(partial(copy_context().run, self._in_thread, hold))
        future.add_done_callback(partial(self._thread_done, hold))
        hold.cancel = future.cancel

    def close(self) -> None:
        """Take no more jobs. Does not wait for threads that are still in a handler."""
        if self._pool is None:
            return
        for hold in list(self.running):
            if hold.cancel is not None:
                hold.cancel("the worker has ended")  # so that the thread does not call a loop that may be closed
        self._pool.shutdown(wait=False, cancel_futures=True)

    async def _in_loop(self, hold: ActiveJob) -> None:
        hold.is_started = True
        CURRENT_JOB.set(hold)
        outcome: Outcome
        try:
            handler = cast("Callable[[RawContext], Awaitable[bytes | None]]", self._handler)
            outcome = _judged(await handler(RawContext(hold, self._desk)))
        except asyncio.CancelledError:
            outcome = Cancelled() if hold.cancelled_by_worker else Raised(_OUTSIDE_CANCEL)
        except KeyboardInterrupt as error:
            self._end_and_interrupt(hold, Raised(format_error(error)), error)
            return
        except BaseException as error:
            outcome = Raised(format_error(error))
        self._end(hold, outcome)

    def _in_thread(self, hold: ActiveJob) -> Outcome:
        hold.is_started = True
        if hold.cancelled_by_worker:
            return Cancelled()
        CURRENT_JOB.set(hold)
        try:
            handler = cast("Callable[[RawContext], bytes | None]", self._handler)
            return _judged(handler(RawContext(hold, self._desk)))
        except BaseException as error:
            return Raised(format_error(error))

    def _thread_done(self, hold: ActiveJob, future: "asyncio.Future[Outcome]") -> None:
        self._end(hold, Cancelled() if future.cancelled() else future.result())


def _is_coroutine(handler: RawHandler) -> bool:
    return inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(getattr(handler, "__call__", None))  # noqa: B004


def _judged(result: object) -> Outcome:
    if result is None or type(result) is bytes:
        return Returned(result)
    if inspect.iscoroutine(result):
        result.close()
    return Buried(refused_result(result))
