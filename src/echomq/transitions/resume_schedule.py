"""resume_schedule: let a paused schedule go on with its first tick after now (ours, docs/wire.md)."""

from contextlib import suppress
from functools import partial

from echomq.keys import QueueKeys, check_schedule
from echomq.records import ScheduleGone, ScheduleResumed, StaleReferenceTime
from echomq.resp.reply import Reply
from echomq.schedules import Cron, Trigger
from echomq.transitions.call import Arg, Call, Transition, reply_error
from echomq.transitions.checks import MAX_TIMESTAMP_MS, check_number
from echomq.transitions.replies import MalformedReplyError, decode_int

__all__ = ["RESUME_SCHEDULE", "resume_schedule"]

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
        partial(_answer, name, subject),
        subject,
    )


def _answer(name: str, subject: str, reply: Reply) -> ScheduleResumed | StaleReferenceTime | ScheduleGone:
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
