"""Does beside an event loop what would hold it up, in a thread of its own that ends with it.

Never by `asyncio.to_thread`: the few threads of a loop's own pool are the program's to fill, and handlers that all wait
for our server there would keep us from reaching it again.

Notices calls of plain code in an event loop, which they block until the server has answered.

Tasks that begin in the loop's next turn and not before, whatever makes the tasks of the loop.

A task factory of the program may run the first step inside `create_task`, as `asyncio.eager_task_factory` does: nobody
knows the task then, nor how to cancel it, and what it ends is noted as begun afterwards.
"""

import asyncio
import logging
import threading
from asyncio import _get_running_loop  # it asks at a tenth of a microsecond, and raises nothing
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextvars import copy_context
from typing import Any, Final, TypeVar

__all__ = ["BlockingCallGuard", "create_lazy_task", "run_in_thread", "wait_event"]


T = TypeVar("T")


async def run_in_thread(work: Callable[[], T], *, defer_cancel: bool = False) -> T:
    """Call this in a thread and return what it returns, or raise what it raises. It goes on when the wait is cancelled.

    With `defer_cancel` a cancel is raised only when the work has ended. Where the system starts no more threads it is
    done here, and the event loop waits.
    """
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()  # here, since a cancel may come before the thread has had a turn
    thread = threading.Thread(target=copy_context().run, args=(_run_into_future, future, work), name="echomq-aside")
    try:
        thread.start()
    except RuntimeError:
        return work()
    try:
        ended = asyncio.wrap_future(future)
        return await (_wait_deferring_cancel(ended) if defer_cancel else ended)
    finally:
        if future.done():
            thread.join()  # it has nothing left to do


def _run_into_future(future: "Future[T]", work: Callable[[], T]) -> None:
    try:
        future.set_result(work())
    except BaseException as error:
        future.set_exception(error)


async def _wait_deferring_cancel(ended: "asyncio.Future[T]") -> T:
    cancel: asyncio.CancelledError | None = None
    while not ended.done():
        try:
            await asyncio.wait([ended])
        except asyncio.CancelledError as error:
            cancel = error
    if cancel is not None:
        raise cancel
    return ended.result()


_log: Final = logging.getLogger("echomq")


class BlockingCallGuard:
    """Warns once for an application, since a program that does it once does it again and again."""

    __slots__ = ("_has_warned",)

    def __init__(self) -> None:
        self._has_warned = False

    def check(self, called: str, instead: str) -> None:
        """Warn if an event loop runs in this thread, unless that was done before."""
        if _get_running_loop() is None or self._has_warned:
            return
        self._has_warned = True
        _log.warning(
            "`%s` was called in a running event loop, and blocks it until it returns: use `await … .%s(…)` there (said"
            " once)",
            called,
            instead,
        )


_Value = TypeVar("_Value")


def create_lazy_task(loop: asyncio.AbstractEventLoop, steps: Coroutine[Any, Any, _Value]) -> asyncio.Task[_Value]:
    """Return a task that has not begun."""
    return loop.create_task(steps if loop.get_task_factory() is None else _run_next_iteration(steps))


async def _run_next_iteration(steps: Coroutine[Any, Any, _Value]) -> _Value:
    try:
        await asyncio.sleep(0)
    except BaseException:
        steps.close()  # as for a task that is cancelled before its first step
        raise
    return await steps


async def wait_event(event: asyncio.Event, timeout_s: float | None) -> bool:
    """Wait for `event` to be set and return False on timeout. A timeout of None waits indefinitely."""
    if event.is_set():
        return True
    try:
        async with asyncio.timeout(timeout_s):
            return await event.wait()
    except TimeoutError:
        return False
