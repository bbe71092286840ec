"""The ticks of a cron text, minute by minute: slow, plain, and nothing of what is tested is used.

A text is drawn as five fields, each with its words and the numbers that they stand for, so nothing has to be parsed.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import hypothesis.strategies as st

__all__ = ["Field", "Text", "fields", "minute_by_minute", "texts"]

MINUTE_S = 60


@dataclass(frozen=True)
class Field:
    words: str
    numbers: frozenset[int]


@dataclass(frozen=True)
class Text:
    minute: Field
    hour: Field
    day: Field
    month: Field
    weekday: Field

    def __str__(self) -> str:
        return " ".join(f.words for f in (self.minute, self.hour, self.day, self.month, self.weekday))

    @property
    def is_fixed(self) -> bool:
        return self.minute.words[0] != "*" and self.hour.words[0] != "*"

    def names(self, wall: datetime) -> bool:
        """Whether the text names this reading of a clock."""
        by_day = wall.day in self.day.numbers
        by_weekday = wall.isoweekday() % 7 in self.weekday.numbers
        stars = self.day.words[0] == "*" or self.weekday.words[0] == "*"
        is_day = (by_day and by_weekday) if stars else (by_day or by_weekday)
        return (
            wall.second == 0
            and is_day
            and wall.minute in self.minute.numbers
            and wall.hour in self.hour.numbers
            and wall.month in self.month.numbers
        )


def fields(low: int, high: int) -> st.SearchStrategy[Field]:
    numbers = st.integers(low, high)
    every = st.just(Field("*", frozenset(range(low, high + 1))))
    steps = st.integers(1, high).map(lambda step: Field(f"*/{step}", frozenset(range(low, high + 1, step))))
    lists = st.lists(numbers, min_size=1, max_size=4, unique=True).map(
        lambda some: Field(",".join(map(str, some)), frozenset(some))
    )
    ranges = st.tuples(numbers, numbers).map(
        lambda ends: Field(f"{min(ends)}-{max(ends)}", frozenset(range(min(ends), max(ends) + 1)))
    )
    return st.one_of(every, steps, lists, ranges)


days = st.one_of(fields(1, 31), st.just(Field("*", frozenset(range(1, 32)))))
texts = st.builds(Text, fields(0, 59), fields(0, 23), days, st.just(Field("*", frozenset(range(1, 13)))), fields(0, 6))


def minute_by_minute(
    text: Text, zone: ZoneInfo, after_s: int, *, makes_up: bool, runs_again: bool, minutes: int
) -> Iterator[int]:
    """Go through the ticks later than an instant, among so many minutes. The zone's offsets are whole minutes there."""
    start = after_s - after_s % MINUTE_S
    before = _reading(zone, start)
    for at_s in range(start + MINUTE_S, start + (minutes + 1) * MINUTE_S, MINUTE_S):
        now = _reading(zone, at_s)
        left_out = _left_out(before, now)
        before = now
        is_named = text.names(now.replace(tzinfo=None)) and (runs_again or now.fold == 0)
        if is_named or (makes_up and any(text.names(wall) for wall in left_out)):
            yield at_s


def _reading(zone: ZoneInfo, at_s: int) -> datetime:
    return datetime.fromtimestamp(at_s, UTC).astimezone(zone)


def _left_out(before: datetime, now: datetime) -> Iterator[datetime]:
    """Go through the readings between two that are a minute apart: none, unless the clock was set forward."""
    wall = before.replace(tzinfo=None) + timedelta(minutes=1)
    while wall < now.replace(tzinfo=None):
        yield wall
        wall += timedelta(minutes=1)
