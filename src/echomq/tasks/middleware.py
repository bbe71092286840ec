"""Hooks that run around every task, for tracing, logging and similar concerns."""

import inspect
from collections.abc import Awaitable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any

from echomq._utils.introspection import get_signature
from echomq.errors import InvalidOptionError
from echomq.tasks.context import Context

__all__ = ["Middleware", "check_middleware"]


class Middleware:
    """Base class for hooks that run around each attempt. Override only the hooks you need.

    Hooks can be sync or async. They always run on the worker's event loop, so sync hooks must not block. An exception
    from `around` or `before`, including `Snooze`, `Retry` or `Fail`, is treated as if the task had raised it. The
    middleware added first is outermost.

    Example:
        ```python
        class Timing(Middleware):
            @contextmanager
            def around(self, ctx):
                start = time.perf_counter()
                yield
                DURATIONS[ctx.task].observe(time.perf_counter() - start)
        ```
    """

    def around(self, ctx: Context) -> AbstractContextManager[Any] | AbstractAsyncContextManager[Any]:
        """Return a sync or async context manager that wraps the attempt."""
        raise NotImplementedError

    def before(self, ctx: Context) -> Awaitable[None] | None:
        """Run before the task. If this raises, the task is not called."""
        raise NotImplementedError

    def after(self, ctx: Context, value: object, error: BaseException | None) -> Awaitable[None] | None:
        """Run after the task has returned or raised. Exceptions raised here are only logged.

        Args:
            ctx: The context of the attempt.
            value: The task's return value, if it succeeded.
            error: The exception that was raised, or None.
        """
        raise NotImplementedError


def check_middleware(middleware: object) -> Middleware:
    """Return `middleware` if its hooks have valid signatures, or raise `InvalidOptionError`."""
    if not isinstance(middleware, Middleware):
        raise InvalidOptionError("middleware", middleware, "an instance of a `Middleware` subclass")
    _check_hook(middleware, "around", "ctx")
    _check_hook(middleware, "before", "ctx")
    _check_hook(middleware, "after", "ctx", "value", "error")
    return middleware


def _check_hook(middleware: Middleware, name: str, *parameters: str) -> None:
    if getattr(type(middleware), name) is getattr(Middleware, name):
        return
    hook = getattr(middleware, name)
    label = f"{type(middleware).__name__}.{name}"
    if inspect.isgeneratorfunction(hook) or inspect.isasyncgenfunction(hook):
        expected = (
            "decorated with `@contextmanager` or `@asynccontextmanager`"
            if name == "around"
            else "a method with no `yield`"
        )
        raise InvalidOptionError(label, "a generator function", expected)
    if name == "around" and inspect.iscoroutinefunction(hook):
        raise InvalidOptionError(label, "a coroutine function", "a function that returns a context manager")
    try:
        get_signature(hook).bind(*parameters)
    except TypeError:
        expected = f"a method that takes {', '.join(parameters)}"
        raise InvalidOptionError(label, str(get_signature(hook)), expected) from None
    except ValueError:  # Some built-in callables have no signature.
        pass
