"""Stops a sync job by raising an exception in its thread, but only while that thread is in the application's code.

The interpreter can deliver such an exception between any two instructions, which would leave a connection in the middle
of a reply, or a step without its record. Every boundary is therefore marked:

- An `interruptible` function belongs to the application: a task, or the function of a step.
- A `shielded` function is echomq code that a task calls. An exception that is due meanwhile is raised on its return.
- A shielded function that can wait for long calls `limit_wait`, which raises the exception at that safe point.

Outside an `Interrupt` block, none of these has any effect.
"""

import functools
import logging
import sys
import threading
import traceback
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from typing import Any, Final, Self, TypeVar, cast

from echomq._utils.clock import SYSTEM_CLOCK

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")

_OVERDUE_WAIT_S: Final = 0.01
"""How long `limit_wait` allows between the deadline and the request, which comes from another thread or process."""
_MAX_WAIT_S: Final = 0.25
"""How long a shielded wait can take to notice a request that has no deadline, such as a cancellation."""

_BY_THREAD: Final[dict[int, "Interrupt"]] = {}


def _do_nothing() -> None: ...


class Interrupt:
    """A context manager, within which one exception can be raised in the thread that has entered it.

    Args:
        deadline: When the job times out, on the monotonic clock. Infinite if it has no timeout.
        on_raise: Called just before the exception is raised, possibly in another thread.
    """

    __slots__ = ("_due", "_error", "_is_allowed", "_lock", "_on_raise", "_thread_id", "deadline", "has_raised")

    def __init__(self, deadline: float, on_raise: Callable[[], object] = _do_nothing) -> None:
        self.deadline = deadline
        self._on_raise = on_raise
        self.has_raised = False
        self._due: BaseException | None = None
        self._error: BaseException | None = None
        self._is_allowed = False
        self._thread_id = 0
        self._lock = threading.RLock()  # A signal handler may call `request`.

    def __enter__(self) -> Self:
        self._thread_id = threading.get_ident()
        _BY_THREAD[self._thread_id] = self
        return self

    def __exit__(self, *_exc_info: object) -> None:
        _BY_THREAD.pop(self._thread_id, None)
        self._set_allowed(is_allowed=False)
        error, self._error, self._on_raise = self._error, None, _do_nothing  # Both can refer to the job.
        if self.has_raised and error is not None:
            _clear_frames(error)
            _release_logging_locks()

    def request(self, error: BaseException) -> None:
        """Have `error` raised as soon as the thread is in an interruptible function. Later requests are ignored.

        From another thread, that has to wait for the end of a blocking call. A signal handler ends the call.
        """
        with self._lock:
            if self.has_raised or self._due is not None:
                return
            self._error = error
            if not self._is_allowed:
                self._due = error
                return
            if not isinstance(sys.unraisablehook, _UnraisableHook):
                sys.unraisablehook = _UnraisableHook(sys.unraisablehook)
            self.has_raised = True
            self._on_raise()
            if self._thread_id == threading.get_ident():
                raise error
            # The interpreter only takes a class, which it calls in the thread. Under a debugger it does so twice.
            set_async_exception(self._thread_id, type("Interrupted", (BaseException,), {"__new__": lambda *_: error}))

    def repeat(self, error: BaseException | None) -> bool:
        """Request the exception again after Python has ignored it, as in `__del__`. Return False for any other."""
        if error is None or error is not self._error:
            return False
        with self._lock:  # Sent from this thread, it would land in the hook.
            threading.Timer(_OVERDUE_WAIT_S, self.request, [error]).start()
            self.has_raised = False
        return True

    def call(self, is_interruptible: bool, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:  # noqa: FBT001
        """Call a function with interruptions allowed or not, and then restore the previous setting."""
        __tracebackhide__ = True
        was_allowed = self._is_allowed
        try:
            self._set_allowed(is_allowed=is_interruptible)
            return function(*args, **kwargs)
        finally:  # The exception may cut this short, but then there is no second one to keep out.
            self._set_allowed(is_allowed=was_allowed)

    def raise_if_due(self) -> None:
        """Raise the exception of a request that has come while the thread was shielded."""
        __tracebackhide__ = True
        with self._lock:
            error, self._due = self._due, None
            self.has_raised |= error is not None
        if error is not None:
            self._on_raise()
            raise error

    def _set_allowed(self, *, is_allowed: bool) -> None:
        __tracebackhide__ = True
        with self._lock:
            self._is_allowed = is_allowed
        # An exception that is on its way arrives at the start of the next function, and so cannot pass this point.
        (self.raise_if_due if is_allowed else _do_nothing)()


class _UnraisableHook:
    """Recovers an exception that has landed in `__del__` or in a weak reference's callback, which cannot raise."""

    def __init__(self, previous: "Callable[[sys.UnraisableHookArgs], object]") -> None:
        self._previous = previous

    def __call__(self, unraisable: "sys.UnraisableHookArgs") -> None:
        interrupt = _BY_THREAD.get(threading.get_ident())
        if interrupt is None or not interrupt.repeat(unraisable.exc_value):
            self._previous(unraisable)


def interruptible(function: F) -> F:
    """Wrap a function of the application, so that its job can be interrupted anywhere in it."""

    def wrapper(*args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        if (interrupt := _BY_THREAD.get(threading.get_ident())) is None:
            return function(*args, **kwargs)
        return interrupt.call(True, function, *args, **kwargs)  # noqa: FBT003 - positional-only

    return cast("F", wrapper)


def shield(function: F) -> F:
    """Wrap a function so that it cannot be interrupted. Outside an `Interrupt` block, return it as is."""
    if (interrupt := _BY_THREAD.get(threading.get_ident())) is None:
        return function
    return cast("F", functools.partial(interrupt.call, False, function))  # noqa: FBT003 - positional-only


def shielded(function: F) -> F:
    """Mark a function that an application can call, and that must not be cut short when its job is stopped."""

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        return shield(function)(*args, **kwargs)

    return cast("F", wrapper)


def shielded_iterator(function: F) -> F:
    """Like `shielded`, for a function that returns an iterator. The body of the caller's loop is not shielded."""

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if threading.get_ident() not in _BY_THREAD:
            return function(*args, **kwargs)
        return _iterate_shielded(shield(function)(*args, **kwargs))

    return cast("F", wrapper)


def limit_wait(seconds: float) -> float:
    """Raise the exception if it is due, or else shorten a wait so that it is noticed in time. Call this in a loop."""
    if (interrupt := _BY_THREAD.get(threading.get_ident())) is None or interrupt.has_raised:
        return seconds
    interrupt.raise_if_due()
    return min(seconds, _MAX_WAIT_S, max(interrupt.deadline - SYSTEM_CLOCK.monotonic(), _OVERDUE_WAIT_S))


def set_async_exception(thread_id: int, exception_type: type[BaseException]) -> None:
    """Make the interpreter raise an exception in a thread, as soon as that executes Python code."""
    import ctypes  # noqa: PLC0415 - only needed once a job is interrupted

    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread_id), ctypes.py_object(exception_type))


def _iterate_shielded(items: Iterator[T]) -> Generator[T, None, None]:
    end = cast("T", object())
    try:
        while (item := shield(next)(items, end)) is not end:
            yield item
    finally:
        if isinstance(items, Generator):
            shield(items.close)()


def _clear_frames(error: BaseException) -> None:
    """Drop the local variables that an exception's traceback refers to. Its files and line numbers remain.

    The exception may have landed between a `@contextmanager` generator and its `with` block. That generator then holds
    its lock until it is freed, and the worker may need the same lock to log the error.
    """
    traceback.clear_frames(error.__traceback__)
    for frame, _ in traceback.walk_tb(error.__traceback__):
        frame.f_locals  # noqa: B018 - before Python 3.13, this refreshes the copy that an error tracker has made


def _release_logging_locks() -> None:
    """Before Python 3.13, an exception can leave a lock of `logging` held, which would block every other thread."""
    internals: Any = logging
    handlers = [reference() for reference in list(internals._handlerList)]  # noqa: SLF001 - there is no public list
    for lock in (internals._lock, *(handler and handler.lock for handler in handlers)):  # noqa: SLF001
        with suppress(RuntimeError):  # This thread does not hold it.
            while isinstance(lock, type(threading.RLock())):
                lock.release()
