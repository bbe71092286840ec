"""Cron texts: their one normal form, and the wall times that they name.

`cronsim` reads and evaluates them, as Debian's cron does, and knows no zone here: it is given wall time and returns
wall time. Which instants these are is `ticks`' question. What cronsim makes of zones itself is not used: it works on
aware times in place, which goes wrong where a clock jumps by less than an hour, and within the hour that is shown again
it answers with instants that are past (tests/unit/protocol/timing/test_cronsim.py).

The instants of a cron text in a time zone, also where the zone's clock jumps.

Between two jumps wall time and instants go side by side, so the ticks of such a stretch are its wall times, shifted.
At a jump forwards some wall times are never shown: with `makes_up` they have one tick together, the instant of the
jump. At a jump backwards some are shown twice: with `runs_again` the second showing has ticks as well.

Time zones of the IANA database: how their clocks stand, and when they jump.

An instant is a whole number of seconds since 1970 in UTC. *Wall time* is what the clock of a zone shows, as the seconds
since 1970 that the same reading would be in UTC: wall = instant + offset.

The rules come from the system, or from the package `tzdata` where the system has none (`zoneinfo` asks in this order).
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import islice, takewhile
from typing import Final
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from echomq.errors import InvalidOptionError

__all__ = [
    "CronRule",
    "has_fixed_times",
    "is_in_fold",
    "load_timezone",
    "next_offset_change",
    "normalize_expression",
    "offset_at",
    "wall_times_after",
    "wall_times_before",
]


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


_ALLOWED: Final = "a name of the IANA time zone database, as UTC or Europe/Berlin"

_OF_THIS_HOST: Final = ("localtime", "posixrules")
"""Files that some systems have beside the zones: another host has another zone there."""

_STRIDE_S: Final = 2 * 24 * 3600
"""No zone has had two jumps within this since 1970: the closest are a week apart."""


def load_timezone(name: str) -> ZoneInfo:
    """Return the zone of a name. Raises `InvalidOptionError` for what is none, or is not known on this machine."""
    if not isinstance(name, str) or not name or name in _OF_THIS_HOST:
        raise InvalidOptionError("timezone", name, _ALLOWED)
    try:
        return ZoneInfo(name)
    except (LookupError, ValueError, OSError):  # unknown, no possible name, or the name of a directory
        raise InvalidOptionError("timezone", name, f"{_ALLOWED}, that this machine knows") from None


def offset_at(zone: ZoneInfo, at_s: int) -> int:
    """Return by how many seconds the zone's clock is ahead of UTC at an instant."""
    offset = datetime.fromtimestamp(at_s, UTC).astimezone(zone).utcoffset()
    assert offset is not None, "a zone has an offset at each instant"
    return round(offset.total_seconds())


def is_in_fold(zone: ZoneInfo, at_s: int) -> bool:
    """Whether the zone's clock shows at this instant what it has shown before, since it was set back."""
    return datetime.fromtimestamp(at_s, UTC).astimezone(zone).fold == 1


def next_offset_change(zone: ZoneInfo, after_s: int, until_s: int) -> int | None:
    """Return the first instant later than one and up to another at which the offset is a new one; None without one."""
    offset, low = offset_at(zone, after_s), after_s
    while low < until_s:
        high = min(low + _STRIDE_S, until_s)
        if offset_at(zone, high) != offset:
            return _halve(zone, offset, low, high)
        low = high
    return None


def _halve(zone: ZoneInfo, offset: int, low: int, high: int) -> int:
    """Return the instant of the jump between one that has the offset and one that has another."""
    while high - low > 1:
        middle = (low + high) // 2
        if offset_at(zone, middle) == offset:
            low = middle
        else:
            high = middle
    return high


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
