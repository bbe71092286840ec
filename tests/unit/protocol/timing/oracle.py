"""A brute-force cron evaluator that checks every minute and shares no code with echomq.

Expressions are generated together with the values that each field matches, so no parser is needed.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import hypothesis.strategies as st

__all__ = ["Expression", "Field", "expressions", "fields", "minute_by_minute"]

MINUTE_S = 60


@dataclass(frozen=True)
class Field:
    source: str
    values: frozenset[int]


@dataclass(frozen=True)
class Expression:
    minute: Field
    hour: Field
    day: Field
    month: Field
    weekday: Field

    def __str__(self) -> str:
        return " ".join(f.source for f in (self.minute, self.hour, self.day, self.month, self.weekday))

    @property
    def is_fixed(self) -> bool:
        """Whether the expression names specific times of day, with no wildcard minute or hour."""
        return self.minute.source[0] != "*" and self.hour.source[0] != "*"

    def matches(self, wall: datetime) -> bool:
        """Return whether the expression matches a wall time."""
        by_day = wall.day in self.day.values
        by_weekday = wall.isoweekday() % 7 in self.weekday.values
        stars = self.day.source[0] == "*" or self.weekday.source[0] == "*"
        is_day = (by_day and by_weekday) if stars else (by_day or by_weekday)
        return (
            wall.second == 0
            and is_day
            and wall.minute in self.minute.values
            and wall.hour in self.hour.values
            and wall.month in self.month.values
        )


def fields(low: int, high: int) -> st.SearchStrategy[Field]:
    values = st.integers(low, high)
    every = st.just(Field("*", frozenset(range(low, high + 1))))
    steps = st.integers(1, high).map(lambda step: Field(f"*/{step}", frozenset(range(low, high + 1, step))))
    lists = st.lists(values, min_size=1, max_size=4, unique=True).map(
        lambda chosen: Field(",".join(map(str, chosen)), frozenset(chosen))
    )
    ranges = st.tuples(values, values).map(
        lambda bounds: Field(f"{min(bounds)}-{max(bounds)}", frozenset(range(min(bounds), max(bounds) + 1)))
    )
    return st.one_of(every, steps, lists, ranges)


days = st.one_of(fields(1, 31), st.just(Field("*", frozenset(range(1, 32)))))
expressions = st.builds(
    Expression, fields(0, 59), fields(0, 23), days, st.just(Field("*", frozenset(range(1, 13)))), fields(0, 6)
)


def minute_by_minute(
    expression: Expression, zone: ZoneInfo, after_s: int, *, fire_after_gap: bool, fire_in_fold: bool, minutes: int
) -> Iterator[int]:
    """Yield the ticks in the `minutes` after `after_s`. UTC offsets must be multiples of a minute."""
    start = after_s - after_s % MINUTE_S
    before = _local_time(zone, start)
    for at_s in range(start + MINUTE_S, start + (minutes + 1) * MINUTE_S, MINUTE_S):
        now = _local_time(zone, at_s)
        skipped = _skipped_times(before, now)
        before = now
        is_match = expression.matches(now.replace(tzinfo=None)) and (fire_in_fold or now.fold == 0)
        if is_match or (fire_after_gap and any(expression.matches(wall) for wall in skipped)):
            yield at_s


def _local_time(zone: ZoneInfo, at_s: int) -> datetime:
    return datetime.fromtimestamp(at_s, UTC).astimezone(zone)


def _skipped_times(before: datetime, now: datetime) -> Iterator[datetime]:
    """Yield the wall times that a DST gap skipped between two consecutive minutes."""
    wall = before.replace(tzinfo=None) + timedelta(minutes=1)
    while wall < now.replace(tzinfo=None):
        yield wall
        wall += timedelta(minutes=1)
