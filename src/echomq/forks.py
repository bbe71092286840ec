"""A lock that a forked child does not inherit locked.

At a fork another thread of the parent may hold a lock; in the child nobody will ever release it. This one is made for
each process on its first use, by `dict.setdefault`, which is one step.
"""

import os
from collections.abc import Callable

from echomq.own_lock import NonReentrantLock

__all__ = ["ForkSafeLock"]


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
