"""extend: move a leased job's lease forward, if the caller still holds it (protocol 4.12).

extend_many: move the leases of many jobs forward, to one common deadline (protocol 4.12).

begin: the last attempt of a job begins, and counts from here on (ours, docs/wire.md).

revisit: what earlier attempts of jobs left for this one (ours, docs/wire.md).

save_checkpoint: keep how far an attempt has come, for the next one (ours, docs/wire.md).

update_progress: write a job's progress and tell whoever listens (protocol 4.13, 5.1).

add_log: append a line to a job's log, and tell whoever listens (protocol 4.13).
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from echomq.protocol.call import Arg, Call, ErrorReply, Reply, Transition, reply_error
from echomq.protocol.decoding import MalformedReplyError, decode_bytes, decode_int, decode_job_ids, decode_per_job
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import AttemptInfo, Corrupt, Extended, Gone, Logged, NotExtended, Stale, Token, Updated
from echomq.protocol.validation import (
    check_batch,
    check_bytes,
    check_checkpoint,
    check_lease,
    check_number,
    check_progress,
    check_token,
)

__all__ = [
    "ADD_LOG",
    "BEGIN",
    "EXTEND",
    "EXTEND_MANY",
    "REVISIT",
    "SAVE_CHECKPOINT",
    "UPDATE_PROGRESS",
    "add_log",
    "extend",
    "extend_many",
    "get_attempt_info",
    "mark_started",
    "save_checkpoint",
    "update_progress",
]


EXTEND = Transition(
    name="extend",
    keys=("active", "job"),
    args=("id", "token", "lease_ms"),
    idempotent=True,
    section="4.12",
)


def extend(keys: QueueKeys, job_id: JobId, token: Token, *, lease_ms: int) -> Call[Extended | Gone | Stale]:
    """Ask to keep the job that is held: its lease ends `lease_ms` from now, on the server's clock.

    On `Stale`, stop at the next safe point and report nothing: the lease lapsed or another attempt runs. On `Gone`, the
    job was removed while it ran. Safe to repeat.
    """
    args = (job_id, check_token(token), check_lease(lease_ms))
    return Call(EXTEND, (keys.active, keys.job(job_id)), args, partial(_decode_extend, job_id), job_id)


def _decode_extend(job_id: JobId, reply: Reply) -> Extended | Gone | Stale:
    match reply:
        case int(1):
            return Extended(job_id)
        case int(-1):
            return Gone(job_id)
        case ErrorReply(code="EMQSTALE"):
            return Stale(job_id)
        case _:
            raise reply_error(EXTEND, job_id, reply)


EXTEND_MANY = Transition(
    name="extend_many",
    keys=("active",),
    args=("base", "lease_ms"),
    more_args=("id", "token"),
    idempotent=True,
    section="4.12",
)


def extend_many(keys: QueueKeys, jobs: Sequence[tuple[JobId, Token]], *, lease_ms: int) -> Call[NotExtended]:
    """Ask to keep 1 to 1000 jobs: their leases end `lease_ms` from now, on the server's clock.

    The answer names those that were not extended: stale, gone, not leased, or with a broken row. Stop these at the next
    safe point and report nothing. Safe to repeat.
    """
    check_batch("jobs", jobs)
    args: list[Arg] = [keys.base, check_lease(lease_ms)]
    for job, token in jobs:
        args += (JobId.parse(job), check_token(token))
    return Call(EXTEND_MANY, (keys.active,), args, partial(_decode_extend_many, keys.queue), keys.queue)


def _decode_extend_many(queue: str, reply: Reply) -> NotExtended:
    with suppress(MalformedReplyError):
        return NotExtended(decode_job_ids(reply))
    raise reply_error(EXTEND_MANY, queue, reply)


BEGIN = Transition(
    name="begin",
    keys=("active", "job"),
    args=("id", "token"),
    idempotent=True,
    section="ours",
)


def mark_started(keys: QueueKeys, job_id: JobId, token: Token) -> Call[Updated | Gone | Stale]:
    """Say that an attempt begins of which `revisit` told `lapsed`: should its lease lapse too, the job is dead.

    Until then a lapse spends no attempt, since what ended the worker was another job. On `Stale` and `Gone`, do not
    begin: the job is not the caller's any more. Safe to repeat.
    """
    args = (job_id, check_token(token))
    return Call(BEGIN, (keys.active, keys.job(job_id)), args, partial(_decode_begin, job_id), job_id)


def _decode_begin(job_id: JobId, reply: Reply) -> Updated | Gone | Stale:
    match reply:
        case [b"begun"]:
            return Updated(job_id)
        case [b"gone"]:
            return Gone(job_id)
        case [b"stale"]:
            return Stale(job_id)
        case _:
            raise reply_error(BEGIN, job_id, reply)


REVISIT = Transition(name="revisit", keys=("base",), args=(), more_args=("id",), idempotent=True, section="ours")

_Answer = AttemptInfo | Gone | Corrupt


def get_attempt_info(keys: QueueKeys, jobs: Sequence[JobId]) -> Call[tuple[AttemptInfo | Gone | Corrupt, ...]]:
    """Read of 1 to 1000 jobs what earlier attempts left: see `AttemptInfo`.

    For whoever has claimed them: on a first attempt there is nothing to read, so ask for those with a token above 1.
    The answers stand in the order of the jobs and may be fewer, at least one: behind 4 MiB of checkpoints the reply
    ends; ask again for the rest. `Gone`: there is no such job. `Corrupt`: another program replaced its row. Changes
    nothing, so it is safe to repeat.
    """
    check_batch("jobs", jobs)
    asked = tuple([JobId.parse(job) for job in jobs])
    return Call(REVISIT, (keys.base,), asked, partial(_decode_revisit, keys.queue, asked), keys.queue)


def _decode_revisit(queue: str, jobs: tuple[JobId, ...], reply: Reply) -> tuple[_Answer, ...]:
    with suppress(MalformedReplyError):
        return decode_per_job(jobs, reply, _one)
    raise reply_error(REVISIT, queue, reply)


def _one(job_id: JobId, said: Reply) -> _Answer:
    match said:
        case b"gone":
            return Gone(job_id)
        case b"broken":
            return Corrupt(job_id)
        case [unspent, checkpoint, cancel, unknown, lapsed, unbegun]:
            reason = None if cancel is None else decode_bytes(cancel).decode("utf-8", "replace")
            kept = None if checkpoint is None else decode_bytes(checkpoint)
            return AttemptInfo(
                job_id, decode_int(unspent), kept, reason, decode_int(unknown), decode_int(lapsed), decode_int(unbegun)
            )
        case _:
            raise MalformedReplyError


SAVE_CHECKPOINT = Transition(
    name="save_checkpoint",
    keys=("active", "job", "base"),
    args=("id", "token", "checkpoint"),
    idempotent=True,
    section="ours",
)


def save_checkpoint(keys: QueueKeys, job_id: JobId, token: Token, checkpoint: bytes) -> Call[Updated | Gone | Stale]:
    """Keep up to 64 KiB in the job's row in place of what was kept before; a later attempt gets it by `revisit`.

    It stays over retries, hand-backs, lapses and death, and goes with the row. On `Stale`, stop: this attempt was
    ended, or another one runs. On `Gone`, the job was completed or removed. Raises `PayloadTooLargeError`. A server that has
    reached its memory limit refuses it. Safe to repeat.
    """
    args = (job_id, check_token(token), check_checkpoint(checkpoint))
    return Call(
        SAVE_CHECKPOINT,
        (keys.active, keys.job(job_id), keys.base),
        args,
        partial(_decode_save_checkpoint, job_id),
        job_id,
    )


def _decode_save_checkpoint(job_id: JobId, reply: Reply) -> Updated | Gone | Stale:
    match reply:
        case [b"saved"]:
            return Updated(job_id)
        case [b"gone"]:
            return Gone(job_id)
        case [b"stale"]:
            return Stale(job_id)
        case _:
            raise reply_error(SAVE_CHECKPOINT, job_id, reply)


UPDATE_PROGRESS = Transition(
    name="update_progress",
    keys=("job",),
    args=("progress", "id", "base", "token"),
    optional_args=1,
    idempotent=True,
    section="4.13",
)


def update_progress(
    keys: QueueKeys, job_id: JobId, progress: bytes, *, token: Token | None = None
) -> Call[Updated | Gone | Stale]:
    """Write a job's progress, text as UTF-8 of at most 4 KiB, and publish it on the queue's channel as an event.

    The event is sent at most once: a server that does not let this user publish writes the progress all the same.
    Whoever runs the job gives the token, and on `Stale` stops: another attempt runs. Without one, whoever asks may. On
    `Gone`, there is no such job. Safe to repeat, though listeners hear it again.
    """
    args: tuple[Arg, ...] = (check_progress(progress), job_id, keys.base)
    if token is not None:
        args = (*args, check_token(token))
    return Call(UPDATE_PROGRESS, (keys.job(job_id),), args, partial(_decode_update_progress, job_id), job_id)


def _decode_update_progress(job_id: JobId, reply: Reply) -> Updated | Gone | Stale:
    match reply:
        case int(1):
            return Updated(job_id)
        case int(-1):
            return Gone(job_id)
        case ErrorReply(code="EMQSTALE"):
            return Stale(job_id)
        case _:
            raise reply_error(UPDATE_PROGRESS, job_id, reply)


ADD_LOG = Transition(
    name="add_log",
    keys=("job", "logs"),
    args=("line", "keep", "token"),
    optional_args=1,
    idempotent=False,
    section="4.13",
)


def add_log(
    keys: QueueKeys, job_id: JobId, line: bytes, *, keep: int | None = 1000, token: Token | None = None
) -> Call[Logged | Gone | Stale]:
    """Append a line to a job's log, of which the last `keep` lines are kept; None keeps all, without a bound.

    Whoever runs the job gives the token, and on `Stale` stops: another attempt runs. Without one, whoever asks may. On
    `Gone`, there is no such job. The log is deleted with the job. The line is published on the queue's events channel,
    one of more than 4096 bytes as an event without it. Not safe to repeat: the line would stand there twice.
    """
    args: tuple[Arg, ...] = (
        check_bytes("line", line),
        b"" if keep is None else check_number("keep", keep, minimum=1),
    )
    if token is not None:
        args = (*args, check_token(token))
    return Call(ADD_LOG, (keys.job(job_id), keys.job_logs(job_id)), args, partial(_decode_add_log, job_id), job_id)


def _decode_add_log(job_id: JobId, reply: Reply) -> Logged | Gone | Stale:
    match reply:
        case int(-1):
            return Gone(job_id)
        case int(lines) if lines > 0:
            return Logged(job_id, lines)
        case ErrorReply(code="EMQSTALE"):
            return Stale(job_id)
        case _:
            raise reply_error(ADD_LOG, job_id, reply)
