"""Which of many equal failures in a row deserve a log line: a fault that lasts must be seen, and must not bury the log.

Counted, not timed, so that it needs no clock: loops that fail wait longer each time, which bounds how often they ask.

How many ticks of schedules got no job since nobody fired them, said once in a while.

A schedule whose period is shorter than a worker can fire loses some at each step, for ever.
"""

from typing import Final

__all__ = ["LogThrottle", "LostTicks"]


_EVERY: Final = 64


class LogThrottle:
    """Counts failures in a row. `is_loud` is True for the first of a kind, the 2nd, 4th, 8th … and each 64th.

    Lines left out are for DEBUG. `over` ends the row.
    """

    __slots__ = ("_kind", "_times")

    def __init__(self) -> None:
        self._kind = ""
        self._times = 0

    def should_log(self, kind: str) -> bool:
        """Count one more failure, and say whether to log it at its level. Another kind begins a row of its own."""
        if kind != self._kind:
            self._kind, self._times = kind, 0
        self._times += 1
        return self._times & (self._times - 1) == 0 or self._times % _EVERY == 0

    def reset(self) -> int:
        """End the row and return how many failures of the last kind it had."""
        times, self._kind, self._times = self._times, "", 0
        return times


_QUIET_MS: Final = 60_000


class LostTicks:
    """Counts those of one queue. Each schedule is spoken of at once, and then once a minute at most."""

    __slots__ = ("_by_schedule",)

    def __init__(self) -> None:
        self._by_schedule: dict[str, tuple[int, int]] = {}  # when it was spoken of last, and how many were lost since

    def to_tell(self, schedule: str, lost: int, now_ms: int) -> int:
        """Take note of lost ticks. Return how many are to be told now, all that were not told yet, or 0."""
        told_at_ms, before = self._by_schedule.get(schedule, (now_ms - _QUIET_MS, 0))
        if 0 <= now_ms - told_at_ms < _QUIET_MS:
            self._by_schedule[schedule] = told_at_ms, before + lost
            return 0
        self._by_schedule[schedule] = now_ms, 0
        return before + lost
