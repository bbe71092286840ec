"""cancel: take a job back: one that waits is deleted, one that runs is told to stop (ours, docs/wire.md).

remove: delete a job from wherever it is (protocol 4.14).

reprocess: make a dead job ready again (protocol 4.15).

reprocess_many: make a slice of the dead jobs ready again (ours, docs/wire.md).

reschedule: let a scheduled job wait for another instant (ours, docs/wire.md).

promote_now: make one scheduled job ready at once (ours, docs/wire.md).

update_data: replace a job's payload (protocol 4.13).
"""

import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from echomq.errors import InvalidOptionError
from echomq.protocol.call import Arg, Call, ErrorReply, Reply, Transition, reply_error
from echomq.protocol.decoding import MalformedReplyError, decode_id_cursor, decode_int
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import (
    AlreadyDead,
    Cancelled,
    CancelRequested,
    Gone,
    Locked,
    NotDead,
    NotScheduled,
    Promoted,
    Removed,
    Reprocessed,
    ReprocessedMany,
    Rescheduled,
    Stale,
    Token,
    Updated,
)
from echomq.protocol.validation import check_bytes, check_due, check_limit, check_token, truncate_utf8

__all__ = [
    "CANCEL",
    "MAX_REASON_BYTES",
    "PROMOTE_NOW",
    "REMOVE",
    "REPROCESS",
    "REPROCESS_MANY",
    "RESCHEDULE",
    "UPDATE_DATA",
    "cancel",
    "promote_now",
    "remove",
    "reprocess",
    "reprocess_many",
    "reschedule",
    "update_data",
]


CANCEL = Transition(
    name="cancel",
    keys=("job", "pending", "active", "schedule", "dead", "base"),
    args=("id", "reason"),
    idempotent=True,
    section="ours",
)

MAX_REASON_BYTES: Final = 4096
"""The longest reason that is kept, in bytes of UTF-8. The rest is cut off."""

_Answer = Cancelled | CancelRequested | AlreadyDead | Gone | Locked
_ANSWERS: Final[dict[bytes, Callable[[JobId], _Answer]]] = {
    b"cancelled": Cancelled,
    b"asked": CancelRequested,
    b"dead": AlreadyDead,
    b"gone": Gone,
    b"locked": Locked,
}


def cancel(
    keys: QueueKeys, job_id: JobId, *, reason: str = ""
) -> Call[Cancelled | CancelRequested | AlreadyDead | Gone | Locked]:
    """Take a job back, whatever attempts it has left. The reason is text, cut to 4 KiB of UTF-8.

    `Cancelled`: it waited, and is deleted with all it has. `CancelRequested`: it is leased; the row says so, to whoever
    asks by `revisit`, and the queue's channel `cancels` tells its worker, which ends it. The event is sent at most
    once: on a server that does not let this user publish, the row says it all the same. `AlreadyDead`: it is dead already.
    `Gone`: it was completed or removed. `Locked`: a worker of another speaker holds it; try again later. In the last
    three cases nothing changed. A flow parent is told of a cancelled child as of a dead one.

    A damaged job is refused with an error; `remove` clears it away. Safe to repeat: the second answer is `Gone`, or
    `CancelRequested` once more, which tells the worker again.
    """
    sets = (keys.pending, keys.active, keys.schedule, keys.dead)
    args = (job_id, truncate_utf8("reason", reason, MAX_REASON_BYTES))
    return Call(CANCEL, (keys.job(job_id), *sets, keys.base), args, partial(_decode_cancel, job_id), job_id)


def _decode_cancel(job_id: JobId, reply: Reply) -> _Answer:
    match reply:
        case [bytes() as word] if word in _ANSWERS:
            return _ANSWERS[word](job_id)
        case _:
            raise reply_error(CANCEL, job_id, reply)


REMOVE = Transition(
    name="remove",
    keys=("job", "pending", "active", "schedule", "dead", "dedup"),
    args=("id", "did"),
    idempotent=True,
    section="4.14",
)


def remove(keys: QueueKeys, job_id: JobId, *, dedup_id: str | None = None) -> Call[Removed | Gone | Locked]:
    """Delete a job wherever it is, with its log and its kept result; `dedup_id` is freed if it names this job.

    A job that runs is deleted as well: its holder is told `Gone` when it settles. On `Locked`, a worker of another
    speaker holds it: nothing changed, try again later. On `Gone`, there is no such job. A row that another program
    replaced is cleared away. A flow parent is not told. Raises `InvalidNameError` for a dedup id outside its characters.
    Safe to repeat: the second answer is `Gone`.
    """
    dedup_key = keys.base + b"de:" if dedup_id is None else keys.dedup(dedup_id)
    return Call(
        REMOVE,
        (keys.job(job_id), keys.pending, keys.active, keys.schedule, keys.dead, dedup_key),
        (job_id, b"" if dedup_id is None else dedup_id.encode()),
        partial(_decode_remove, job_id),
        job_id,
    )


def _decode_remove(job_id: JobId, reply: Reply) -> Removed | Gone | Locked:
    match reply:
        case int(1):
            return Removed(job_id)
        case int(-1):
            return Gone(job_id)
        case ErrorReply(code="EMQLOCK"):
            return Locked(job_id)
        case _:
            raise reply_error(REMOVE, job_id, reply)


REPROCESS = Transition(
    name="reprocess",
    keys=("job", "dead", "pending"),
    args=("id", "fresh"),
    optional_args=1,
    idempotent=True,
    section="4.15",
)


def reprocess(keys: QueueKeys, job_id: JobId, *, reset_attempts: bool = False) -> Call[Reprocessed | NotDead | Gone]:
    """Make a dead job ready again, in its own place.

    With `reset_attempts` its cap counts anew; without it the first failure kills it again, unless its cap was raised. On
    `NotDead`, nothing changed. On `Gone`, there is no such job. Safe to repeat: the second answer is `NotDead`.
    """
    args = (job_id, b"1") if reset_attempts else (job_id,)
    return Call(
        REPROCESS, (keys.job(job_id), keys.dead, keys.pending), args, partial(_decode_reprocess, job_id), job_id
    )


def _decode_reprocess(job_id: JobId, reply: Reply) -> Reprocessed | NotDead | Gone:
    match reply:
        case int(1):
            return Reprocessed(job_id)
        case int(-1):
            return Gone(job_id)
        case ErrorReply(code="EMQSTATE"):
            return NotDead(job_id)
        case _:
            raise reply_error(REPROCESS, job_id, reply)


REPROCESS_MANY = Transition(
    name="reprocess_many",
    keys=("dead", "base"),
    args=("limit", "after", "fresh", "spared"),
    optional_args=1,
    idempotent=True,
    section="ours",
)

_WORD: Final = re.compile(r"[a-z]+")


def reprocess_many(
    keys: QueueKeys,
    *,
    limit: int = 100,
    after: JobId | None = None,
    reset_attempts: bool = False,
    skip_reasons: Sequence[str] = (),
) -> Call[ReprocessedMany]:
    """Look at up to `limit` dead jobs, 1 to 1000, oldest first, and make each ready again as `reprocess` does.

    Call again with the `after` of the answer until that is None. Jobs with a broken row stay, and so do those whose
    last error begins with a word of `skip_reasons` and a colon: `cancelled` or `expired`. Safe to repeat.
    """
    args = (check_limit(limit), b"" if after is None else JobId.parse(after), b"1" if reset_attempts else b"")
    words = (_words(skip_reasons),) if skip_reasons else ()
    return Call(
        REPROCESS_MANY, (keys.dead, keys.base), (*args, *words), partial(_decode_reprocess_many, keys.queue), keys.queue
    )


def _words(spared: Sequence[str]) -> bytes:
    if isinstance(spared, str) or not all(isinstance(word, str) and _WORD.fullmatch(word) for word in spared):
        raise InvalidOptionError("spared", spared, "a sequence of words, such as cancelled and expired")
    return " ".join(spared).encode()


def _decode_reprocess_many(queue: str, reply: Reply) -> ReprocessedMany:
    with suppress(MalformedReplyError):
        match reply:
            case [b"reprocessed", int(count), after]:
                return ReprocessedMany(count, decode_id_cursor(after))
            case _:
                pass
    raise reply_error(REPROCESS_MANY, queue, reply)


RESCHEDULE = Transition(
    name="reschedule",
    keys=("job", "schedule", "wake"),
    optional_keys=1,
    args=("id", "mode", "value"),
    # A delay counts from the instant at which the call arrives, so the second call moves the job once more.
    idempotent=False,
    section="ours",
)


def reschedule(
    keys: QueueKeys, job_id: JobId, *, delay_ms: int | None = None, at_ms: int | None = None
) -> Call[Rescheduled | NotScheduled | Gone]:
    """Let a scheduled job wait until `delay_ms` from now, or until `at_ms`, Unix ms: exactly one of the two.

    `NotScheduled` means that it stands elsewhere: nothing changed. With `at_ms` it is safe to repeat while the job is
    still scheduled; with `delay_ms` the second call counts from its own instant, so the transition says it is not.
    """
    args = (job_id, *check_due(delay_ms=delay_ms, at_ms=at_ms))
    return Call(
        RESCHEDULE, (keys.job(job_id), keys.schedule, keys.wake), args, partial(_decode_reschedule, job_id), job_id
    )


def _decode_reschedule(job_id: JobId, reply: Reply) -> Rescheduled | NotScheduled | Gone:
    with suppress(MalformedReplyError):
        match reply:
            case [b"scheduled", due]:
                return Rescheduled(job_id, decode_int(due))
            case [b"not_scheduled"]:
                return NotScheduled(job_id)
            case [b"gone"]:
                return Gone(job_id)
            case _:
                pass
    raise reply_error(RESCHEDULE, job_id, reply)


PROMOTE_NOW = Transition(
    name="promote_now",
    keys=("job", "schedule", "base"),
    args=("id",),
    idempotent=True,
    section="ours",
)


def promote_now(keys: QueueKeys, job_id: JobId) -> Call[Promoted | NotScheduled | Gone]:
    """Make a scheduled job ready at once, in its own place, whenever it would be due.

    `NotScheduled` means that it stands elsewhere: nothing changed. Safe to repeat: the second answer is `NotScheduled`.
    """
    return Call(
        PROMOTE_NOW,
        (keys.job(job_id), keys.schedule, keys.base),
        (job_id,),
        partial(_decode_promote_now, job_id),
        job_id,
    )


def _decode_promote_now(job_id: JobId, reply: Reply) -> Promoted | NotScheduled | Gone:
    match reply:
        case [b"promoted"]:
            return Promoted(job_id)
        case [b"not_scheduled"]:
            return NotScheduled(job_id)
        case [b"gone"]:
            return Gone(job_id)
        case _:
            raise reply_error(PROMOTE_NOW, job_id, reply)


UPDATE_DATA = Transition(
    name="update_data",
    keys=("job",),
    args=("payload", "token"),
    optional_args=1,
    idempotent=True,
    section="4.13",
)


def update_data(
    keys: QueueKeys, job_id: JobId, payload: bytes, *, token: Token | None = None
) -> Call[Updated | Gone | Stale]:
    """Replace a job's payload; the next attempt gets it.

    Whoever runs the job gives the token, and on `Stale` stops: another attempt runs. Without one, whoever asks may. On
    `Gone`, there is no such job. Safe to repeat.
    """
    args: tuple[Arg, ...] = (check_bytes("payload", payload),)
    if token is not None:
        args = (*args, check_token(token))
    return Call(UPDATE_DATA, (keys.job(job_id),), args, partial(_decode_update_data, job_id), job_id)


def _decode_update_data(job_id: JobId, reply: Reply) -> Updated | Gone | Stale:
    match reply:
        case int(1):
            return Updated(job_id)
        case int(-1):
            return Gone(job_id)
        case ErrorReply(code="EMQSTALE"):
            return Stale(job_id)
        case _:
            raise reply_error(UPDATE_DATA, job_id, reply)
