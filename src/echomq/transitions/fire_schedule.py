"""fire_schedule: insert what is due of a schedule, and let it go on, in one step (ours, docs/wire.md)."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from echomq.batches import MAX_BATCH_SIZE
from echomq.errors import InvalidOptionError
from echomq.ids import JobId
from echomq.keys import QueueKeys, check_schedule
from echomq.records import Occurrence, OccurrenceOutcome, ScheduleEarly, ScheduleFired, ScheduleGone, ScheduleMoved
from echomq.resp.reply import Reply
from echomq.schedules import FiringPlan
from echomq.transitions.call import Arg, Call, Transition, reply_error
from echomq.transitions.checks import check_number
from echomq.transitions.replies import MalformedReplyError, decode_bytes, decode_int, decode_job_id

__all__ = ["FIRE_SCHEDULE", "fire_schedule"]

FIRE_SCHEDULE = Transition(
    name="fire_schedule",
    keys=("record", "schedules", "pending", "base"),
    args=("name", "due_ms", "next_ms", "dropped"),
    more_args=("id", "tick"),
    idempotent=True,
    section="ours",
)


def fire_schedule(
    keys: QueueKeys, name: str, *, due_ms: int, jobs: Sequence[JobId], plan: FiringPlan | None = None
) -> Call[ScheduleFired | ScheduleMoved | ScheduleEarly | ScheduleGone]:
    """Insert the occurrences of a schedule whose next run is still `due_ms`, at most 1000, and move it on.

    `jobs` are new ids, one for each tick to be fired. Of a period the script knows the ticks: with too few ids those
    that are left stay due. A cron text needs its `plan`, with as many ids as ticks. `ScheduleMoved` means that another
    worker was quicker, or that the schedule was changed: ask `due_schedules` again. Whatever becomes of an occurrence,
    the schedule goes on. Raises `InvalidNameError`, and `InvalidOptionError` for ids that do not fit the plan. Safe to repeat.
    """
    if len(jobs) > MAX_BATCH_SIZE or (plan is not None and len(jobs) != len(plan.ticks)):
        allowed = f"at most {MAX_BATCH_SIZE}" if plan is None else f"one for each of the {len(plan.ticks)} ticks"
        raise InvalidOptionError("the number of jobs", len(jobs), allowed)
    args: list[Arg] = [check_schedule(name), check_number("due_ms", due_ms)]
    if plan is None:
        args += (b"", b"")
        ticks: Sequence[Arg] = (b"",) * len(jobs)
    else:
        args += (check_number("next_ms", plan.next_ms), check_number("dropped", plan.dropped))
        ticks = plan.ticks
    for job, tick in zip(jobs, ticks, strict=True):
        args += (JobId.parse(job), tick)
    subject = f"{name} of {keys.queue}"
    return Call(
        FIRE_SCHEDULE,
        (keys.schedule_record(name), keys.schedules, keys.pending, keys.base),
        args,
        partial(_answer, name, subject),
        subject,
    )


def _answer(name: str, subject: str, reply: Reply) -> ScheduleFired | ScheduleMoved | ScheduleEarly | ScheduleGone:
    with suppress(MalformedReplyError, ValueError):
        match reply:
            case [b"fired", next_at, dropped, list(told)]:
                return ScheduleFired(
                    name, tuple([_occurrence(one) for one in told]), decode_int(dropped), decode_int(next_at)
                )
            case [b"moved"]:
                return ScheduleMoved(name)
            case [b"early", now]:
                return ScheduleEarly(name, decode_int(now))
            case [b"gone"]:
                return ScheduleGone(name)
            case _:
                pass
    raise reply_error(FIRE_SCHEDULE, subject, reply)


def _occurrence(told: Reply) -> Occurrence:
    match told:
        case [job, tick, fate]:
            return Occurrence(decode_job_id(job), decode_int(tick), OccurrenceOutcome(decode_bytes(fate).decode()))
        case _:
            raise MalformedReplyError
