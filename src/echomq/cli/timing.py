"""When a schedule runs, as a person writes it and as a person reads it."""

import re
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final, assert_never
from zoneinfo import ZoneInfo

from echomq.cli.output import Plain, instant
from echomq.errors import InvalidOptionError
from echomq.protocol.timing import Cron, DstFoldPolicy, DstGapPolicy, Every, MisfireMode, MisfirePolicy, Trigger
from echomq.protocol.timing.cron import next_offset_change, offset_at

__all__ = ["instant_ms", "policies", "run_rows", "span_ms", "timing_of", "timing_text"]

_UNITS_MS: Final = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
_SPAN: Final = re.compile(r"(?:(\d{1,9})d)?(?:(\d{1,9})h)?(?:(\d{1,9})m(?!s))?(?:(\d{1,9})s)?(?:(\d{1,12})ms)?")


# --- as a person writes it --------------------------------------------------------------------------------------------


def span_ms(name: str, text: str) -> int:
    """Return a length of time such as ``90s``, ``5m``, ``1h30m`` or ``250ms``, in ms. Raises `InvalidOptionError`."""
    found = _SPAN.fullmatch(text.strip().lower())
    if found is None or not any(found.groups()):
        raise InvalidOptionError(name, text, "a length of time, as 90s, 5m, 1h30m, 2d or 250ms")
    return sum(int(count) * _UNITS_MS[unit] for count, unit in zip(found.groups("0"), _UNITS_MS, strict=True))


def instant_ms(name: str, text: str) -> int:
    """Return a date and time as ISO 8601 says it, UTC unless it says otherwise, in Unix ms. Raises `InvalidOptionError`."""
    try:
        read = datetime.fromisoformat(text)
    except ValueError:
        raise InvalidOptionError(name, text, "a date and time, as 2027-03-27 or 2027-03-27T12:00+01:00") from None
    aware = read if read.utcoffset() is not None else read.replace(tzinfo=UTC)
    return max(round(aware.timestamp() * 1000), 0)


def timing_of(
    every: str | None, cron: str | None, zone: str, skipped: DstGapPolicy, repeated: DstFoldPolicy
) -> Trigger:
    """Return the timing that a command was given. Raises `InvalidOptionError` for both kinds, for none, and for bad ones."""
    if (every is None) == (cron is None):
        raise InvalidOptionError("timing", None if every is None else f"{every} and {cron}", "either --every or --cron")
    if every is not None:
        return Every(span_ms("every", every))
    assert cron is not None
    return Cron(cron, zone, skipped, repeated)


# --- as a person reads it ---------------------------------------------------------------------------------------------


def timing_text(timing: Trigger | None) -> str | None:
    """Return a timing in a line: ``every 1h30m``, or ``30 2 * * * Europe/Berlin``."""
    match timing:
        case None:
            return None
        case Every(period_ms=period_ms):
            return f"every {_span(period_ms)}"
        case Cron(expression=text, timezone=zone):
            return f"{text} {zone}"
        case _:
            assert_never(timing)


def policies(timing: Trigger | None, missed: MisfirePolicy, *, overlaps: bool) -> dict[str, Plain]:
    """Return in words what becomes of ticks that cannot come as they should."""
    told: dict[str, Plain] = {}
    if isinstance(timing, Cron):
        told["left_out_by_the_clock"] = {
            DstGapPolicy.CRON: "as Debian's cron: times of day run right after the jump, what runs every so often does not",
            DstGapPolicy.AFTER: "runs right after the jump",
            DstGapPolicy.SKIP: "does not run",
        }[timing.dst_gap]
        told["shown_twice_by_the_clock"] = {
            DstFoldPolicy.CRON: "as Debian's cron: times of day run the first time, what runs every so often each time",
            DstFoldPolicy.FIRST: "runs the first time",
            DstFoldPolicy.BOTH: "runs each time",
        }[timing.dst_fold]
    told["missed"] = {
        MisfireMode.SKIP: f"the last one runs if it is no older than {_span(missed.grace_ms)}",
        MisfireMode.ONCE: "the last one runs, however late",
        MisfireMode.ALL: f"the last {missed.max_catch_up:,} run",
    }[missed.mode]
    told["overlap"] = (
        "each tick gets its job, also while that of the last one runs"
        if overlaps
        else "a tick gets no job while that of the last one waits or runs"
    )
    return told


def run_rows(timing: Trigger, runs: Sequence[int], after_ms: int) -> list[dict[str, Plain]]:
    """Return a row for each run: in UTC, on the clock of the zone, and what that clock does since the one before."""
    if not isinstance(timing, Cron):
        return [{"at": instant(run), "at_ms": run} for run in runs]
    zone = ZoneInfo(timing.timezone)
    befores = [min(after_ms, *runs[:1]), *runs]
    return [
        {"at": instant(run), "at_ms": run, "local": _local(zone, run), "clock": _jump(zone, before, run)}
        for before, run in zip(befores, runs, strict=False)
    ]


def _local(zone: ZoneInfo, at_ms: int) -> str:
    wall = datetime.fromtimestamp(at_ms / 1000, UTC).astimezone(zone)
    return f"{wall:%a %Y-%m-%d %H:%M:%S} {wall.tzname()}"


def _jump(zone: ZoneInfo, before_ms: int, at_ms: int) -> str:
    """Return what the clock of a zone does later than one instant and up to another; empty: it goes on."""
    jump = next_offset_change(zone, before_ms // 1000, at_ms // 1000)
    if jump is None:
        return ""
    old, new = offset_at(zone, jump - 1), offset_at(zone, jump)
    way = "forward" if new > old else "back"
    shown = datetime.fromtimestamp(jump + old, UTC), datetime.fromtimestamp(jump + new, UTC)
    return f"set {way} on {shown[0]:%Y-%m-%d}, from {shown[0]:%H:%M} to {shown[1]:%H:%M}"


def _span(ms: int) -> str:
    parts: list[str] = []
    left = ms
    for unit, length in _UNITS_MS.items():
        count, left = divmod(left, length)
        if count:
            parts.append(f"{count}{unit}")
    return "".join(parts) or "0s"
