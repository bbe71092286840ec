"""Thread locks that are safe to use with signal handlers and forks.

A signal handler or `__del__` method can run while its thread holds a lock. This causes two problems:

- If the handler takes the same lock, the thread deadlocks. These locks raise `UsageError` instead.
- If the handler raises, the lock could stay held. Python runs handlers on entry to a Python function, so `__exit__`
  must be a C function. Python also runs them after a C call returns, so `acquire` must be called inside a `try`.
"""

import os
import threading
from collections.abc import Callable
from typing import Any

from echomq._utils.errors import reentrant_call_error


class NonReentrantLock:
    """A lock that raises on re-entry. Code that calls `acquire` directly must follow the pattern in `__enter__`."""

    __slots__ = ("__exit__", "acquire", "is_owned", "release")

    def __init__(self) -> None:
        # RLock records its owner atomically, in C.
        lock: Any = threading.RLock()
        self.acquire: Callable[..., bool] = lock.acquire
        self.release: Callable[[], None] = lock.release
        self.is_owned: Callable[[], bool] = lock._is_owned  # noqa: SLF001 - also used by threading.Condition
        self.__exit__: Callable[..., None] = lock.__exit__

    def __enter__(self) -> None:
        if self.is_owned():
            raise reentrant_call_error()
        try:
            self.acquire()
        except BaseException:  # A signal handler raised, possibly after the lock was acquired.
            try:  # noqa: SIM105 - suppress() could be interrupted too
                self.release()
            except RuntimeError:  # Not acquired.
                pass
            raise

    def call(self, function: Callable[[], object], *, timeout_s: float) -> bool:
        """Call `function` while holding the lock. Return False if the lock was not free within `timeout_s`."""
        if self.is_owned():
            raise reentrant_call_error()
        try:
            if not self.acquire(timeout=timeout_s):
                return False
            function()
            return True
        finally:
            try:  # noqa: SIM105 - suppress() could be interrupted
                self.release()
            except RuntimeError:  # Not acquired.
                pass


class ForkSafeLock:
    """A `NonReentrantLock` per process, so that a forked child never inherits a held lock.

    `__enter__` and `__exit__` are properties because a wrapper method could be interrupted before it releases the lock.
    """

    __slots__ = ("_by_pid",)

    def __init__(self) -> None:
        self._by_pid: dict[int, NonReentrantLock] = {}

    @property
    def __enter__(self) -> Callable[[], None]:
        return self._lock.__enter__

    @property
    def __exit__(self) -> Callable[..., None]:  # noqa: PLE0302, PYI036 - it returns the method
        return self._lock.__exit__

    @property
    def _lock(self) -> NonReentrantLock:
        pid = os.getpid()
        return self._by_pid.get(pid) or self._by_pid.setdefault(pid, NonReentrantLock())
