"""Raises a job's timeout in the thread that runs it, but only while that thread is in the application's code.

The interpreter can deliver such an exception between any two instructions, which would leave a connection in the middle
of a reply, or a step without its record. Every boundary is therefore marked:

- An `interruptible` function belongs to the application: a task, or the function of a step.
- A `shielded` function is echomq code that a task calls. A timeout during the call is raised when it returns.
- A shielded function that can wait for long calls `limit_wait`, which raises the timeout at that safe point.

Outside an `Interrupt` block, none of these has any effect.
"""

import functools
import logging
import sys
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from typing import Any, Final, Self, TypeVar, cast

from echomq._utils.clock import SYSTEM_CLOCK

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")

_OVERDUE_WAIT_S: Final = 0.01
"""How long `limit_wait` allows between the deadline and the request, which comes from another thread or process."""

_BY_THREAD: Final[dict[int, "Interrupt"]] = {}


class Interrupt:
    """A context manager, within which one exception can be raised in the thread that has entered it.

    Args:
        deadline: When `request` is expected, on the monotonic clock.
    """

    __slots__ = ("_due", "_error", "_is_allowed", "_lock", "_thread_id", "deadline", "has_raised")

    def __init__(self, deadline: float) -> None:
        self.deadline = deadline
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
        if self.has_raised:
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
            if self._thread_id == threading.get_ident():
                raise error
            # The interpreter only takes a class, which it calls in the thread. Under a debugger it does so twice.
            set_async_exception(self._thread_id, type("Interrupted", (BaseException,), {"__new__": lambda *_: error}))

    def repeat(self, error: BaseException | None) -> bool:
        """Request the timeout again after Python has ignored it, as in `__del__`. Return False for any other error."""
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
            raise error

    def _set_allowed(self, *, is_allowed: bool) -> None:
        __tracebackhide__ = True
        with self._lock:
            self._is_allowed = is_allowed
        # An exception that is on its way arrives at the start of the next function, and so cannot pass this point.
        (self.raise_if_due if is_allowed else _do_nothing)()


class _UnraisableHook:
    """Recovers a timeout that has landed in a `__del__` method or a weak reference's callback, which cannot raise."""

    def __init__(self, previous: "Callable[[sys.UnraisableHookArgs], object]") -> None:
        self._previous = previous

    def __call__(self, unraisable: "sys.UnraisableHookArgs") -> None:
        interrupt = _BY_THREAD.get(threading.get_ident())
        if interrupt is None or not interrupt.repeat(unraisable.exc_value):
            self._previous(unraisable)


def interruptible(function: F) -> F:
    """Wrap a function of the application, so that its job's timeout can be raised anywhere in it."""

    def wrapper(*args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        if (interrupt := _BY_THREAD.get(threading.get_ident())) is None:
            return function(*args, **kwargs)
        return interrupt.call(True, function, *args, **kwargs)  # noqa: FBT003 - positional-only

    return cast("F", wrapper)


def shield(function: F) -> F:
    """Wrap a function so that the current thread's timeout cannot interrupt it. Without a timeout, return it as is."""
    if (interrupt := _BY_THREAD.get(threading.get_ident())) is None:
        return function
    return cast("F", functools.partial(interrupt.call, False, function))  # noqa: FBT003 - positional-only


def shielded(function: F) -> F:
    """Mark a function that an application can call, and that must not be cut short by its job's timeout."""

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
    """Shorten a wait so that it ends at the job's deadline, or raise the timeout if it is due. Call this in a loop."""
    if (interrupt := _BY_THREAD.get(threading.get_ident())) is None or interrupt.has_raised:
        return seconds
    interrupt.raise_if_due()
    return min(seconds, max(interrupt.deadline - SYSTEM_CLOCK.monotonic(), _OVERDUE_WAIT_S))


def set_async_exception(thread_id: int, exception_type: type[BaseException]) -> None:
    """Make the interpreter raise an exception in a thread, as soon as that executes Python code."""
    import ctypes  # noqa: PLC0415 - only needed once a job has timed out

    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread_id), ctypes.py_object(exception_type))


def _iterate_shielded(items: Iterator[T]) -> Generator[T, None, None]:
    end = cast("T", object())
    try:
        while (item := shield(next)(items, end)) is not end:
            yield item
    finally:
        if isinstance(items, Generator):
            shield(items.close)()


def _do_nothing() -> None: ...


def _release_logging_locks() -> None:
    """Before Python 3.13, an exception can leave a lock of `logging` held, which would block every other thread."""
    internals: Any = logging
    handlers = [reference() for reference in list(internals._handlerList)]  # noqa: SLF001 - there is no public list
    for lock in (internals._lock, *(handler and handler.lock for handler in handlers)):  # noqa: SLF001
        with suppress(RuntimeError):  # This thread does not hold it.
            while isinstance(lock, type(threading.RLock())):
                lock.release()
