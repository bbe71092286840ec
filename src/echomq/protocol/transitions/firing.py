"""due_schedules: which schedules are due, with what decides about their ticks (ours, docs/wire.md).

fire_schedule: insert what is due of a schedule, and let it go on, in one step (ours, docs/wire.md).

run_schedule: insert an occurrence of a schedule now, whatever its ticks are (ours, docs/wire.md).

fire_repeats: insert what is due of the repeatables of other speakers (ours, docs/wire.md; protocol 4.18.5).
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from echomq.errors import InvalidOptionError, ValidationError
from echomq.protocol.call import Arg, Call, Reply, Transition, reply_error
from echomq.protocol.decoding import (
    MalformedReplyError,
    decode_bytes,
    decode_int,
    decode_job_id,
    decode_next_run,
    decode_trigger,
)
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys, check_schedule
from echomq.protocol.limits import MAX_BATCH_SIZE
from echomq.protocol.records import (
    DueSchedule,
    DueSchedules,
    Duplicate,
    Occurrence,
    OccurrenceOutcome,
    RepeatsFired,
    ScheduleCursor,
    ScheduleEarly,
    ScheduleFired,
    ScheduleGone,
    ScheduleMoved,
)
from echomq.protocol.timing import FiringPlan, MisfireMode, MisfirePolicy
from echomq.protocol.validation import check_batch, check_limit, check_number

__all__ = [
    "DUE_SCHEDULES",
    "FIRE_REPEATS",
    "FIRE_SCHEDULE",
    "RUN_SCHEDULE",
    "due_schedules",
    "fire_repeats",
    "fire_schedule",
    "run_schedule",
]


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
    return Call(
        DUE_SCHEDULES, (keys.schedules, keys.repeat), args, partial(_decode_due_schedules, keys.queue), keys.queue
    )


def _decode_due_schedules(queue: str, reply: Reply) -> DueSchedules:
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
        partial(_decode_fire_schedule, name, subject),
        subject,
    )


def _decode_fire_schedule(
    name: str, subject: str, reply: Reply
) -> ScheduleFired | ScheduleMoved | ScheduleEarly | ScheduleGone:
    with suppress(MalformedReplyError, ValueError):
        match reply:
            case [b"fired", next_at, dropped, list(told)]:
                return ScheduleFired(
                    name,
                    tuple([_occurrence_fire_schedule(one) for one in told]),
                    decode_int(dropped),
                    decode_int(next_at),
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


def _occurrence_fire_schedule(told: Reply) -> Occurrence:
    match told:
        case [job, tick, fate]:
            return Occurrence(decode_job_id(job), decode_int(tick), OccurrenceOutcome(decode_bytes(fate).decode()))
        case _:
            raise MalformedReplyError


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
        partial(_decode_run_schedule, name, job_id, subject),
        subject,
    )


def _decode_run_schedule(name: str, job_id: JobId, subject: str, reply: Reply) -> Occurrence | Duplicate | ScheduleGone:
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


FIRE_REPEATS = Transition(
    name="fire_repeats",
    keys=("repeat", "pending", "base"),
    args=(),
    more_args=("id",),
    idempotent=True,
    section="ours",
)


def fire_repeats(keys: QueueKeys, jobs: Sequence[JobId]) -> Call[RepeatsFired]:
    """Fire as many repeatables that are due as there are new ids, 1 to 1000, in one step each that keeps the phase.

    Periods that nobody fired have one occurrence together. Safe to repeat until a job has completed: an id that is a
    job's already is passed over.
    """
    check_batch("jobs", jobs)
    return Call(
        FIRE_REPEATS,
        (keys.repeat, keys.pending, keys.base),
        [JobId.parse(job) for job in jobs],
        partial(_decode_fire_repeats, keys.queue),
        keys.queue,
    )


def _decode_fire_repeats(queue: str, reply: Reply) -> RepeatsFired:
    with suppress(MalformedReplyError):
        match reply:
            case [b"fired", (0 | 1) as more, list(told), list(broken)]:
                return RepeatsFired(
                    tuple([_occurrence_fire_repeats(one) for one in told]),
                    more == 1,
                    tuple([decode_bytes(name) for name in broken]),
                )
            case _:
                pass
    raise reply_error(FIRE_REPEATS, queue, reply)


def _occurrence_fire_repeats(told: Reply) -> tuple[bytes, JobId]:
    match told:
        case [name, job]:
            return decode_bytes(name), decode_job_id(job)
        case _:
            raise MalformedReplyError
