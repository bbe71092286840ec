"""pause_schedule: let a schedule have no next run until it is resumed (ours, docs/wire.md)."""

from functools import partial

from echomq.keys import QueueKeys, check_schedule
from echomq.records import ScheduleGone, SchedulePaused
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error

__all__ = ["PAUSE_SCHEDULE", "pause_schedule"]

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
        partial(_answer, name, subject),
        subject,
    )


def _answer(name: str, subject: str, reply: Reply) -> SchedulePaused | ScheduleGone:
    match reply:
        case [b"paused"]:
            return SchedulePaused(name)
        case [b"gone"]:
            return ScheduleGone(name)
        case _:
            raise reply_error(PAUSE_SCHEDULE, subject, reply)
