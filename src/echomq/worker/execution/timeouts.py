"""Says when a run has taken longer than it may, at next to no cost for the many that do not.

Runs of one time limit end in the order in which they began, so one timer for each limit is enough: that of the oldest.
It is left to elapse when nothing is watched any more, since the next run would need it again; but only so many are,
since a limit may be each message's own.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from echomq.worker.job import ActiveJob

__all__ = ["TimeoutTracker"]

_MAX_IDLE_TIMERS: Final = 16
"""While more limits than these have a timer, one that nothing is watched by goes at once."""


class TimeoutTracker:
    """Calls `on_late` in the loop for each attempt that was not dropped within its time."""

    __slots__ = ("_by_limit", "_loop", "_on_late", "_timers")

    def __init__(self, on_late: Callable[[ActiveJob, int], None]) -> None:
        self._on_late = on_late
        self._loop = asyncio.get_running_loop()
        self._by_limit: dict[int, dict[ActiveJob, float]] = {}
        self._timers: dict[int, asyncio.TimerHandle] = {}

    def add(self, hold: ActiveJob, limit_ms: int, *, spent_s: float = 0.0) -> None:
        """Watch an attempt that may take so long, and has taken `spent_s` of it."""
        until_s = self._loop.time() + limit_ms / 1000 - spent_s
        watched = self._by_limit.get(limit_ms)
        if watched is None:
            watched = self._by_limit[limit_ms] = {}
            self._timers[limit_ms] = self._loop.call_at(until_s, self._look, limit_ms)
        watched[hold] = until_s

    def discard(self, hold: ActiveJob, limit_ms: int) -> None:
        """Watch it no longer: it has ended. May be repeated."""
        watched = self._by_limit.get(limit_ms)
        if watched is None:
            return
        watched.pop(hold, None)
        if not watched and len(self._by_limit) > _MAX_IDLE_TIMERS:
            del self._by_limit[limit_ms]
            self._timers.pop(limit_ms).cancel()

    def close(self) -> None:
        """Watch nothing any more."""
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        self._by_limit.clear()

    def _look(self, limit_ms: int) -> None:
        del self._timers[limit_ms]
        watched, now_s = self._by_limit[limit_ms], self._loop.time()
        late = []
        for hold, until_s in watched.items():
            if until_s > now_s:
                self._timers[limit_ms] = self._loop.call_at(until_s, self._look, limit_ms)
                break
            late.append(hold)
        for hold in late:
            del watched[hold]
            self._loop.call_soon(self._on_late, hold, limit_ms)  # one that raises keeps nothing from the others
        if not watched:
            del self._by_limit[limit_ms]
