"""Time zones of the IANA database: how their clocks stand, and when they jump.

An instant is a whole number of seconds since 1970 in UTC. *Wall time* is what the clock of a zone shows, as the seconds
since 1970 that the same reading would be in UTC: wall = instant + offset.

The rules come from the system, or from the package `tzdata` where the system has none (`zoneinfo` asks in this order).
"""

from datetime import UTC, datetime
from typing import Final
from zoneinfo import ZoneInfo

from echomq.errors import InvalidOptionError

__all__ = ["is_in_fold", "load_timezone", "next_offset_change", "offset_at"]

_ALLOWED: Final = "a name of the IANA time zone database, as UTC or Europe/Berlin"

_OF_THIS_HOST: Final = ("localtime", "posixrules")
"""Files that some systems have beside the zones: another host has another zone there."""

_STRIDE_S: Final = 2 * 24 * 3600
"""No zone has had two jumps within this since 1970: the closest are a week apart."""


def load_timezone(name: str) -> ZoneInfo:
    """Return the zone of a name. Raises `InvalidOptionError` for what is none, or is not known on this machine."""
    if not isinstance(name, str) or not name or name in _OF_THIS_HOST:
        raise InvalidOptionError("zone", name, _ALLOWED)
    try:
        return ZoneInfo(name)
    except (LookupError, ValueError, OSError):  # unknown, no possible name, or the name of a directory
        raise InvalidOptionError("zone", name, f"{_ALLOWED}, that this machine knows") from None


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
