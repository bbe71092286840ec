"""Validation of flags, integers, durations and timestamps passed by the user."""

import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from types import UnionType
from typing import Any, Final

from echomq._utils.text import format_duration_ms
from echomq.errors import InvalidOptionError, UsageError

Duration = float | timedelta
"""A number of seconds, or a timedelta."""

MAX_CONCURRENCY: Final = 10_000
"""The most slots that a worker can have."""

MAX_SAFE_INTEGER: Final = 2**53 - 1
"""The largest integer that survives the server, where scores and Lua numbers are doubles."""

FLAGS: Final = dict.fromkeys(("1", "true", "yes", "on"), True) | dict.fromkeys(("0", "false", "no", "off"), False)
_MILLISECOND: Final = timedelta(milliseconds=1)
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_ZONE_NAME: Final = re.compile(r"[A-Za-z][\w+-]{0,31}(?:/[A-Za-z][\w+-]{0,31}){0,3}", re.ASCII)


def check_parameter_names(option: str, used: Iterable[str], task: str, names: Sequence[str]) -> None:
    """Raise `InvalidOptionError` if an option uses a name that is not among a task's parameter `names`."""
    for name in used:
        if name not in names:
            raise InvalidOptionError(option, name, f"a parameter of {task} ({', '.join(names) or 'it has none'})")


def to_plain_number(value: Any) -> Any:
    """Convert one of numpy's integers or floats to an `int` or a `float`, without importing numpy.

    Any other value is returned unchanged, including numpy's booleans and durations. Code that runs for each job calls
    this only after it has found that the value is not a plain number.
    """
    if type(value).__module__ != "numpy" or getattr(value, "shape", None) != ():
        return value
    if value.dtype.kind in "iu":
        return int(value)
    return float(value) if value.dtype.kind == "f" else value


def check_number(name: str, value: int, *, minimum: int = 0, maximum: int = MAX_SAFE_INTEGER) -> int:
    """Return `value` if it is an integer within the inclusive range, or raise `InvalidOptionError`.

    Store the result instead of `value`, which may be one of numpy's integers.
    """
    if type(value) is not int:
        value = to_plain_number(value)
    if not isinstance(value, int) or isinstance(value, bool) or not minimum <= value <= maximum:
        raise InvalidOptionError(name, value, f"an integer from {minimum} to {maximum}")
    return value


def check_type(name: str, value: object, cls: type | UnionType, expected: str) -> None:
    """Raise `InvalidOptionError` unless `value` is an instance of `cls`, which `expected` describes."""
    if not isinstance(value, cls):
        raise InvalidOptionError(name, value, expected)


def check_flag(name: str, value: object) -> bool:
    """Return `value` if it is a bool, or raise `InvalidOptionError`. A string such as "no" would count as true."""
    check_type(name, value, bool, "True or False")
    return bool(value)


class RecordingEnviron(Mapping[str, str]):
    """Wraps the environment, and records each variable that is looked up, for a later `check_unchanged`.

    Values are stripped, because one that comes from a secret's file or from a Windows `.env` file ends in a line break.

    Attributes:
        seen: The value of each such variable, or None if it was unset.
    """

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._environ = environ
        self.seen: dict[str, str | None] = {}

    def __getitem__(self, name: str) -> str:
        if (value := self.seen.setdefault(name, self._environ.get(name))) is None:
            raise KeyError(name)
        return value.strip()

    def __iter__(self) -> Iterator[str]:
        return iter(self._environ)

    def __len__(self) -> int:
        return len(self._environ)


def check_unchanged(seen: Mapping[str, str | None], environ: Mapping[str, str], *, reader: str, hint: str) -> None:
    """Raise `UsageError` if an environment variable has changed since `reader` read its settings.

    The error names the variables but not their values, which may be secret.
    """
    if changed := [name for name, value in seen.items() if environ.get(name, "").strip() != (value or "").strip()]:
        raise UsageError(f"{' and '.join(changed)} changed after {reader} had read its settings. {hint}")


def read_flag(environ: Mapping[str, str], name: str) -> bool | None:
    """Return a boolean environment variable, or None if it is unset or empty. Raises `InvalidOptionError`."""
    if not (text := environ.get(name)):
        return None
    if (value := FLAGS.get(text.lower())) is None:
        raise InvalidOptionError(name, text, "1 or 0")
    return value


def to_ms(name: str, value: Duration, *, minimum: int = 0) -> int:
    """Convert a duration to the nearest millisecond. A positive duration never rounds down to zero.

    Args:
        name: The option name to use in error messages.
        value: Seconds or a timedelta.
        minimum: The shortest valid duration, in milliseconds.

    Raises:
        InvalidOptionError: The value is not a duration, or is out of range.
    """
    ms = _exact_ms(value)
    if not math.isfinite(ms) or not minimum <= ms <= MAX_SAFE_INTEGER:
        raise InvalidOptionError(
            name, value, f"a number of seconds or a timedelta, at least {format_duration_ms(minimum)}"
        )
    return max(round(ms), 1 if ms > 0 else 0)


def to_timeout_ms(timeout: Duration | None) -> int | None:
    """Convert the `timeout` argument of a wait to milliseconds. None means no limit."""
    return None if timeout is None else to_ms("timeout", timeout)


def to_unix_ms(name: str, value: datetime) -> int:
    """Convert an aware datetime to Unix milliseconds, or raise `InvalidOptionError`. Times before 1970 become 0."""
    if not isinstance(value, datetime) or value.utcoffset() is None:
        raise InvalidOptionError(name, value, "a timezone-aware datetime, such as `datetime.now(UTC)`")
    return max((value - _EPOCH) // _MILLISECOND, 0)


def _exact_ms(value: object) -> float:
    if isinstance(value, timedelta):
        return value / _MILLISECOND
    if type(value) is not float and type(value) is not int:
        value = to_plain_number(value)
    if isinstance(value, int | float) and not isinstance(value, bool):
        try:
            return float(value) * 1000
        except OverflowError:
            return math.inf
    return math.nan


def is_zone_name(name: object) -> bool:
    """Return whether a name is safe to pass to `ZoneInfo`, which tries to import each of its parts from `tzdata`."""
    return isinstance(name, str) and _ZONE_NAME.fullmatch(name) is not None
