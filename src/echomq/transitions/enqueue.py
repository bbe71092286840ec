"""enqueue: admit one job that is ready to run (protocol 4.1)."""

from functools import partial

from echomq.ids import JobId
from echomq.keys import QueueKeys
from echomq.records import Duplicate, Enqueued
from echomq.resp.reply import Reply
from echomq.transitions.call import Arg, Call, Transition, reply_error
from echomq.transitions.checks import check_bytes, check_max_attempts

__all__ = ["ENQUEUE", "enqueue"]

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
    return Call(ENQUEUE, (keys.job(job_id), keys.pending, keys.wake), args, partial(_answer, job_id), job_id)


def _answer(job_id: JobId, reply: Reply) -> Enqueued | Duplicate:
    if reply == 1:
        return Enqueued(job_id)
    if reply == 0:
        return Duplicate(job_id)
    raise reply_error(ENQUEUE, job_id, reply)
