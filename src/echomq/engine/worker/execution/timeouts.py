"""Tracks job timeouts without creating a timer for every job.

Jobs with the same timeout expire in the order in which they started, so each distinct timeout needs only one timer,
set for its oldest job.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from echomq.engine.worker.job import ActiveJob

_MAX_IDLE_TIMERS: Final = 16
"""A timer without jobs is kept for the next job, up to this many timers. Every job could have a different timeout."""


class TimeoutTracker:
    """Calls `on_timeout(job, timeout_ms)` for each job that is not discarded in time."""

    __slots__ = ("_deadlines", "_loop", "_on_timeout", "_timers")

    def __init__(self, on_timeout: Callable[[ActiveJob, int], None]) -> None:
        self._on_timeout = on_timeout
        self._loop = asyncio.get_running_loop()
        # Both are keyed by the timeout in milliseconds.
        self._deadlines: dict[int, dict[ActiveJob, float]] = {}
        self._timers: dict[int, asyncio.TimerHandle] = {}

    def add(self, job: ActiveJob, timeout_ms: int) -> None:
        """Start a job's timeout, unless it is pending already."""
        deadline = self._loop.time() + timeout_ms / 1000
        deadlines = self._deadlines.get(timeout_ms)
        if deadlines is None:
            deadlines = self._deadlines[timeout_ms] = {}
            self._timers[timeout_ms] = self._loop.call_at(deadline, self._expire, timeout_ms)
        deadlines.setdefault(job, deadline)

    def discard(self, job: ActiveJob, timeout_ms: int) -> bool:
        """Stop tracking a job, and return whether its timeout was still pending. Idempotent."""
        deadlines = self._deadlines.get(timeout_ms)
        if deadlines is None:
            return False
        was_pending = deadlines.pop(job, None) is not None
        if not deadlines and len(self._deadlines) > _MAX_IDLE_TIMERS:
            del self._deadlines[timeout_ms]
            self._timers.pop(timeout_ms).cancel()
        return was_pending

    def close(self) -> None:
        """Cancel all timers."""
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        self._deadlines.clear()

    def _expire(self, timeout_ms: int) -> None:
        del self._timers[timeout_ms]
        deadlines, now = self._deadlines[timeout_ms], self._loop.time()
        expired = []
        for job, deadline in deadlines.items():
            if deadline > now:
                self._timers[timeout_ms] = self._loop.call_at(deadline, self._expire, timeout_ms)
                break
            expired.append(job)
        for job in expired:
            del deadlines[job]
            # Separate callbacks, so that an exception in one does not skip the others.
            self._loop.call_soon(self._on_timeout, job, timeout_ms)
        if not deadlines:
            del self._deadlines[timeout_ms]
