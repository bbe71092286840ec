"""Counts the blocks that use an application (`with app:`), whose last one closes it as it ends.

A web request, a thread or a task enters for itself, and ends nobody else's. Who enters while the last one closes waits
until that is done, and opens it again.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from echomq._utils.aio import run_in_thread
from echomq._utils.locks import ForkSafeLock

__all__ = ["ScopeCounter", "keep_sessions_open"]

_PATIENCE_S: Final = 10.0
"""So long a block waits for a closing, which never ends where the thread has interrupted it, or a fork cut it off."""

_kept = False


def keep_sessions_open() -> None:
    """Have no block of this process be a last one: for a process whose next task may need what this one has left."""
    global _kept  # noqa: PLW0603 - of a process there is one
    _kept = True


class ScopeCounter:
    """The blocks of one application, from whatever threads and loops."""

    def __init__(self) -> None:
        self._lock = ForkSafeLock()
        self._count = 0
        self._closing: threading.Event | None = None

    def enter(self) -> None:
        """Count a block that begins."""
        closing = self._entered()
        if closing is not None:
            closing.wait(_PATIENCE_S)

    async def enter_aio(self) -> None:
        """As `enter`, without holding the loop up. Who is cancelled in it is not counted, and has nothing to close."""
        closing = self._entered()
        if closing is not None:
            try:
                await run_in_thread(lambda: closing.wait(_PATIENCE_S))
            except BaseException:
                self._left()
                raise

    @contextmanager
    def held(self) -> Iterator[None]:
        """Have no other block be the last one, and close nothing as this one ends."""
        self._entered()
        try:
            yield
        finally:
            self._left()

    @contextmanager
    def leaving(self) -> Iterator[bool]:
        """Count a block that ends, and give whether it is to close the application, in this block."""
        closing = self._left(threading.Event())
        try:
            yield closing is not None
        finally:
            if closing is not None:
                closing.set()
                with self._lock:
                    if self._closing is closing:
                        self._closing = None

    def forget(self) -> None:
        """Count anew: it was closed for all."""
        with self._lock:
            self._count = 0

    def _entered(self) -> threading.Event | None:
        with self._lock:
            self._count += 1
            return self._closing

    def _left(self, closing: threading.Event | None = None) -> threading.Event | None:
        with self._lock:
            self._count = max(0, self._count - 1)
            if self._count or _kept or closing is None:
                return None
            self._closing = closing
            return closing
