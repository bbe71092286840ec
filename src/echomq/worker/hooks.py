"""Runs a task inside the hooks of an application's middleware. Costs nothing where there is none."""

import inspect
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Any

from echomq.tasks import Context
from echomq.tasks.middleware import Middleware
from echomq.worker.failure import user_traceback
from echomq.worker.log import LOG

__all__ = ["MiddlewareChain"]


class MiddlewareChain:
    """The hooks that were overridden, in the order in which they run. True when there is any."""

    __slots__ = ("_afters", "_arounds", "_befores")

    def __init__(self, middleware: Sequence[Middleware]) -> None:
        self._arounds = [each.around for each in middleware if type(each).around is not Middleware.around]
        self._befores = [each.before for each in middleware if type(each).before is not Middleware.before]
        self._afters = [each.after for each in reversed(middleware) if type(each).after is not Middleware.after]

    def __bool__(self) -> bool:
        return bool(self._arounds or self._befores or self._afters)

    async def run(self, context: Context, call: Callable[[], Awaitable[object]]) -> object:
        """Return what `call` returns, or None where a context manager has swallowed what it raised.

        Raises what `call`, `around` and `before` raise.
        """
        value: object = None
        async with AsyncExitStack() as stack:
            for around in self._arounds:
                manager = around(context)
                if isinstance(manager, AbstractAsyncContextManager):
                    await stack.enter_async_context(manager)
                else:
                    stack.enter_context(manager)
            value = await self._between(context, call)
        return value  # noqa: RET504 - None where what was raised has been swallowed

    async def _between(self, context: Context, call: Callable[[], Awaitable[object]]) -> object:
        value: object = None
        error: BaseException | None = None
        try:
            for before in self._befores:
                await _awaited(before(context))
            value = await call()
        except BaseException as raised:
            error = raised
            raise
        finally:
            for after in self._afters:
                await _unharmed(context, after, value, error)
        return value


async def _unharmed(context: Context, after: Callable[..., Any], value: object, error: BaseException | None) -> None:
    try:
        await _awaited(after(context, value, error))
    except KeyboardInterrupt:
        raise
    except BaseException as failure:  # that the run is told to end too: its work is done, and must not be done again
        LOG.error(
            "queue %s: a hook after a run of %s failed, which changes nothing",
            context.queue,
            context.task,
            exc_info=(type(failure), failure, user_traceback(failure.__traceback__)),
        )


async def _awaited(answer: Awaitable[None] | None) -> None:
    if inspect.isawaitable(answer):
        await answer
