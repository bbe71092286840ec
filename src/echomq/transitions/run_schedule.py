"""run_schedule: insert an occurrence of a schedule now, whatever its ticks are (ours, docs/wire.md)."""

from contextlib import suppress
from functools import partial

from echomq.ids import JobId
from echomq.keys import QueueKeys, check_schedule
from echomq.records import Duplicate, Occurrence, ScheduleGone
from echomq.resp.reply import Reply
from echomq.transitions.call import Call, Transition, reply_error
from echomq.transitions.checks import check_number
from echomq.transitions.replies import MalformedReplyError, decode_int

__all__ = ["RUN_SCHEDULE", "run_schedule"]

RUN_SCHEDULE = Transition(
    name="run_schedule",
    keys=("record", "job", "pending", "base"),
    args=("name", "id", "tick"),
    optional_args=1,
    idempotent=True,
    section="ours",
)


def run_schedule(
    keys: QueueKeys, name: str, job_id: JobId, *, tick_ms: int | None = None
) -> Call[Occurrence | Duplicate | ScheduleGone]:
    """Insert a job as the schedule declares it, now. Its ticks go on as they are; a paused one stays paused.

    The occurrence's tick is the server's now, or `tick_ms`. `Duplicate`: a job of this id exists, and nothing changed.
    Raises `InvalidNameError`. Safe to repeat until the job has completed.
    """
    tick = () if tick_ms is None else (check_number("tick_ms", tick_ms),)
    subject = f"{name} of {keys.queue}"
    return Call(
        RUN_SCHEDULE,
        (keys.schedule_record(name), keys.job(job_id), keys.pending, keys.base),
        (check_schedule(name), job_id, *tick),
        partial(_answer, name, job_id, subject),
        subject,
    )


def _answer(name: str, job_id: JobId, subject: str, reply: Reply) -> Occurrence | Duplicate | ScheduleGone:
    with suppress(MalformedReplyError):
        match reply:
            case [b"enqueued", tick]:
                return Occurrence(job_id, decode_int(tick))
            case [b"duplicate"]:
                return Duplicate(job_id)
            case [b"gone"]:
                return ScheduleGone(name)
            case _:
                pass
    raise reply_error(RUN_SCHEDULE, subject, reply)
