"""The two kinds of timing: a fixed period, and a cron text in a time zone.

Both are plain values that check themselves, compare as what they mean, and say which instants they name. Instants and
periods are Unix ms.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from enum import StrEnum
from typing import Final, Self, TypeAlias

from echomq._utils.validation import check_number
from echomq.errors import InvalidOptionError
from echomq.protocol.timing.cron import CronRule, has_fixed_times, load_timezone, normalize_expression

__all__ = ["MAX_PERIOD_MS", "MAX_PHASE_MS", "Cron", "DstFoldPolicy", "DstGapPolicy", "Every", "Trigger"]

MAX_PERIOD_MS: Final = 10**12
"""The longest period, in ms: some 31 years."""

MAX_PHASE_MS: Final = 10**14 - 1
"""The latest instant that a phase can be, in ms: in the year 5138."""

_MS: Final = timedelta(milliseconds=1)


class DstGapPolicy(StrEnum):
    """What becomes of a tick whose hour the zone's clock leaves out, as in spring."""

    CRON = "cron"
    """As Debian's cron: `AFTER` for a text that names times of day, `SKIP` for one that runs every so often."""
    AFTER = "after"
    """All ticks that are left out have one together, right after the jump."""
    SKIP = "skip"
    """It has none: the clock never shows that time."""


class DstFoldPolicy(StrEnum):
    """What becomes of a tick whose hour the zone's clock shows twice, as in autumn."""

    CRON = "cron"
    """As Debian's cron: `FIRST` for a text that names times of day, `BOTH` for one that runs every so often."""
    FIRST = "first"
    """It comes when the time is shown first, once."""
    BOTH = "both"
    """It comes each time."""


@dataclass(frozen=True, slots=True)
class Every:
    """A tick each `period_ms`, 1 to `MAX_PERIOD_MS`, whole periods from `phase_ms`: 0 stands for the full hours of UTC.

    Without a phase the schedule has that of its first registration: the first tick comes a period after it. Raises
    `InvalidOptionError`.
    """

    period_ms: int
    phase_ms: int | None = None

    def __post_init__(self) -> None:
        check_number("period_ms", self.period_ms, minimum=1, maximum=MAX_PERIOD_MS)
        if self.phase_ms is not None:
            check_number("phase_ms", self.phase_ms, minimum=0, maximum=MAX_PHASE_MS)

    @classmethod
    def from_timedelta(cls, period: timedelta, *, phase_ms: int | None = None) -> Self:
        """Return a timing of a period of whole ms. Raises `InvalidOptionError`."""
        if not isinstance(period, timedelta) or period % _MS:
            raise InvalidOptionError("period", period, "a timedelta of whole milliseconds")
        return cls(period // _MS, phase_ms)

    def runs_after(self, after_ms: int) -> Iterator[int]:
        """Go through the ticks later than an instant. Raises `InvalidOptionError` without a phase: nobody knows them."""
        if self.phase_ms is None:
            raise InvalidOptionError("phase_ms", None, "a whole number of ms, before anything is counted from it")
        tick_ms = after_ms - (after_ms - self.phase_ms) % self.period_ms + self.period_ms
        while True:
            yield tick_ms
            tick_ms += self.period_ms


@dataclass(frozen=True, slots=True)
class Cron:
    """A tick at each time that a cron text names on the clock of a zone.

    `text` has five fields (minute, hour, day of month, month, day of week) in the language of Debian's cron, with names
    (MON, JAN), `L` for the last day of a month, `LW` for its last weekday, `1L` for its last Monday and `1#2` for its
    second; or is @hourly, @daily, @weekly, @monthly or @yearly. A day has to fit day of month and day of week if one of
    them begins with `*`, else one of the two. It is kept in one normal form. Raises `InvalidOptionError` for a text that is
    none or never comes true, and for a zone that is unknown.
    """

    expression: str
    timezone: str = "UTC"
    dst_gap: DstGapPolicy = DstGapPolicy.CRON
    dst_fold: DstFoldPolicy = DstFoldPolicy.CRON

    def __post_init__(self) -> None:
        object.__setattr__(self, "expression", normalize_expression(self.expression))
        load_timezone(self.timezone)
        for name, kind in (("dst_gap", DstGapPolicy), ("dst_fold", DstFoldPolicy)):
            word = getattr(self, name)
            if word not in list(kind):
                raise InvalidOptionError(name, word, f"one of {', '.join(kind)}")
            object.__setattr__(self, name, kind(word))

    def runs_after(self, after_ms: int) -> Iterator[int]:
        """Go through the ticks later than an instant, in order."""
        for tick_s in self._rule.after(after_ms // 1000):
            yield tick_s * 1000

    def last_runs(self, after_ms: int, until_ms: int, limit: int) -> list[int]:
        """Return the last ticks later than one instant and up to another, at most so many, in order."""
        return [tick_s * 1000 for tick_s in self._rule.last(after_ms // 1000, until_ms // 1000, limit)]

    @property
    def _rule(self) -> CronRule:
        is_fixed = has_fixed_times(self.expression)
        makes_up = self.dst_gap is DstGapPolicy.AFTER or (self.dst_gap is DstGapPolicy.CRON and is_fixed)
        runs_again = self.dst_fold is DstFoldPolicy.BOTH or (self.dst_fold is DstFoldPolicy.CRON and not is_fixed)
        return CronRule(self.expression, load_timezone(self.timezone), makes_up, runs_again)


Trigger: TypeAlias = Every | Cron
"""When a schedule is due."""
