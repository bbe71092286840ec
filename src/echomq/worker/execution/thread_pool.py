"""Runs sync functions in threads, even when the system temporarily refuses to start new ones.

If `ThreadPoolExecutor.submit` cannot start a thread (for example, at a container's process limit), it raises but
leaves the work queued, so the function may still run with no future to report to. `ThreadPool` therefore uses its
own futures, and keeps prompting the executor to start a thread until the work is picked up.
"""

import asyncio
import contextlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from typing import Final, Generic, TypeVar

from echomq._utils.log_throttle import LogThrottle
from echomq.worker.log import LOG

__all__ = ["ThreadPool"]

T = TypeVar("T")

_RETRY_DELAY_S: Final = 1.0


class _WorkItem(Generic[T]):
    """One function call. Its exception is stored here because an asyncio future cannot hold `StopIteration`."""

    value: T

    def __init__(self, function: Callable[[], T], done: asyncio.Future[None]) -> None:
        self._function = function
        self.done = done
        self.is_started = False
        self.error: BaseException | None = None

    def run(self) -> None:
        if self.done.cancelled():
            return
        self.is_started = True
        try:
            self.value = self._function()
        except BaseException as error:
            self.error = error
        with contextlib.suppress(RuntimeError):  # A stuck function can outlive the event loop.
            self.done.get_loop().call_soon_threadsafe(self._notify)

    def _notify(self) -> None:
        if not self.done.cancelled():
            self.done.set_result(None)


class ThreadPool:
    """Submits one queue's sync jobs to the worker's threads."""

    def __init__(self, executor: ThreadPoolExecutor, queue: str) -> None:
        self._executor = executor
        self._queue = queue
        self._loop = asyncio.get_running_loop()
        self._log_throttle = LogThrottle()

    async def run(self, function: Callable[[], T]) -> T:
        """Call a function in a thread, with a copy of the current context variables.

        Cancellation skips a function that is still queued, but does not stop one that is running.
        """
        item = _WorkItem(function, self._loop.create_future())
        try:
            self._executor.submit(copy_context().run, item.run)
        except RuntimeError as error:
            self._schedule_retry(item, error)
        await item.done
        if item.error is not None:
            raise item.error
        return item.value

    def _schedule_retry(self, item: _WorkItem[T], error: RuntimeError) -> None:
        if self._log_throttle.should_log(str(error)):
            LOG.warning("Queue %s: failed to start a thread; jobs wait until one is available: %s", self._queue, error)
        self._loop.call_later(_RETRY_DELAY_S, self._retry_thread_start, item)

    def _retry_thread_start(self, item: _WorkItem[T]) -> None:
        if item.is_started or item.done.cancelled():
            self._log_throttle.reset()
            return
        try:
            self._executor.submit(lambda: None)  # The item is already queued; any submission starts a thread.
        except RuntimeError as error:
            self._schedule_retry(item, error)
