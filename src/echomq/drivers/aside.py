"""Does beside an event loop what would hold it up, in a thread of its own that ends with it.

Never by `asyncio.to_thread`: the few threads of a loop's own pool are the program's to fill, and handlers that all wait
for our server there would keep us from reaching it again.
"""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from typing import TypeVar

__all__ = ["run_in_thread"]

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
