"""Helpers for asyncio."""

import asyncio
import contextlib
import importlib
import sys
import threading
from asyncio import _get_running_loop  # Returns None instead of raising, which is much faster.
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextvars import Context, copy_context
from importlib.util import find_spec
from types import FrameType
from typing import Any

from echomq.errors import UsageError, ValidationError


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Create the event loop of a worker process, with uvloop if that is installed."""
    loop_module = importlib.import_module("uvloop" if find_spec("uvloop") else "asyncio")
    loop: asyncio.AbstractEventLoop = loop_module.new_event_loop()
    return loop


def check_monkey_patches(*, only_threads: bool = False) -> None:
    """Raise `ValidationError` if gevent or eventlet has applied a patch under which a worker hangs or fails jobs.

    Green threads block each other and the event loop. A socket of gevent fails in every thread but the one that has
    created it. With gevent's `os` or `signal`, the fork server never learns that a fork has exited, and eventlet's
    `select` lacks the `poll` that the fork server needs. Other patches, such as those of `time`, are harmless.

    With `only_threads`, only patched threads are rejected. That is for a worker whose jobs use neither threads nor
    forks, which declares so with `allow_partial_patches`.
    """
    patches: dict[str, bool] = {}
    if (gevent := sys.modules.get("gevent.monkey")) is not None:
        patches["gevent has monkey-patched threads"] = gevent.is_module_patched("threading")
        if not only_threads:
            patches["gevent has monkey-patched sockets"] = gevent.is_object_patched("socket", "socket")  # Not just DNS.
            patches["gevent has monkey-patched `os`"] = gevent.is_module_patched("os")
            patches["gevent has monkey-patched `signal`"] = gevent.is_module_patched("signal")
    if (eventlet := sys.modules.get("eventlet.patcher")) is not None:
        patches["eventlet has monkey-patched threads"] = eventlet.is_monkey_patched("thread")
        if not only_threads:
            patches["eventlet has monkey-patched `select`"] = eventlet.is_monkey_patched("select")
    for reason, is_applied in patches.items():
        if is_applied:
            raise ValidationError(
                f"Cannot run a worker, because {reason} in this process. Apply the patches only in the entry point of"
                " the program that needs them, such as wsgi.py, and not in a module that the worker imports."
                " To run many jobs at once, use `async def` tasks or raise the worker's concurrency."
            )


def running_task() -> asyncio.Task[Any] | None:
    """Return the caller's asyncio task, or None in a plain thread."""
    loop = _get_running_loop()
    return None if loop is None else asyncio.current_task(loop)


def walk_awaits(task: asyncio.Task[Any]) -> Iterator[tuple[Any, FrameType]]:
    """Yield the coroutines that a task is suspended in, outermost first, with their frames."""
    coroutine: Any = task.get_coro()
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield coroutine, frame
        coroutine = coroutine.cr_await


def run_coroutine[T](coroutine: Coroutine[Any, Any, T], name: str) -> T:
    """Implement the sync method `name` by running its async twin on a temporary event loop."""
    if _get_running_loop() is not None:
        coroutine.close()
        raise UsageError(f"Cannot call `{name}` from a running event loop. Use `await a{name}(...)` instead.")
    # Without a loop factory, `Runner` would replace the thread's current event loop.
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        return runner.run(coroutine)


async def run_in_thread[T](function: Callable[[], T], *, defer_cancel: bool = False) -> T:
    """Run a blocking function in a new thread, or inline if no thread can be started.

    `asyncio.to_thread` is avoided because it uses the loop's default executor. The application may have filled that
    executor with jobs that are waiting for the server. A reconnect that needed the same executor would deadlock.

    Cancellation does not stop the function. With `defer_cancel`, the caller only gets `CancelledError` once the
    function has returned.
    """
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()  # Prevents cancellation before the thread has started.
    thread = threading.Thread(
        target=copy_context().run, args=(run_into_future, future, function), name="echomq-blocking-call"
    )
    try:
        thread.start()
    except RuntimeError:
        return function()
    try:
        completion = asyncio.wrap_future(future)
        return await (_wait_deferring_cancel(completion) if defer_cancel else completion)
    finally:
        if future.done():
            thread.join()


def run_into_future[T](future: "Future[T]", function: Callable[[], T]) -> None:
    """Call a function, and complete a future with its result or exception."""
    try:
        future.set_result(function())
    except BaseException as error:
        future.set_exception(error)


async def _wait_deferring_cancel[T](completion: "asyncio.Future[T]") -> T:
    cancel: asyncio.CancelledError | None = None
    while not completion.done():
        try:
            await asyncio.wait([completion])
        except asyncio.CancelledError as error:
            cancel = error
    if cancel is not None:
        raise cancel
    return completion.result()


@contextlib.asynccontextmanager
async def enter_in_thread[T](manager: contextlib.AbstractContextManager[T], name: str) -> AsyncIterator[T]:
    """Enter and exit a blocking context manager, both in the same new thread.

    If the caller is cancelled, the cancellation is delayed until the manager has exited.
    """
    # The thread passes the result of `__enter__` to the caller in `entered`, and then waits for `block_error`, which
    # the caller sets when its block ends. `final_error` is whatever leaves the `with` statement in the thread.
    entered: Future[T] = Future()
    block_error: Future[BaseException | None] = Future()
    final_error: Future[BaseException | None] = Future()

    def run() -> None:
        try:
            with manager as value:
                entered.set_result(value)
                if (error := block_error.result()) is not None:
                    raise error  # noqa: TRY301 - the manager has to see it
        except BaseException as error:
            final_error.set_result(error)
        else:
            final_error.set_result(None)

    threading.Thread(target=copy_context().run, args=(run,), name=name, daemon=True).start()
    exited = asyncio.wrap_future(final_error)
    started: list[asyncio.Future[Any]] = [asyncio.wrap_future(entered), exited]
    try:
        await asyncio.wait(started, return_when=asyncio.FIRST_COMPLETED)
        if entered.done():
            yield entered.result()
    except BaseException as error:
        block_error.set_result(error)
    else:
        block_error.set_result(None)
    if (raised := await _wait_deferring_cancel(exited)) is not None:
        raise raised


def allow_abandoning(task: asyncio.Task[Any]) -> None:
    """Keep asyncio from logging an error if the application closes its loop while this background task is pending."""
    # There is no public API for this. `asyncio.gather` sets the same attribute.
    task._log_destroy_pending = False  # type: ignore[attr-defined]  # noqa: SLF001


def create_lazy_task[T](
    loop: asyncio.AbstractEventLoop, coro: Coroutine[Any, Any, T], name: str | None = None
) -> asyncio.Task[T]:
    """Create a task that does not start before the caller can register it, even with an eager task factory."""
    if loop.get_task_factory() is None:
        return asyncio.Task(coro, loop=loop, name=name)
    return loop.create_task(_run_next_iteration(coro), name=name)


async def _run_next_iteration[T](coro: Coroutine[Any, Any, T]) -> T:
    try:
        await asyncio.sleep(0)
    except BaseException:
        coro.close()  # Avoid the "never awaited" warning.
        raise
    return await coro


async def wait_event(event: asyncio.Event, timeout_s: float | None) -> bool:
    """Wait for `event` to be set and return False on timeout. A timeout of None waits indefinitely."""
    if event.is_set():
        return True
    try:
        async with asyncio.timeout(timeout_s):
            return await event.wait()
    except TimeoutError:
        return False


@contextlib.asynccontextmanager
async def in_background(coroutine: Coroutine[Any, Any, None]) -> AsyncIterator[asyncio.Task[None]]:
    """Run a coroutine for the duration of the block. If it crashes, the exception is raised when the block ends."""
    task = asyncio.create_task(coroutine)
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.wait({task})
        if not task.cancelled():
            task.result()


async def wait_for_any(*awaitables: Awaitable[object], timeout_s: float | None = None) -> None:
    """Wait until one awaitable finishes or the timeout expires, then cancel the rest."""
    tasks = [asyncio.ensure_future(awaitable) for awaitable in awaitables]
    try:
        await asyncio.wait(tasks, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class LoopThread:
    """A daemon thread that runs an event loop until it is stopped. A forked child must create its own."""

    def __init__(self, name: str) -> None:
        self._loop = asyncio.new_event_loop()
        self._stopping = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        try:
            self._thread.start()
        except RuntimeError:
            self._loop.close()
            raise

    def submit[T](self, coroutine: Coroutine[Any, Any, T]) -> "Future[T]":
        """Run a coroutine on the loop, in an empty context.

        With the caller's context, any background task that the coroutine starts would keep the caller's context
        variables alive.
        """
        return Context().run(lambda: asyncio.run_coroutine_threadsafe(coroutine, self._loop))

    def stop(self, timeout_s: float | None = None) -> None:
        """Cancel the remaining tasks and wait for the thread."""
        self._loop.call_soon_threadsafe(self._stopping.set)
        self._thread.join(timeout_s)

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._stopping.wait())
