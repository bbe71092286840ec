"""How long: what a person writes in seconds, as the whole milliseconds that everything below counts in."""

import math
from datetime import UTC, datetime, timedelta

from echomq.errors import InvalidOptionError
from echomq.protocol.validation import MAX_SAFE_INTEGER

__all__ = ["Duration", "to_ms", "to_unix_ms"]

Duration = float | timedelta
"""Seconds, as a number, or a timedelta."""

_MS = timedelta(milliseconds=1)


def to_ms(name: str, value: Duration, *, minimum: int = 0) -> int:
    """Return a duration in whole ms, rounded to the nearest; what is longer than nothing is at least 1 ms.

    Raises `InvalidOptionError` for what is no duration, is shorter than `minimum` ms or longer than 2^53 ms.
    """
    ms = _exact_ms(value)
    if not math.isfinite(ms) or not minimum <= ms <= MAX_SAFE_INTEGER:
        raise InvalidOptionError(name, value, f"seconds or a timedelta, from {minimum / 1000:g} s on")
    return max(round(ms), 1 if ms > 0 else 0)


def to_unix_ms(name: str, value: datetime) -> int:
    """Return an instant in Unix ms; a past one is due at once. Raises `InvalidOptionError` for one without a time zone."""
    if not isinstance(value, datetime) or value.utcoffset() is None:
        raise InvalidOptionError(name, value, "a datetime with a time zone, as `datetime.now(UTC)` gives")
    return max((value - datetime(1970, 1, 1, tzinfo=UTC)) // _MS, 0)


def _exact_ms(value: object) -> float:
    if isinstance(value, timedelta):
        return value / _MS
    if isinstance(value, int | float) and not isinstance(value, bool):
        try:
            return float(value) * 1000
        except OverflowError:
            return math.inf
    return math.nan
