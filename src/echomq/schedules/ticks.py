"""The instants of a cron text in a time zone, also where the zone's clock jumps.

Between two jumps wall time and instants go side by side, so the ticks of such a stretch are its wall times, shifted.
At a jump forwards some wall times are never shown: with `makes_up` they have one tick together, the instant of the
jump. At a jump backwards some are shown twice: with `runs_again` the second showing has ticks as well.
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice, takewhile
from typing import Final
from zoneinfo import ZoneInfo

from echomq.schedules.cron_text import wall_times_after, wall_times_before
from echomq.schedules.zones import is_in_fold, next_offset_change, offset_at

__all__ = ["CronRule"]

_JUMP_S: Final = 24 * 3600
"""The longest jump of a clock: Samoa left out a whole day, Kwajalein too."""


@dataclass(frozen=True, slots=True)
class CronRule:
    """A cron text in normal form, a zone, and the two answers to jumps. Instants are seconds since 1970."""

    expression: str
    zone: ZoneInfo
    fire_after_gap: bool
    fire_in_fold: bool

    def after(self, after_s: int) -> Iterator[int]:
        """Go through the ticks that are later than an instant, in order, without an end but the calendar's."""
        low, offset = after_s, offset_at(self.zone, after_s)
        walls = wall_times_after(self.expression, low + offset)
        while (wall := next(walls, None)) is not None:
            tick = wall - offset
            jump = next_offset_change(self.zone, low, tick)
            if jump is None:
                low = tick
                if self.fire_in_fold or not is_in_fold(self.zone, tick):
                    yield tick
                continue
            # The clock is set before the tick is reached: what it would have shown until then is looked at, and the
            # stretch behind the jump begins with what it shows there.
            low, before, offset = jump, offset, offset_at(self.zone, jump)
            is_left_out = jump + before <= wall < jump + offset
            if is_left_out and self.fire_after_gap:
                yield jump
                walls = wall_times_after(self.expression, jump + offset)
            else:
                walls = wall_times_after(self.expression, jump + offset - 1)

    def last(self, after_s: int, until_s: int, most: int) -> list[int]:
        """Return the last ticks that are later than one instant and up to another, at most so many, in order.

        However far the two are apart: a few days and `most` ticks are looked at.
        """
        start_s = max(after_s, self._behind(until_s, most))
        return list(deque(takewhile(lambda tick: tick <= until_s, self.after(start_s)), maxlen=most))

    def _behind(self, until_s: int, count: int) -> int:
        """Return an instant that has at least so many ticks between it and a later one: that many wall times back.

        If the clock has jumped since then, or the day before, some of them can have cost a tick. What a jump leaves out
        lies within a day, of which a text with less than a tick a day has one or two.
        """
        offset = offset_at(self.zone, until_s)
        walls = list(islice(wall_times_before(self.expression, until_s + offset + 1), count + 2))
        earliest_s = walls[-1] - offset if walls else until_s
        if next_offset_change(self.zone, earliest_s - 2 * _JUMP_S, until_s) is None:
            return earliest_s - 1
        return earliest_s - 3 * _JUMP_S
