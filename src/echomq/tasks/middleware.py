"""What an application does around every run of its tasks: tracing, logging, checks."""

import inspect
from collections.abc import Awaitable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any

from echomq.errors import InvalidOptionError
from echomq.tasks.context import Context

__all__ = ["Middleware", "check_middleware"]


class Middleware:
    """Hooks around each run of a task. Override those that you need, as plain functions or as coroutine functions.

        class Timing(Middleware):
            @contextmanager
            def around(self, ctx):
                began = time.perf_counter()

    Yield:
                TIMES[ctx.task].observe(time.perf_counter() - began)

    All run in the worker's event loop, whatever the task is, so a plain one must not block. What `around` and `before`
    raise, or a decision such as ``ctx.snooze(60)``, counts as the task's own. Hooks of what was added first are
    outermost.
    """

    def around(self, ctx: Context) -> AbstractContextManager[Any] | AbstractAsyncContextManager[Any]:
        """Return a context manager, plain or asynchronous, that is entered before the run and left after it."""
        raise NotImplementedError

    def before(self, ctx: Context) -> Awaitable[None] | None:
        """Do something before the function is called. What it raises ends the run."""
        raise NotImplementedError

    def after(self, ctx: Context, value: object, error: BaseException | None) -> Awaitable[None] | None:
        """Do something after a run: it returned `value`, or raised `error`. What this raises is logged, no more."""
        raise NotImplementedError


def check_middleware(middleware: object) -> Middleware:
    """Return middleware whose hooks can be called. Raises `InvalidOptionError`."""
    if not isinstance(middleware, Middleware):
        raise InvalidOptionError("middleware", middleware, "an object of a class derived from `Middleware`")
    _check_hook(middleware, "around", "ctx")
    _check_hook(middleware, "before", "ctx")
    _check_hook(middleware, "after", "ctx", "value", "error")
    return middleware


def _check_hook(middleware: Middleware, name: str, *takes: str) -> None:
    own = getattr(type(middleware), name)
    if own is getattr(Middleware, name):
        return
    hook = getattr(middleware, name)
    shown = f"{type(middleware).__name__}.{name}"
    if inspect.isgeneratorfunction(hook) or inspect.isasyncgenfunction(hook):
        under = "one that yields under `@contextmanager` or `@asynccontextmanager`"
        raise InvalidOptionError(shown, "a generator function", under if name == "around" else "no `yield`")
    if name == "around" and inspect.iscoroutinefunction(hook):
        raise InvalidOptionError(shown, "a coroutine function", "a function that returns a context manager")
    try:
        inspect.signature(hook).bind(*takes)
    except TypeError:
        raise InvalidOptionError(
            shown, str(inspect.signature(hook)), f"a method that takes {', '.join(takes)}"
        ) from None
    except ValueError:  # it tells no signature
        pass
