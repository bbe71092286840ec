"""Fairness metrics. `starts` is always the lane of each started job, in order."""

import itertools
from collections import Counter
from collections.abc import Iterable, Sequence

__all__ = ["jain", "longest_wait", "worst_jain"]


def jain(counts: Iterable[int]) -> float:
    """Return Jain's fairness index: 1 if all counts are equal, and 1/n if only one of n is non-zero."""
    values = list(counts)
    return sum(values) ** 2 / (len(values) * sum(count * count for count in values))


def worst_jain(starts: Sequence[str | None], lanes: Sequence[str | None], *, window: int) -> float:
    """Return the lowest fairness index over a sliding window of job starts."""
    assert len(starts) >= window, f"too few starts ({len(starts)}) for a window of {window}"
    counts = Counter(starts[:window])
    worst = jain([counts[lane] for lane in lanes])
    for leaving, entering in zip(starts, starts[window:], strict=False):
        counts[leaving] -= 1
        counts[entering] += 1
        worst = min(worst, jain([counts[lane] for lane in lanes]))
    return worst


def longest_wait(starts: Sequence[str | None], lane: str | None) -> int:
    """Return the longest run of job starts that does not include `lane`."""
    positions = [-1, *(position for position, started in enumerate(starts) if started == lane), len(starts)]
    return max(after - before - 1 for before, after in itertools.pairwise(positions))
