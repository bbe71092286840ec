"""remove_schedule: delete a schedule (ours, docs/wire.md)."""

from functools import partial

from echomq.keys import QueueKeys, check_schedule
from echomq.records import ScheduleGone, ScheduleRemoved
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error

__all__ = ["REMOVE_SCHEDULE", "remove_schedule"]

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
        partial(_answer, name, subject),
        subject,
    )


def _answer(name: str, subject: str, reply: Reply) -> ScheduleRemoved | ScheduleGone:
    match reply:
        case [b"removed"]:
            return ScheduleRemoved(name)
        case [b"gone"]:
            return ScheduleGone(name)
        case _:
            raise reply_error(REMOVE_SCHEDULE, subject, reply)
