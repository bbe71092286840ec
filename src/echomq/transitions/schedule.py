"""schedule: admit one job that becomes ready at an instant (protocol 4.2)."""

from functools import partial

from echomq.ids import JobId
from echomq.keys import QueueKeys, check_lane
from echomq.records import Duplicate, Scheduled
from echomq.resp.reply import Reply
from echomq.transitions.call import Arg, Call, Transition, reply_error
from echomq.transitions.checks import check_bytes, check_due, check_max_attempts

__all__ = ["SCHEDULE", "enqueue_at", "enqueue_in"]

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
    return Call(SCHEDULE, (keys.job(job_id), keys.schedule, keys.wake), args, partial(_answer, job_id), job_id)


def _answer(job_id: JobId, reply: Reply) -> Scheduled | Duplicate:
    match reply:
        case int(1):
            return Scheduled(job_id)
        case int(0):
            return Duplicate(job_id)
        case _:
            raise reply_error(SCHEDULE, job_id, reply)
