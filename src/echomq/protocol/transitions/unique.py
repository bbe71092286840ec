"""Transitions for unique jobs. See docs/protocol/unique.md."""

from functools import partial
from typing import Final

from echomq._utils.validation import check_number
from echomq.protocol.call import Arg, Call, Reply, Transition, reply_error
from echomq.protocol.decoding import decode_job_id
from echomq.protocol.ids import JobId
from echomq.protocol.keys import LaneName, QueueKeys, check_lane
from echomq.protocol.records import Duplicate, Enqueued, Scheduled, UniqueKey
from echomq.protocol.transitions.enqueue import ENQUEUE_UNIQUE, enqueue_error
from echomq.protocol.validation import check_bytes, check_due, check_limit, check_max_attempts, check_priority

__all__ = ["ENQUEUE_UNIQUE", "MAX_HOLD_MS", "SWEEP_UNIQUE", "enqueue_unique", "sweep_unique"]

MAX_HOLD_MS: Final = 10**12
"""The longest period or debounce delay, about 31 years."""


def enqueue_unique(
    keys: QueueKeys,
    job_id: JobId,
    payload: bytes,
    key: UniqueKey,
    *,
    lane: LaneName | None = None,
    delay_ms: int | None = None,
    at_ms: int | None = None,
    max_attempts: int | None = None,
    priority: int = 0,
) -> Call[Enqueued | Scheduled | Duplicate]:
    """Add a job, ready or with a due time, unless another job holds `key`. Safe to retry until the job completes.

    `Duplicate` names the holder, or `job_id` if that id exists.
    """
    is_ready = delay_ms is None and at_ms is None
    due: tuple[Arg, Arg] = (b"", b"") if is_ready else check_due(delay_ms=delay_ms, at_ms=at_ms)
    return Call(
        ENQUEUE_UNIQUE,
        (keys.job(job_id), keys.dedup(key.dedup_id), keys.unique, keys.schedule, keys.base),
        (
            job_id,
            check_bytes("payload", payload),
            b"" if max_attempts is None else check_max_attempts(max_attempts),
            b"" if lane is None else check_lane(lane),
            *due,
            key.dedup_id.encode(),
            key.rule.encode(),
            check_number("period_ms", key.period_ms, maximum=MAX_HOLD_MS),
            b"" if key.max_delay_ms is None else check_number("max_delay_ms", key.max_delay_ms, maximum=MAX_HOLD_MS),
            check_priority(priority),
        ),
        partial(_decode_enqueue_unique, keys.queue, job_id, Enqueued if is_ready else Scheduled),
        job_id,
    )


def _decode_enqueue_unique(
    queue: str, job_id: JobId, created: type[Enqueued | Scheduled], reply: Reply
) -> Enqueued | Scheduled | Duplicate:
    if reply == 1:
        return created(job_id)
    if reply == 0:
        return Duplicate(job_id)
    if isinstance(reply, bytes):
        return Duplicate(decode_job_id(reply))
    raise enqueue_error(ENQUEUE_UNIQUE, queue, job_id, reply)


SWEEP_UNIQUE = Transition(name="sweep_unique", keys=("unique", "base"), args=("recheck_ms", "limit"), idempotent=True)


def sweep_unique(keys: QueueKeys, *, recheck_ms: int, limit: int = 100) -> Call[int]:
    """Check up to `limit` unique keys, delete those that no job holds, and return how many were checked.

    The others are checked again after `recheck_ms`. Safe to retry.
    """
    args = (check_number("recheck_ms", recheck_ms, minimum=1, maximum=MAX_HOLD_MS), check_limit(limit))
    return Call(SWEEP_UNIQUE, (keys.unique, keys.base), args, partial(_decode_sweep_unique, keys.queue), keys.queue)


def _decode_sweep_unique(queue: str, reply: Reply) -> int:
    if isinstance(reply, int) and reply >= 0:
        return reply
    raise reply_error(SWEEP_UNIQUE, queue, reply)
