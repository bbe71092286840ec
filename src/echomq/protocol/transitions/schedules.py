"""register_schedule: declare a schedule, as often as one likes (ours, docs/wire.md).

remove_schedule: delete a schedule (ours, docs/wire.md).

pause_schedule: let a schedule have no next run until it is resumed (ours, docs/wire.md).

resume_schedule: let a paused schedule go on with its first tick after now (ours, docs/wire.md).

list_schedules: one page of the schedules with their records, or one of them (ours, docs/wire.md).
"""

import re
from contextlib import suppress
from functools import partial
from typing import Final, assert_never

from echomq.errors import InvalidOptionError
from echomq.protocol.call import Arg, Call, Reply, Transition, reply_error
from echomq.protocol.decoding import MalformedReplyError, decode_bytes, decode_int, decode_next_run, decode_schedule
from echomq.protocol.keys import QueueKeys, check_lane, check_schedule
from echomq.protocol.records import (
    NewSchedule,
    ScheduleChange,
    ScheduleCursor,
    ScheduleGone,
    SchedulePage,
    SchedulePaused,
    ScheduleRegistered,
    ScheduleRemoved,
    ScheduleResumed,
    StaleReferenceTime,
    StoredSchedule,
)
from echomq.protocol.timing import Cron, Every, Trigger
from echomq.protocol.validation import MAX_TIMESTAMP_MS, check_bytes, check_limit, check_max_attempts, check_number

__all__ = [
    "LIST_SCHEDULES",
    "PAUSE_SCHEDULE",
    "REGISTER_SCHEDULE",
    "REMOVE_SCHEDULE",
    "RESUME_SCHEDULE",
    "SOURCE_PATTERN",
    "get_schedule",
    "list_schedules",
    "pause_schedule",
    "register_schedule",
    "remove_schedule",
    "resume_schedule",
]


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
        partial(_decode_register_schedule, new.name, subject),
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


def _decode_register_schedule(name: str, subject: str, reply: Reply) -> ScheduleRegistered | StaleReferenceTime:
    with suppress(MalformedReplyError, ValueError):
        match reply:
            case [b"now", now]:
                return StaleReferenceTime(name, decode_int(now))
            case [bytes(word), next_at]:
                return ScheduleRegistered(name, ScheduleChange(decode_bytes(word).decode()), decode_next_run(next_at))
            case _:
                pass
    raise reply_error(REGISTER_SCHEDULE, subject, reply)


REMOVE_SCHEDULE = Transition(
    name="remove_schedule", keys=("record", "schedules"), args=("name",), idempotent=True, section="ours"
)


def remove_schedule(keys: QueueKeys, name: str) -> Call[ScheduleRemoved | ScheduleGone]:
    """Delete a schedule with all that is stored of it; jobs that it has inserted stay.

    Workers that declare their schedules when they start bring it back: pause it instead. Raises `InvalidNameError`. Safe to
    repeat.
    """
    subject = f"{name} of {keys.queue}"
    return Call(
        REMOVE_SCHEDULE,
        (keys.schedule_record(name), keys.schedules),
        (check_schedule(name),),
        partial(_decode_remove_schedule, name, subject),
        subject,
    )


def _decode_remove_schedule(name: str, subject: str, reply: Reply) -> ScheduleRemoved | ScheduleGone:
    match reply:
        case [b"removed"]:
            return ScheduleRemoved(name)
        case [b"gone"]:
            return ScheduleGone(name)
        case _:
            raise reply_error(REMOVE_SCHEDULE, subject, reply)


PAUSE_SCHEDULE = Transition(
    name="pause_schedule", keys=("record", "schedules"), args=("name",), idempotent=True, section="ours"
)


def pause_schedule(keys: QueueKeys, name: str) -> Call[SchedulePaused | ScheduleGone]:
    """Pause a schedule. It stays so when it is declared again, and ticks that come meanwhile are not made up for.

    Raises `InvalidNameError`. Safe to repeat.
    """
    subject = f"{name} of {keys.queue}"
    return Call(
        PAUSE_SCHEDULE,
        (keys.schedule_record(name), keys.schedules),
        (check_schedule(name),),
        partial(_decode_pause_schedule, name, subject),
        subject,
    )


def _decode_pause_schedule(name: str, subject: str, reply: Reply) -> SchedulePaused | ScheduleGone:
    match reply:
        case [b"paused"]:
            return SchedulePaused(name)
        case [b"gone"]:
            return ScheduleGone(name)
        case _:
            raise reply_error(PAUSE_SCHEDULE, subject, reply)


RESUME_SCHEDULE = Transition(
    name="resume_schedule",
    keys=("record", "schedules", "wake"),
    args=("name", "after_ms", "next_ms"),
    idempotent=True,
    section="ours",
)


def resume_schedule(
    keys: QueueKeys, name: str, *, trigger: Trigger | None = None, after_ms: int = 0
) -> Call[ScheduleResumed | StaleReferenceTime | ScheduleGone]:
    """End a schedule's pause; a period keeps its phase. One that is not paused is answered likewise, and stays.

    For a cron text the ticks have to be known: give its `trigger`, and what you take for the server's now as `after_ms`.
    On `StaleReferenceTime` call again with the instant that it tells. Raises `InvalidNameError`. Safe to repeat.
    """
    instants: tuple[Arg, Arg] = (b"", b"")
    if isinstance(trigger, Cron):
        after = check_number("after_ms", after_ms, maximum=MAX_TIMESTAMP_MS)
        instants = (after, next(trigger.runs_after(after)))
    subject = f"{name} of {keys.queue}"
    return Call(
        RESUME_SCHEDULE,
        (keys.schedule_record(name), keys.schedules, keys.wake),
        (check_schedule(name), *instants),
        partial(_decode_resume_schedule, name, subject),
        subject,
    )


def _decode_resume_schedule(
    name: str, subject: str, reply: Reply
) -> ScheduleResumed | StaleReferenceTime | ScheduleGone:
    with suppress(MalformedReplyError):
        match reply:
            case [b"resumed", next_at]:
                return ScheduleResumed(name, decode_int(next_at))
            case [b"now", now]:
                return StaleReferenceTime(name, decode_int(now))
            case [b"gone"]:
                return ScheduleGone(name)
            case _:
                pass
    raise reply_error(RESUME_SCHEDULE, subject, reply)


LIST_SCHEDULES = Transition(
    name="list_schedules",
    keys=("schedules",),
    args=("limit", "after_score", "after_name", "name"),
    optional_args=1,
    idempotent=True,
    section="ours",
)


def list_schedules(keys: QueueKeys, *, limit: int = 100, after: ScheduleCursor | None = None) -> Call[SchedulePage]:
    """Read up to `limit` schedules, 1 to 1000, the soonest first, strictly after the place of `after`.

    Those that are paused or broken come last. A page can be short; ask for the next with the `after` of the page
    before, until that is None. One that moves on between two pages may be told twice, and none that stays is missed.
    Safe to repeat.
    """
    if after is not None and not isinstance(after, ScheduleCursor):
        raise InvalidOptionError("after", after, "None, or the `after` of the page before")
    place = (b"", b"") if after is None else (after.score, after.name)
    return Call(
        LIST_SCHEDULES,
        (keys.schedules,),
        (check_limit(limit), *place),
        partial(_decode_list_schedules, keys.queue),
        keys.queue,
    )


def get_schedule(keys: QueueKeys, name: str) -> Call[StoredSchedule | ScheduleGone]:
    """Read one schedule. Raises `InvalidNameError` before anything is sent. Safe to repeat."""
    args, subject = (1, b"", b"", check_schedule(name)), f"{name} of {keys.queue}"
    return Call(LIST_SCHEDULES, (keys.schedules,), args, partial(_answer_one, name, subject), subject)


def _decode_list_schedules(queue: str, reply: Reply) -> SchedulePage:
    with suppress(MalformedReplyError):
        match reply:
            case [b"schedules", now, (0 | 1) as more, list(told)]:
                after = _place(told[-1]) if more and told else None
                return SchedulePage(tuple([decode_schedule(one) for one in told]), decode_int(now), after)
            case _:
                pass
    raise reply_error(LIST_SCHEDULES, queue, reply)


def _answer_one(name: str, subject: str, reply: Reply) -> StoredSchedule | ScheduleGone:
    with suppress(MalformedReplyError):
        match reply:
            case [b"schedules", _, 0, []]:
                return ScheduleGone(name)
            case [b"schedules", _, 0, [told]]:
                return decode_schedule(told)
            case _:
                pass
    raise reply_error(LIST_SCHEDULES, subject, reply)


def _place(told: Reply) -> ScheduleCursor:
    match told:
        case [name, score, _]:
            return ScheduleCursor(decode_bytes(score), decode_bytes(name))
        case _:
            raise MalformedReplyError
