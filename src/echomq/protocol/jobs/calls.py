"""Transitions that manage existing jobs: cancel, remove, reprocess, reschedule and update.

The functions here do no I/O: they return a `Call`, which a client sends and then decodes into a verdict.

`Locked` and the other verdicts are described in `records.py`.
"""

from functools import partial
from typing import Final

from echomq.protocol.call import Arg, Call, Reply, Transition
from echomq.protocol.decoding import (
    UPDATE_VERDICTS,
    MalformedReplyError,
    StatusTable,
    decode_int,
    status_decoder,
)
from echomq.protocol.enqueue.records import Duplicate
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.records import (
    AlreadyDead,
    BehindBlocked,
    BehindOrdered,
    Cancelled,
    CancelRequested,
    Compensated,
    HasUndos,
    Locked,
    MovedToFront,
    NotDead,
    NotScheduled,
    Promoted,
    Removed,
    Reprocessed,
    Rescheduled,
    StateChanged,
)
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Gone, Stale, Token, Updated
from echomq.protocol.states import StoredState
from echomq.protocol.validation import check_bytes, check_due, check_token, truncate_utf8

CANCEL = Transition(
    name="cancel",
    keys=("job", "pending", "active", "schedule", "dead", "base"),
    args=("id", "reason", "state"),
    optional_args=1,
    idempotent=True,
)

MAX_REASON_BYTES: Final = 4096
"""Cancellation reasons are truncated to this many bytes of UTF-8."""

_CancelVerdict = Cancelled | CancelRequested | AlreadyDead | Gone | Locked
_CANCEL_VERDICTS: Final[StatusTable[_CancelVerdict]] = {
    b"cancelled": Cancelled,
    b"asked": CancelRequested,
    b"dead": AlreadyDead,
    b"gone": Gone,
    b"locked": Locked,
}


def cancel(
    keys: QueueKeys, job_id: JobId, *, reason: str = ""
) -> Call[Cancelled | CancelRequested | AlreadyDead | Gone | Locked]:
    """Delete a waiting job, or ask the worker to stop an active one.

    For an active job, the request is stored in the row and published on the `cancels` channel. A flow parent treats a
    cancelled child as failed. A corrupt job raises an error; use `remove` instead.

    Safe to retry: the second call returns `Gone`, or publishes the request again.
    """
    args = (job_id, truncate_utf8("reason", reason, MAX_REASON_BYTES))
    return CANCEL.for_job(keys, job_id, args, status_decoder(job_id, _CANCEL_VERDICTS))


def cancel_in_state(
    keys: QueueKeys, job_id: JobId, state: StoredState, *, reason: str = ""
) -> Call[Cancelled | CancelRequested | AlreadyDead | Gone | Locked | StateChanged]:
    """Like `cancel`, but only if the job is still in `state`. Safe to retry."""
    args = (job_id, truncate_utf8("reason", reason, MAX_REASON_BYTES), state.encode())
    verdicts: StatusTable[_CancelVerdict | StateChanged] = {**_CANCEL_VERDICTS, b"changed": StateChanged}
    return CANCEL.for_job(keys, job_id, args, status_decoder(job_id, verdicts))


REMOVE = Transition(
    name="remove",
    keys=("job", "pending", "active", "schedule", "dead", "dedup"),
    args=("id", "did", "state", "force"),
    optional_args=2,
    idempotent=True,
)


def remove(
    keys: QueueKeys, job_id: JobId, *, dedup_id: str | None = None, force: bool = False
) -> Call[Removed | Gone | Locked]:
    """Delete a job in any state, even a corrupt one, along with its log and stored result.

    If other jobs must not overlap with a running job, because of a limit or a unique key, the verdict is `Locked`; use
    `cancel` instead. Any other running job is deleted, and its worker gets `Gone` when it acknowledges.
    Without `force`, a job with outstanding undos is `Locked` too.

    `dedup_id` is released if it refers to this job. Safe to retry: the second call returns `Gone`.
    """
    # The script always takes this key, so the bare prefix is a placeholder when there is no deduplication id.
    dedup_key = keys.base + b"de:" if dedup_id is None else keys.dedup(dedup_id)
    return REMOVE.for_job(
        keys,
        job_id,
        (job_id, b"" if dedup_id is None else dedup_id.encode(), *((b"", b"1") if force else ())),
        status_decoder(job_id, {1: Removed, -1: Gone, "EMQLOCK": Locked, b"undo": Locked}),
        dedup=dedup_key,
    )


def remove_in_state(
    keys: QueueKeys, job_id: JobId, state: StoredState, *, force: bool = False
) -> Call[Removed | Gone | Locked | StateChanged | HasUndos]:
    """Like `remove`, but only if the job is still in `state`. A corrupt job matches every state. Safe to retry."""
    verdicts: StatusTable[Removed | Gone | Locked | StateChanged | HasUndos]
    verdicts = {1: Removed, -1: Gone, "EMQLOCK": Locked, b"changed": StateChanged, b"undo": HasUndos}
    args: tuple[JobId | bytes, ...] = (job_id, b"", state.encode(), *((b"1",) if force else ()))
    return REMOVE.for_job(keys, job_id, args, status_decoder(job_id, verdicts), dedup=keys.base + b"de:")


REPROCESS = Transition(
    name="reprocess",
    keys=("job", "dead", "pending"),
    args=("id", "fresh", "force"),
    optional_args=2,
    idempotent=True,
)


def reprocess(
    keys: QueueKeys, job_id: JobId, *, reset_attempts: bool = False, force: bool = False
) -> Call[Reprocessed | Compensated | Duplicate | NotDead | Locked | Gone]:
    """Make a dead job ready again.

    The verdict is `Duplicate` if the job has been replaced, either by a copy that runs again from a step or by a job
    with the same unique key.

    Without `reset_attempts`, a job that had used all its attempts gets only one more. Without `force`, a job that has
    undone its durable steps stays dead, and the verdict is `Compensated`.

    Safe to retry: the second call returns `NotDead`.
    """
    options = (b"1" if reset_attempts else b"", b"1") if force else (b"1",) if reset_attempts else ()
    return REPROCESS.for_job(
        keys,
        job_id,
        (job_id, *options),
        status_decoder(
            job_id,
            {
                1: Reprocessed,
                -1: Gone,
                "EMQSTATE": NotDead,
                b"duplicate": Duplicate,
                b"compensated": Compensated,
                b"locked": Locked,
            },
        ),
    )


RESCHEDULE = Transition(
    name="reschedule",
    keys=("job", "schedule", "wake"),
    optional_keys=1,
    args=("id", "mode", "value"),
    # A delay is relative to when the call arrives, so a retry would move the job again.
    idempotent=False,
)


def reschedule(
    keys: QueueKeys, job_id: JobId, *, delay_ms: int | None = None, at_ms: int | None = None
) -> Call[Rescheduled | NotScheduled | Gone]:
    """Change the due time of a scheduled job. Pass exactly one of `delay_ms` and `at_ms`.

    Not safe to retry with `delay_ms`, which would restart the delay.
    """
    args = (job_id, *check_due(delay_ms=delay_ms, at_ms=at_ms))
    return RESCHEDULE.for_job(keys, job_id, args, partial(_decode_reschedule, job_id))


def _decode_reschedule(job_id: JobId, reply: Reply) -> Rescheduled | NotScheduled | Gone:
    match reply:
        case [b"scheduled", due]:
            return Rescheduled(job_id, decode_int(due))
        case [b"not_scheduled"]:
            return NotScheduled(job_id)
        case [b"gone"]:
            return Gone(job_id)
        case _:
            raise MalformedReplyError


PROMOTE_NOW = Transition(
    name="promote_now",
    keys=("job", "schedule", "base"),
    args=("id",),
    idempotent=True,
)


def promote_now(keys: QueueKeys, job_id: JobId) -> Call[Promoted | NotScheduled | Gone]:
    """Make a scheduled job ready immediately. Safe to retry: the second call returns `NotScheduled`."""
    return PROMOTE_NOW.for_job(
        keys,
        job_id,
        (job_id,),
        status_decoder(job_id, {b"promoted": Promoted, b"not_scheduled": NotScheduled, b"gone": Gone}),
    )


MOVE_TO_FRONT = Transition(
    name="move_to_front",
    keys=("job", "base"),
    args=("id", "task"),
    idempotent=True,
)

_FrontVerdict = MovedToFront | BehindOrdered | BehindBlocked | StateChanged | Gone
_FRONT_VERDICTS: Final[StatusTable[_FrontVerdict]] = {
    b"first": MovedToFront,
    b"behind_ordered": BehindOrdered,
    b"behind_blocked": BehindBlocked,
    b"state_changed": StateChanged,
    b"gone": Gone,
}


def move_to_front(keys: QueueKeys, job_id: JobId, *, task: str | None = None) -> Call[_FrontVerdict]:
    """Put a pending job ahead of all others in its lane, until the job is next claimed.

    With `task`, the name of the job's task, the server can check whether other jobs already wait for an operator's
    limit on that task. Safe to retry.
    """
    return MOVE_TO_FRONT.for_job(keys, job_id, (job_id, (task or "").encode()), status_decoder(job_id, _FRONT_VERDICTS))


UPDATE_DATA = Transition(
    name="update_data",
    keys=("job",),
    args=("payload", "token"),
    optional_args=1,
    idempotent=True,
)


def update_data(
    keys: QueueKeys, job_id: JobId, payload: bytes, *, token: Token | None = None
) -> Call[Updated | Gone | Stale]:
    """Replace the payload that the job's next attempt receives.

    Workers should pass `token`; without it the write is not fenced. Safe to retry.
    """
    args: tuple[Arg, ...] = (check_bytes("payload", payload),)
    if token is not None:
        args = (*args, check_token(token))
    return UPDATE_DATA.for_job(keys, job_id, args, status_decoder(job_id, UPDATE_VERDICTS))
