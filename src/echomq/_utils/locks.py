"""A lock between threads that refuses the thread which holds it, instead of letting it wait for itself.

A signal handler, and a `__del__` that the garbage collector runs, interrupt a call between any two of its steps. A call
that they make cannot wait until the other has gone on.

What they raise (Ctrl-C, the time limit of a request) ends the interrupted call at that place, and the lock must not
stay taken. Handlers run as a Python function begins and as a call of C code has returned, so a lock is released by C
code alone, and a ``try`` stands around the call that takes it.

A lock that a forked child does not inherit locked.

At a fork another thread of the parent may hold a lock; in the child nobody will ever release it. This one is made for
each process on its first use, by `dict.setdefault`, which is one step.
"""

import os
import threading
from collections.abc import Callable
from typing import Any

from echomq.errors import ReentrantCallError

__all__ = ["ForkSafeLock", "NonReentrantLock"]


class NonReentrantLock:
    """For ``with``, which raises `ReentrantCallError`. Who takes it by `acquire` asks `is_mine` first, and minds the above."""

    __slots__ = ("__exit__", "acquire", "is_owned", "release")

    def __init__(self) -> None:
        # Only the C code of this lock knows its holder at every instant; `threading.Condition` asks it the same way.
        lock: Any = threading.RLock()
        self.acquire: Callable[..., bool] = lock.acquire
        self.release: Callable[[], None] = lock.release
        self.is_owned: Callable[[], bool] = lock._is_owned  # noqa: SLF001 - see above
        self.__exit__: Callable[..., None] = lock.__exit__

    def __enter__(self) -> None:
        if self.is_owned():
            raise ReentrantCallError
        try:
            self.acquire()
        except BaseException:  # a signal handler has raised, maybe just after it was taken
            try:  # noqa: SIM105 - `suppress` is a call more, which may be interrupted too
                self.release()
            except RuntimeError:  # it was not
                pass
            raise


class ForkSafeLock:
    """A lock between the threads of one process, for ``with``, which raises as an `NonReentrantLock` does.

    ``with`` is handed the methods of that lock: one more function around them could be interrupted before it releases.
    """

    __slots__ = ("_by_process",)

    def __init__(self) -> None:
        self._by_process: dict[int, NonReentrantLock] = {}

    @property
    def __enter__(self) -> Callable[[], None]:
        return self._own.__enter__

    @property
    def __exit__(self) -> Callable[..., None]:  # noqa: PLE0302, PYI036 - it returns the method
        return self._own.__exit__

    @property
    def _own(self) -> NonReentrantLock:
        return self._by_process.setdefault(os.getpid(), NonReentrantLock())
