"""register_schedule: declare a schedule, as often as one likes (ours, docs/wire.md)."""

import re
from contextlib import suppress
from functools import partial
from typing import Final, assert_never

from echomq.errors import InvalidOptionError
from echomq.keys import QueueKeys, check_lane, check_schedule
from echomq.records import NewSchedule, ScheduleChange, ScheduleRegistered, StaleReferenceTime
from echomq.resp.reply import Reply
from echomq.schedules import Cron, Every, Trigger
from echomq.transitions.call import Arg, Call, Transition, reply_error
from echomq.transitions.checks import MAX_TIMESTAMP_MS, check_bytes, check_max_attempts, check_number
from echomq.transitions.replies import MalformedReplyError, decode_bytes, decode_int, decode_next_run

__all__ = ["REGISTER_SCHEDULE", "SOURCE_PATTERN", "register_schedule"]

SOURCE_PATTERN: Final = re.compile(r"[!-~]{1,128}")
"""What may be said about which code declares a schedule."""

REGISTER_SCHEDULE = Transition(
    name="register_schedule",
    keys=("record", "schedules", "wake"),
    args=(
        "name",
        "every_ms",
        "phase_ms",
        "cron",
        "zone",
        "skipped",
        "repeated",
        "template",
        "group",
        "max_attempts",
        "missed",
        "grace_ms",
        "most",
        "overlap",
        "source",
        "after_ms",
        "next_ms",
    ),
    idempotent=True,
    section="ours",
)


def register_schedule(
    keys: QueueKeys, new: NewSchedule, *, after_ms: int | None = None
) -> Call[ScheduleRegistered | StaleReferenceTime]:
    """Declare a schedule: create it, or make it what is declared.

    One that is there with the same timing keeps its next run, its pause and its counts. `after_ms` is what you take for
    the server's now, needed for a cron text alone: on `StaleReferenceTime` call again with the instant that it tells. Raises
    `InvalidNameError` for the name or the lane. Safe to repeat.
    """
    subject = f"{new.name} of {keys.queue}"
    return Call(
        REGISTER_SCHEDULE,
        (keys.schedule_record(new.name), keys.schedules, keys.wake),
        (
            check_schedule(new.name),
            *_timing(new.trigger),
            check_bytes("payload", new.payload),
            b"" if new.lane is None else check_lane(new.lane),
            b"" if new.max_attempts is None else check_max_attempts(new.max_attempts),
            new.misfire.mode.encode(),
            new.misfire.grace_ms,
            new.misfire.max_catch_up,
            b"allow" if new.overlaps else b"skip",
            _source(new.source),
            *_instants(new.trigger, after_ms),
        ),
        partial(_answer, new.name, subject),
        subject,
    )


def _source(source: str | None) -> bytes:
    if source is None:
        return b""
    if not isinstance(source, str) or SOURCE_PATTERN.fullmatch(source) is None:
        raise InvalidOptionError("source", source, "1 to 128 printable ASCII characters without spaces")
    return source.encode()


def _timing(trigger: Trigger) -> tuple[Arg, ...]:
    match trigger:
        case Every(period_ms, phase_ms):
            return period_ms, b"" if phase_ms is None else phase_ms, b"", b"", b"", b""
        case Cron(words, zone, skipped, repeated):
            return b"", b"", words.encode(), zone.encode(), skipped.encode(), repeated.encode()
        case _:
            assert_never(trigger)


def _instants(trigger: Trigger, after_ms: int | None) -> tuple[Arg, Arg]:
    if isinstance(trigger, Every):
        return b"", b""
    after = check_number("after_ms", 0 if after_ms is None else after_ms, maximum=MAX_TIMESTAMP_MS)
    return after, next(trigger.runs_after(after))


def _answer(name: str, subject: str, reply: Reply) -> ScheduleRegistered | StaleReferenceTime:
    with suppress(MalformedReplyError, ValueError):
        match reply:
            case [b"now", now]:
                return StaleReferenceTime(name, decode_int(now))
            case [bytes(word), next_at]:
                return ScheduleRegistered(name, ScheduleChange(decode_bytes(word).decode()), decode_next_run(next_at))
            case _:
                pass
    raise reply_error(REGISTER_SCHEDULE, subject, reply)
