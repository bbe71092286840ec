"""The ways of waiting that need different code for asyncio and for threads.

echomq's synchronous modules are generated from their async versions: `x_sync.py` is `x_aio.py` without `async` and
`await`. That does not work for operations such as sleeping or timeouts, so both versions are written by hand here. An
`x_aio.py` module calls `AsyncWaits`, and the generator replaces that name with `SyncWaits`.
"""

import asyncio
import inspect
import threading
from collections.abc import AsyncIterable, AsyncIterator, Callable, Coroutine, Iterable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from typing import Any, Final
from weakref import WeakValueDictionary

from echomq._stopping.interrupts import interruptible, limit_wait
from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.event_loop import run_coroutine, run_in_thread
from echomq.engine.session.node_id_lease import LEASE_WAIT_MS, LeaseFuture
from echomq.engine.session.registrar import QueueRegistrar

MAX_DATABASE_CALLS: Final = 4
"""How many calls of one event loop use the outbox's database at a time. Each blocks a thread."""

_CANCEL_RECHECK_S: Final = 0.1

# Only the current callers keep a semaphore alive, and with it its loop.
_database_slots: Final = WeakValueDictionary[asyncio.AbstractEventLoop, asyncio.Semaphore]()


class SyncWaits:
    """Blocks the calling thread."""

    @staticmethod
    def sleep(seconds: float) -> None:
        """Wait for a number of seconds. In a job's thread, sleep in short parts, so that the job can be interrupted."""
        while (part := limit_wait(seconds)) < seconds:
            SYSTEM_CLOCK.sleep(part)
            seconds -= part
        SYSTEM_CLOCK.sleep(seconds)

    @staticmethod
    def call_step(function: Callable[[], Any]) -> Any:
        """Call the function that a task has passed to `ctx.step`, and allow it to be interrupted."""
        return interruptible(function, keeps_result=True)()  # A step that has finished must not run again.

    @staticmethod
    def iterate[T](items: Iterable[T]) -> Iterator[T]:
        """Yield the items that a task has passed to `ctx.iterate`, and allow their source to be interrupted."""
        end: Any = object()
        advance = interruptible(partial(next, interruptible(iter)(items), end))
        while (item := advance()) is not end:
            yield item

    @staticmethod
    def call_and_await(function: Callable[[], Any]) -> Any:
        """Like `call_step`, but run an async function on a temporary event loop."""
        result = function()
        return run_coroutine(asyncio.wait_for(result, None), "step") if inspect.isawaitable(result) else result

    @staticmethod
    def ignore_cancellation[T](function: Callable[[], T], _is_ignored: Callable[[], bool]) -> T:
        """Just call the function. Unlike async code, a thread is never cancelled by a `TaskGroup` or a timeout."""
        return function()

    @staticmethod
    def timeout(_seconds: float) -> AbstractContextManager[None]:
        """Do nothing. The connection's timeouts are the limit."""
        return nullcontext()

    @staticmethod
    def for_call[T](function: Callable[[], T]) -> T:
        """Return the result of a blocking function."""
        return function()

    for_database = for_call

    @staticmethod
    def for_lease(future: "Future[None]") -> None:
        """Wait a limited time for another caller's request for a node id, and raise its error if it fails.

        A process leases its node id from the server, and needs it to create unique job ids.
        """
        if isinstance(future, LeaseFuture) and future.thread == threading.get_ident():
            future.is_abandoned = True  # Waiting for our own thread would deadlock.
            return
        with suppress(TimeoutError):
            future.result(LEASE_WAIT_MS / 1000)

    @staticmethod
    def for_registrations(registrar: QueueRegistrar) -> None:
        """Wait a limited time until the registrar's thread has added this process's queues to the server's list."""
        registrar.wait()


class AsyncWaits:
    """Like `SyncWaits`, without blocking the event loop."""

    @staticmethod
    async def sleep(seconds: float) -> None:
        """See `SyncWaits.sleep`."""
        await asyncio.sleep(seconds)

    @staticmethod
    async def call_step(function: Callable[[], Any]) -> Any:
        """See `SyncWaits.call_step`. The function may be async."""
        result = function()
        return await result if inspect.isawaitable(result) else result

    call_and_await = call_step

    @staticmethod
    async def iterate[T](items: Iterable[T] | AsyncIterable[T]) -> AsyncIterator[T]:
        """See `SyncWaits.iterate`. The source may be async."""
        if isinstance(items, AsyncIterable):
            async for item in items:
                yield item
        else:
            for item in items:
                yield item

    @staticmethod
    async def ignore_cancellation[T](
        function: Callable[[], Coroutine[Any, Any, T]], is_ignored: Callable[[], bool]
    ) -> T:
        """Run a function in an asyncio task of its own, and hold back cancellations while `is_ignored()` is true.

        A cancellation of the caller is passed on to the function once `is_ignored()` is false. If the function returns
        before that, the caller gets the cancellation when it next has to wait.
        """
        task, pending = asyncio.create_task(function()), None
        while not task.done():
            # `pending` has the arguments of a cancellation that is being held back. Poll `is_ignored` meanwhile: a
            # `TaskGroup` cancels its tasks only once, so no second cancellation would arrive for a later timeout.
            try:
                await asyncio.wait([task], timeout=None if pending is None else _CANCEL_RECHECK_S)
            except asyncio.CancelledError as error:
                pending = error.args
            if pending is not None and not is_ignored():
                task.cancel(*pending)
                pending = None
        result = task.result()
        if pending is not None and (caller := asyncio.current_task()) is not None:
            caller.uncancel()  # A `TaskGroup` and a timeout count the requests, and this is the same one.
            caller.cancel(*pending)
        return result

    @staticmethod
    def timeout(seconds: float) -> asyncio.Timeout:
        """Raise `TimeoutError` if a block takes longer than this."""
        return asyncio.timeout(seconds)

    @staticmethod
    async def for_call[T](function: Callable[[], T]) -> T:
        """See `SyncWaits.for_call`."""
        return await run_in_thread(function)

    @staticmethod
    async def for_database[T](function: Callable[[], T]) -> T:
        """Like `for_call`, for a function that may connect to a database. Thousands of callers take turns."""
        async with _database_slots.setdefault(asyncio.get_running_loop(), asyncio.Semaphore(MAX_DATABASE_CALLS)):
            return await run_in_thread(function)

    @staticmethod
    async def for_lease(future: "Future[None]") -> None:
        """See `SyncWaits.for_lease`."""
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.wrap_future(future), LEASE_WAIT_MS / 1000)

    @staticmethod
    async def for_registrations(registrar: QueueRegistrar) -> None:
        """See `SyncWaits.for_registrations`."""
        if registrar.is_busy:
            await run_in_thread(registrar.wait)
