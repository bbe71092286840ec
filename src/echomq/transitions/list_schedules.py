"""list_schedules: one page of the schedules with their records, or one of them (ours, docs/wire.md)."""

from contextlib import suppress
from functools import partial

from echomq.errors import InvalidOptionError
from echomq.keys import QueueKeys, check_schedule
from echomq.records import ScheduleCursor, ScheduleGone, SchedulePage, StoredSchedule
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import check_limit
from echomq.transitions.replies import MalformedReplyError, decode_bytes, decode_int
from echomq.transitions.schedule_records import decode_schedule

__all__ = ["LIST_SCHEDULES", "get_schedule", "list_schedules"]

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
        partial(_answer, keys.queue),
        keys.queue,
    )


def get_schedule(keys: QueueKeys, name: str) -> Call[StoredSchedule | ScheduleGone]:
    """Read one schedule. Raises `InvalidNameError` before anything is sent. Safe to repeat."""
    args, subject = (1, b"", b"", check_schedule(name)), f"{name} of {keys.queue}"
    return Call(LIST_SCHEDULES, (keys.schedules,), args, partial(_answer_one, name, subject), subject)


def _answer(queue: str, reply: Reply) -> SchedulePage:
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
