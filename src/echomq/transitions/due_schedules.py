"""due_schedules: which schedules are due, with what decides about their ticks (ours, docs/wire.md)."""

from contextlib import suppress
from functools import partial

from echomq.errors import ValidationError
from echomq.keys import QueueKeys
from echomq.records import DueSchedule, DueSchedules, ScheduleCursor
from echomq.resp.reply import Reply
from echomq.schedules import MisfireMode, MisfirePolicy
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import check_limit
from echomq.transitions.replies import MalformedReplyError, decode_bytes, decode_int, decode_next_run
from echomq.transitions.schedule_records import decode_trigger

__all__ = ["DUE_SCHEDULES", "due_schedules"]

DUE_SCHEDULES = Transition(
    name="due_schedules",
    keys=("schedules", "repeat"),
    args=("limit", "after_score", "after_name"),
    optional_args=2,
    idempotent=True,
    section="ours",
)


def due_schedules(keys: QueueKeys, *, limit: int = 100, after: ScheduleCursor | None = None) -> Call[DueSchedules]:
    """Read up to `limit` schedules that are due, 1 to 1000, the longest due first, with all that their ticks hang on.

    With `after` they are those strictly after this place, for a caller that leaves the ones before it to others.

    It also counts the repeatables of other speakers that are due: `fire_repeats` fires them. What is broken is set
    aside, named here once, and told by `list_schedules`; declare it again, or remove it. Safe to repeat.
    """
    place = () if after is None else (after.score, after.name)
    args = (check_limit(limit), *place)
    return Call(DUE_SCHEDULES, (keys.schedules, keys.repeat), args, partial(_answer, keys.queue), keys.queue)


def _answer(queue: str, reply: Reply) -> DueSchedules:
    with suppress(MalformedReplyError):
        match reply:
            case [b"due", now, next_at, list(due), list(broken), int(repeats)]:
                read = [_due(told) for told in due]
                return DueSchedules(
                    decode_int(now),
                    tuple([one for one in read if isinstance(one, DueSchedule)]),
                    decode_next_run(next_at),
                    tuple([_name(name) for name in broken]),
                    tuple([one for one in read if not isinstance(one, DueSchedule)]),
                    repeats,
                )
            case _:
                pass
    raise reply_error(DUE_SCHEDULES, queue, reply)


def _due(told: Reply) -> DueSchedule | tuple[str, str]:
    match told:
        case [name, score, *timing, word, grace, most] if len(timing) == _TIMING_FIELDS:
            due_at = decode_next_run(score)
            if due_at is None:
                raise MalformedReplyError
            try:
                missed = MisfirePolicy(MisfireMode(decode_bytes(word).decode()), decode_int(grace), decode_int(most))
                return DueSchedule(
                    _name(name), due_at, decode_trigger(*[decode_bytes(part) for part in timing]), missed
                )
            except ValidationError as error:  # a text or a zone that is of a newer edition, or of another machine
                return _name(name), str(error)
            except ValueError:
                raise MalformedReplyError from None
        case _:
            raise MalformedReplyError


_TIMING_FIELDS = 6


def _name(name: Reply) -> str:
    return decode_bytes(name).decode("utf-8", "replace")
