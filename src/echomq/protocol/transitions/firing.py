"""Transitions that turn due schedules into jobs. See docs/protocol/schedules.md."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from echomq._utils.validation import check_number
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
from echomq.protocol.validation import check_batch, check_limit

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

_TRIGGER_FIELD_COUNT = 6


DUE_SCHEDULES = Transition(
    name="due_schedules",
    keys=("schedules", "repeat"),
    args=("limit", "after_score", "after_name"),
    optional_args=2,
    idempotent=True,
)


def due_schedules(keys: QueueKeys, *, limit: int = 100, after: ScheduleCursor | None = None) -> Call[DueSchedules]:
    """List the schedules that are due, most overdue first.

    Use `after` to skip schedules that the caller leaves to other workers. Corrupt schedules are disabled and reported
    once. Safe to retry.
    """
    cursor = () if after is None else (after.score, after.name)
    args = (check_limit(limit), *cursor)
    return Call(
        DUE_SCHEDULES, (keys.schedules, keys.repeat), args, partial(_decode_due_schedules, keys.queue), keys.queue
    )


def _decode_due_schedules(queue: str, reply: Reply) -> DueSchedules:
    with suppress(MalformedReplyError):
        match reply:
            case [b"due", now, next_at, list(due), list(corrupt), int(repeats)]:
                decoded = [_decode_due_entry(entry) for entry in due]
                return DueSchedules(
                    decode_int(now),
                    tuple([item for item in decoded if isinstance(item, DueSchedule)]),
                    decode_next_run(next_at),
                    tuple([_decode_name(name) for name in corrupt]),
                    tuple([item for item in decoded if not isinstance(item, DueSchedule)]),
                    repeats,
                )
            case _:
                pass
    raise reply_error(DUE_SCHEDULES, queue, reply)


def _decode_due_entry(entry: Reply) -> DueSchedule | tuple[str, str]:
    match entry:
        case [name, score, *trigger_fields, mode, grace, max_catch_up] if len(trigger_fields) == _TRIGGER_FIELD_COUNT:
            due_at = decode_next_run(score)
            if due_at is None:
                raise MalformedReplyError
            try:
                misfire = MisfirePolicy(
                    MisfireMode(decode_bytes(mode).decode()), decode_int(grace), decode_int(max_catch_up)
                )
                return DueSchedule(
                    _decode_name(name),
                    due_at,
                    decode_trigger(*[decode_bytes(part) for part in trigger_fields]),
                    misfire,
                )
            except ValidationError as error:  # a cron syntax or time zone that this host does not support
                return _decode_name(name), str(error)
            except ValueError:
                raise MalformedReplyError from None
        case _:
            raise MalformedReplyError


def _decode_name(name: Reply) -> str:
    return decode_bytes(name).decode("utf-8", "replace")


FIRE_SCHEDULE = Transition(
    name="fire_schedule",
    keys=("record", "schedules", "pending", "base"),
    args=("name", "due_ms", "next_ms", "dropped"),
    more_args=("id", "tick"),
    idempotent=True,
)


def fire_schedule(
    keys: QueueKeys, name: str, *, due_ms: int, jobs: Sequence[JobId], plan: FiringPlan | None = None
) -> Call[ScheduleFired | ScheduleMoved | ScheduleEarly | ScheduleGone]:
    """Enqueue a schedule's due occurrences and advance it, atomically.

    Safe to retry: the second call returns `ScheduleMoved`.

    Args:
        keys: The queue's keys.
        name: The schedule's name.
        due_ms: The next run as reported by `due_schedules`. If it has changed, nothing is fired.
        jobs: A new job id for each tick. An interval schedule that gets too few ids stays due.
        plan: The ticks to fire. Required for cron schedules; the script computes interval ticks itself.
    """
    if len(jobs) > MAX_BATCH_SIZE or (plan is not None and len(jobs) != len(plan.ticks)):
        expected = f"at most {MAX_BATCH_SIZE}" if plan is None else f"{len(plan.ticks)} (one per tick)"
        raise InvalidOptionError("the number of jobs", len(jobs), expected)
    args: list[Arg] = [check_schedule(name), check_number("due_ms", due_ms)]
    if plan is None:
        args += (b"", b"")
        ticks: Sequence[Arg] = (b"",) * len(jobs)
    else:
        args += (check_number("next_ms", plan.next_ms), check_number("dropped", plan.dropped))
        ticks = plan.ticks
    for job_id, tick in zip(jobs, ticks, strict=True):
        args += (JobId.parse(job_id), tick)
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
            case [b"fired", next_at, dropped, list(entries)]:
                return ScheduleFired(
                    name,
                    tuple([_decode_occurrence(item) for item in entries]),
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


def _decode_occurrence(entry: Reply) -> Occurrence:
    match entry:
        case [job_id, tick, outcome]:
            return Occurrence(
                decode_job_id(job_id), decode_int(tick), OccurrenceOutcome(decode_bytes(outcome).decode())
            )
        case _:
            raise MalformedReplyError


RUN_SCHEDULE = Transition(
    name="run_schedule",
    keys=("record", "job", "pending", "base"),
    args=("name", "id", "tick"),
    optional_args=1,
    idempotent=True,
)


def run_schedule(
    keys: QueueKeys, name: str, job_id: JobId, *, tick_ms: int | None = None
) -> Call[Occurrence | Duplicate | ScheduleGone]:
    """Enqueue one occurrence now, even if the schedule is paused. Its next run does not change.

    `tick_ms` is the time the occurrence represents, by default now. Safe to retry until the job completes.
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
            case [b"duplicate", holder]:
                return Duplicate(decode_job_id(holder))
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
)


def fire_repeats(keys: QueueKeys, job_ids: Sequence[JobId]) -> Call[RepeatsFired]:
    """Enqueue due repeatable jobs that other clients registered, using one new id for each.

    Missed runs collapse into one occurrence. Safe to retry: ids that are already in use are skipped.
    """
    check_batch("jobs", job_ids)
    return Call(
        FIRE_REPEATS,
        (keys.repeat, keys.pending, keys.base),
        [JobId.parse(job_id) for job_id in job_ids],
        partial(_decode_fire_repeats, keys.queue),
        keys.queue,
    )


def _decode_fire_repeats(queue: str, reply: Reply) -> RepeatsFired:
    with suppress(MalformedReplyError):
        match reply:
            case [b"fired", (0 | 1) as more, list(entries), list(corrupt)]:
                return RepeatsFired(
                    tuple([_decode_repeat(item) for item in entries]),
                    more == 1,
                    tuple([decode_bytes(name) for name in corrupt]),
                )
            case _:
                pass
    raise reply_error(FIRE_REPEATS, queue, reply)


def _decode_repeat(entry: Reply) -> tuple[bytes, JobId]:
    match entry:
        case [name, job_id]:
            return decode_bytes(name), decode_job_id(job_id)
        case _:
            raise MalformedReplyError
