"""Lets one coroutine be the code of both kinds of task. In a `def` task, each `await` blocks the thread instead."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine
from functools import wraps
from typing import Any, cast

from echomq import Context
from tests.simulator.plan import POLL
from tests.simulator.world.kernel import current_thread


def is_in_thread() -> bool:
    return asyncio._get_running_loop() is None


def run_blocking[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that only awaits `sleep` and the methods of a `blocking_context`."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast("T", stop.value)
    raise AssertionError("a def task has awaited something that needs an event loop")


async def sleep(seconds: float, *, blocks: bool = False, until: Callable[[], object] = bool) -> None:
    """Wait as a task does. A thread wakes every `POLL` seconds to test `until`, unless it `blocks` in one call."""
    if not is_in_thread():
        await asyncio.sleep(seconds)
        return
    thread = current_thread()
    end = thread.kernel.now + seconds
    while (remaining := end - thread.kernel.now) > 0 and (blocks or not until()):
        thread.block(remaining if blocks else min(remaining, POLL))


def blocking_context(ctx: Context) -> Context:
    """Return a context whose async methods call their sync counterparts, and accept async functions."""
    return cast("Context", _BlockingContext(ctx))


class _BlockingContext:
    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx

    def options(self, **options: Any) -> Context:
        return blocking_context(self._ctx.options(**{name: _to_sync(value) for name, value in options.items()}))

    async def aiterate(self, *args: Any, **kwargs: Any) -> AsyncIterator[object]:
        for item in self._ctx.iterate(*args, **kwargs):
            yield item

    def __getattr__(self, name: str) -> object:
        if not inspect.iscoroutinefunction(getattr(Context, name)):
            return getattr(self._ctx, name)

        async def call(*args: object, **kwargs: object) -> object:
            return getattr(self._ctx, name.removeprefix("a"))(*map(_to_sync, args), **kwargs)

        return call


def _to_sync(value: Any) -> Any:
    if not inspect.iscoroutinefunction(value):
        return value
    return wraps(value)(lambda *args, **kwargs: run_blocking(value(*args, **kwargs)))
