"""Arithmetic on periods of time."""

from collections.abc import Iterable, Iterator
from itertools import pairwise

Period = tuple[float, float]


def within(start: float, end: float, periods: Iterable[Period]) -> list[Period]:
    """Return the parts of the periods that lie between two times."""
    clipped = [(max(start, since), min(end, until)) for since, until in periods]
    return [(since, until) for since, until in clipped if since < until]


def crowded(periods: list[Period], capacity: int) -> Iterator[Period]:
    """Yield when at least `capacity` periods overlap."""
    changes, count = sorted([*((start, 1) for start, _ in periods), *((end, -1) for _, end in periods)]), 0
    for (time, change), (until, _) in pairwise(changes):
        count += change
        if count >= capacity:
            yield time, until


def gaps(start: float, end: float, periods: list[Period]) -> Iterator[Period]:
    """Yield the intervals between two times that no period covers. An empty one may end before it starts."""
    for period_start, period_end in sorted(periods):
        if period_start <= min(period_end, end):
            yield start, period_start
            start = max(start, period_end)
    yield start, end
