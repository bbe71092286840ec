"""enqueue: admit one job that is ready to run (protocol 4.1).

enqueue_many: admit many jobs that are ready to run, all in one step (ours, docs/wire.md).

genqueue: admit one job that is ready to run into a lane (protocol 4.16.1).

schedule: admit one job that becomes ready at an instant (protocol 4.2).
"""

from collections.abc import Sequence
from functools import partial

from echomq.protocol.call import Arg, Call, Reply, Transition, reply_error
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys, check_lane
from echomq.protocol.records import Duplicate, Enqueued, NewJob, Scheduled
from echomq.protocol.validation import check_batch, check_bytes, check_due, check_max_attempts

__all__ = [
    "ENQUEUE",
    "ENQUEUE_MANY",
    "GENQUEUE",
    "SCHEDULE",
    "enqueue",
    "enqueue_at",
    "enqueue_in",
    "enqueue_many",
    "enqueue_uniform",
    "genqueue",
]


ENQUEUE = Transition(
    name="enqueue",
    keys=("job", "pending", "wake"),
    args=("id", "payload", "max_attempts"),
    optional_args=1,
    optional_keys=1,
    idempotent=True,
    section="4.1",
)


def enqueue(
    keys: QueueKeys, job_id: JobId, payload: bytes, *, max_attempts: int | None = None
) -> Call[Enqueued | Duplicate]:
    """Admit a job: gate its kind, refuse a duplicate, write its row, insert it into pending. All four or none.

    A parked worker is woken. `Duplicate` is a success for whoever repeats a call: a job of this id exists, and nothing
    changed. `max_attempts` is a cap of the job's own (our field); None leaves it to the worker. Safe to repeat until
    the job has completed: its row is the memory.
    """
    args: tuple[Arg, ...] = (job_id, check_bytes("payload", payload))
    if max_attempts is not None:
        args = (*args, check_max_attempts(max_attempts))
    return Call(ENQUEUE, (keys.job(job_id), keys.pending, keys.wake), args, partial(_decode_enqueue, job_id), job_id)


def _decode_enqueue(job_id: JobId, reply: Reply) -> Enqueued | Duplicate:
    if reply == 1:
        return Enqueued(job_id)
    if reply == 0:
        return Duplicate(job_id)
    raise reply_error(ENQUEUE, job_id, reply)


ENQUEUE_MANY = Transition(
    name="enqueue_many",
    keys=("pending", "base"),
    args=(),
    more_args=("id", "payload", "max_attempts", "group"),
    idempotent=True,
    section="ours",
)


def enqueue_many(keys: QueueKeys, jobs: Sequence[NewJob]) -> Call[tuple[Enqueued | Duplicate, ...]]:
    """Admit 1 to 1000 jobs. The answers stand in the order of the jobs; all that are new are admitted, or none is.

    `Duplicate` is a success for whoever repeats a call: a job of this id exists, or stands earlier in the batch, and
    nothing changed for it. Parked workers are woken, as many as can be of use. Raises `InvalidIdError` or `InvalidNameError`
    before anything is sent; `IdNamespaceError` or `WrongTypeError` for the whole batch, naming the job or the key at fault. Safe
    to repeat until a job has completed: its row is the memory.
    """
    check_batch("jobs", jobs)
    ids = tuple([JobId.parse(new.job_id) for new in jobs])
    args: list[Arg] = []
    for job, new in zip(ids, jobs, strict=True):
        cap = b"" if new.max_attempts is None else check_max_attempts(new.max_attempts)
        group = b"" if new.lane is None else check_lane(new.lane)
        args += (job, check_bytes("payload", new.payload), cap, group)
    return Call(
        ENQUEUE_MANY, (keys.pending, keys.base), args, partial(_decode_enqueue_many, keys.queue, ids), keys.queue
    )


def enqueue_uniform(
    keys: QueueKeys, jobs: Sequence[JobId], payloads: Sequence[bytes], *, max_attempts: int | None, lane: str | None
) -> Call[tuple[Enqueued | Duplicate, ...]]:
    """As `enqueue_many` of jobs that have cap and lane in common, for as many ids as payloads."""
    check_batch("jobs", jobs)
    if {*map(type, payloads)} != {bytes}:
        for payload in payloads:
            check_bytes("payload", payload)
    args = [b""] * (len(ENQUEUE_MANY.more_args) * len(jobs))
    args[0::4] = jobs
    args[1::4] = payloads
    if max_attempts is not None:
        args[2::4] = [b"%d" % check_max_attempts(max_attempts)] * len(jobs)
    if lane is not None:
        args[3::4] = [check_lane(lane)] * len(jobs)
    return Call(
        ENQUEUE_MANY,
        (keys.pending, keys.base),
        args,
        partial(_decode_enqueue_many, keys.queue, tuple(jobs)),
        keys.queue,
    )


def _decode_enqueue_many(queue: str, jobs: tuple[JobId, ...], reply: Reply) -> tuple[Enqueued | Duplicate, ...]:
    if reply == [1] * len(jobs):
        return tuple([Enqueued(job) for job in jobs])
    if isinstance(reply, list) and len(reply) == len(jobs) and all(word in (0, 1) for word in reply):
        return tuple([Enqueued(job) if word == 1 else Duplicate(job) for job, word in zip(jobs, reply, strict=True)])
    raise reply_error(ENQUEUE_MANY, queue, reply)


GENQUEUE = Transition(
    name="genqueue",
    keys=("job", "lane", "ring", "paused", "glimit", "gactive", "wake", "lanes"),
    args=("id", "payload", "group", "max_attempts"),
    optional_args=1,
    optional_keys=1,
    idempotent=True,
    section="4.16.1",
)


def genqueue(
    keys: QueueKeys, job_id: JobId, payload: bytes, *, lane: str, max_attempts: int | None = None
) -> Call[Enqueued | Duplicate]:
    """Admit a job into a lane: as `enqueue`, and a parked worker is woken if the lane can be served.

    `Duplicate` is a success for whoever repeats a call: a job of this id exists, in whatever lane, and nothing changed.
    Raises `InvalidNameError` for a name that is none, before anything is sent. Safe to repeat until the job has completed.
    """
    args: tuple[Arg, ...] = (job_id, check_bytes("payload", payload), check_lane(lane))
    if max_attempts is not None:
        args = (*args, check_max_attempts(max_attempts))
    return Call(
        GENQUEUE,
        (
            keys.job(job_id),
            keys.lane(lane),
            keys.ring,
            keys.paused,
            keys.group_limit,
            keys.group_active,
            keys.wake,
            keys.lanes,
        ),
        args,
        partial(_decode_genqueue, job_id),
        job_id,
    )


def _decode_genqueue(job_id: JobId, reply: Reply) -> Enqueued | Duplicate:
    match reply:
        case int(1):
            return Enqueued(job_id)
        case int(0):
            return Duplicate(job_id)
        case _:
            raise reply_error(GENQUEUE, job_id, reply)


SCHEDULE = Transition(
    name="schedule",
    keys=("job", "schedule", "wake"),
    args=("id", "payload", "mode", "value", "max_attempts", "group"),
    optional_args=2,
    optional_keys=1,
    idempotent=True,
    section="4.2",
)


def enqueue_at(
    keys: QueueKeys,
    job_id: JobId,
    payload: bytes,
    *,
    at_ms: int,
    lane: str | None = None,
    max_attempts: int | None = None,
) -> Call[Scheduled | Duplicate]:
    """Admit a job for the instant `at_ms`, Unix ms of the server's clock. An instant in the past is due at once.

    Then it is ready in its lane, or in the flat set without one. A parked worker is woken if no job is due earlier.
    `Duplicate` is a success for whoever repeats a call: a job of this id exists, and nothing changed. `max_attempts`
    is a cap of the job's own (our field); None leaves it to the worker. Safe to repeat until the job has completed.
    """
    return _admit(keys, job_id, payload, check_due(delay_ms=None, at_ms=at_ms), lane, max_attempts)


def enqueue_in(
    keys: QueueKeys,
    job_id: JobId,
    payload: bytes,
    *,
    delay_ms: int,
    lane: str | None = None,
    max_attempts: int | None = None,
) -> Call[Scheduled | Duplicate]:
    """Admit a job that becomes ready `delay_ms` from now, counted by the server. Else as `enqueue_at`."""
    return _admit(keys, job_id, payload, check_due(delay_ms=delay_ms, at_ms=None), lane, max_attempts)


def _admit(
    keys: QueueKeys, job_id: JobId, payload: bytes, due: tuple[bytes, int], lane: str | None, max_attempts: int | None
) -> Call[Scheduled | Duplicate]:
    args: tuple[Arg, ...] = (job_id, check_bytes("payload", payload), *due)
    cap: Arg = b"" if max_attempts is None else check_max_attempts(max_attempts)
    if lane is not None:
        args = (*args, cap, check_lane(lane))
    elif max_attempts is not None:
        args = (*args, cap)
    return Call(SCHEDULE, (keys.job(job_id), keys.schedule, keys.wake), args, partial(_decode_schedule, job_id), job_id)


def _decode_schedule(job_id: JobId, reply: Reply) -> Scheduled | Duplicate:
    match reply:
        case int(1):
            return Scheduled(job_id)
        case int(0):
            return Duplicate(job_id)
        case _:
            raise reply_error(SCHEDULE, job_id, reply)
