"""Runs plain functions in the threads of a pool, also where the machine starts no more of them.

A pool that cannot start one raises (`can't start new thread`: a container bounds its processes), and keeps what it was
given all the same, which a thread that it has may run; nobody would learn how that has ended. So what waits is known
here, and the pool is moved now and then to start a thread for it.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final, TypeVar

from echomq._utils.log_throttle import LogThrottle
from echomq.worker.log import LOG

__all__ = ["ThreadPool"]

_Value = TypeVar("_Value")

_RETRY_DELAY_S: Final = 1.0


class ThreadPool:
    """The threads of a worker, for one queue. Used in the loop."""

    def __init__(self, pool: ThreadPoolExecutor, queue: str) -> None:
        self._pool = pool
        self._queue = queue
        self._loop = asyncio.get_running_loop()
        self._repeats = LogThrottle()

    def submit(self, work: Callable[[], _Value]) -> "asyncio.Future[_Value]":
        """Have a thread do this, when one is free. It returns a value and never raises.

        A StopIteration could not be set on a future of the loop, and would leave the job running for ever.
        """
        future: Future[_Value] = Future()
        try:
            self._pool.submit(_do, future, work)
        except RuntimeError as error:
            self._short(future, error)
        return asyncio.wrap_future(future, loop=self._loop)

    def _short(self, future: "Future[_Value]", error: RuntimeError) -> None:
        if self._repeats.should_log(str(error)):
            LOG.warning(
                "queue %s: jobs wait for threads that run other ones, or for the next attempt to start one: %s",
                self._queue,
                error,
            )
        self._loop.call_later(_RETRY_DELAY_S, self._move, future)

    def _move(self, future: "Future[_Value]") -> None:
        """Have the pool start a thread for what still waits."""
        if future.done() or future.running():
            self._repeats.reset()
            return
        try:
            self._pool.submit(_nothing)
        except RuntimeError as error:
            self._short(future, error)


def _do(future: "Future[_Value]", work: Callable[[], _Value]) -> None:
    if not future.set_running_or_notify_cancel():
        return
    try:
        future.set_result(work())
    except BaseException as error:
        future.set_exception(error)


def _nothing() -> None: ...
