"""Cron texts: their one normal form, and the wall times that they name.

`cronsim` reads and evaluates them, as Debian's cron does, and knows no zone here: it is given wall time and returns
wall time. Which instants these are is `ticks`' question. What cronsim makes of zones itself is not used: it works on
aware times in place, which goes wrong where a clock jumps by less than an hour, and within the hour that is shown again
it answers with instants that are past (tests/unit/schedules/test_cronsim.py).
"""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Final

from cronsim import CronSim, CronSimError

from echomq.errors import InvalidOptionError

__all__ = ["has_fixed_times", "normalize_expression", "wall_times_after", "wall_times_before"]

_FIELDS: Final = "five fields: minute, hour, day of month, month, day of week"
_FIELD_COUNT: Final = 5
_LENGTH_MAX: Final = 256
_EPOCH: Final = datetime(1970, 1, 1)  # noqa: DTZ001 - wall time has no zone
_SECOND: Final = timedelta(seconds=1)

_NICKNAMES: Final = {
    "@HOURLY": "0 * * * *",
    "@DAILY": "0 0 * * *",
    "@MIDNIGHT": "0 0 * * *",
    "@WEEKLY": "0 0 * * 0",
    "@MONTHLY": "0 0 1 * *",
    "@YEARLY": "0 0 1 1 *",
    "@ANNUALLY": "0 0 1 1 *",
}


def normalize_expression(text: str) -> str:
    """Return a cron text as it is stored: upper case, one blank between fields, nicknames such as @daily spelled out.

    Raises `InvalidOptionError` that names the field at fault, or says that the text never comes true.
    """
    if not isinstance(text, str) or len(text) > _LENGTH_MAX:
        raise InvalidOptionError("cron", text, f"a text of at most {_LENGTH_MAX} characters with {_FIELDS}")
    words = " ".join(text.upper().split())
    words = _NICKNAMES.get(words, words)
    if words.startswith("@"):
        raise InvalidOptionError("cron", text, f"{_FIELDS}; or one of {', '.join(_NICKNAMES).lower()}")
    count = len(words.split())
    if count != _FIELD_COUNT:
        remedy = "; seconds are no field, use a period for less than a minute" if count > _FIELD_COUNT else ""
        raise InvalidOptionError("cron", text, f"{_FIELDS}{remedy}")
    try:
        if next(wall_times_after(words, 0), None) is None:
            raise InvalidOptionError("cron", text, "a time that comes at least once in 50 years")
    except CronSimError as error:
        raise InvalidOptionError("cron", text, f"{_FIELDS} ({_fault(error)})") from None
    return words


def has_fixed_times(text: str) -> bool:
    """Whether a text in normal form names times of day, as Debian's cron sees it: no `*` in front of minute or hour.

    Such a job is meant to run at its time once a day; any other runs every so often.
    """
    minute, hour, *_ = text.split()
    return not minute.startswith("*") and not hour.startswith("*")


def wall_times_after(text: str, after_s: int) -> Iterator[int]:
    """Go through the wall times of a text in normal form that are later than one, in order."""
    for wall in CronSim(text, _reading(after_s)):
        yield (wall - _EPOCH) // _SECOND


def wall_times_before(text: str, before_s: int) -> Iterator[int]:
    """Go through the wall times of a text in normal form that are earlier than one, the latest first."""
    for wall in CronSim(text, _reading(before_s), reverse=True):
        yield (wall - _EPOCH) // _SECOND


def _reading(wall_s: int) -> datetime:
    return _EPOCH + timedelta(seconds=wall_s)


def _fault(error: CronSimError) -> str:
    words = str(error)
    return f"{words[:1].lower()}{words[1:]}"
