"""enqueue_many: admit many jobs that are ready to run, all in one step (ours, docs/wire.md)."""

from collections.abc import Sequence
from functools import partial

from echomq.ids import JobId
from echomq.keys import QueueKeys, check_lane
from echomq.records import Duplicate, Enqueued, NewJob
from echomq.resp.reply import Reply
from echomq.transitions.call import Arg, Call, Transition, reply_error
from echomq.transitions.checks import check_batch, check_bytes, check_max_attempts

__all__ = ["ENQUEUE_MANY", "enqueue_many", "enqueue_uniform"]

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
    return Call(ENQUEUE_MANY, (keys.pending, keys.base), args, partial(_answer, keys.queue, ids), keys.queue)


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
    return Call(ENQUEUE_MANY, (keys.pending, keys.base), args, partial(_answer, keys.queue, tuple(jobs)), keys.queue)


def _answer(queue: str, jobs: tuple[JobId, ...], reply: Reply) -> tuple[Enqueued | Duplicate, ...]:
    if reply == [1] * len(jobs):
        return tuple([Enqueued(job) for job in jobs])
    if isinstance(reply, list) and len(reply) == len(jobs) and all(word in (0, 1) for word in reply):
        return tuple([Enqueued(job) if word == 1 else Duplicate(job) for job, word in zip(jobs, reply, strict=True)])
    raise reply_error(ENQUEUE_MANY, queue, reply)
