"""Transitions for durable steps, sleeps and signals.

A job's *journal* stores the outcome of each call such as `ctx.step` or `ctx.sleep`, so that a later attempt does not
repeat it. It also stores *signals*, the messages that are sent to the job. `__init__.py` has the stored format.

The functions here do no I/O: they return a `Call`, which a client sends and then decodes into a verdict.

When a task has to wait, its worker *suspends* the job: the attempt ends, and a later attempt runs the task again from
the start, with the finished calls answered from the journal. An *undo* reverses a finished step if the job fails for
good.
"""

import hashlib
from collections.abc import Sequence
from functools import partial
from typing import Final

from echomq._utils.clock import SYSTEM_RANDOM
from echomq._utils.validation import check_number
from echomq.errors import InvalidOptionError, PayloadTooLargeError
from echomq.protocol.ack.calls import MAX_ERROR_BYTES, decode_delay
from echomq.protocol.ack.records import Delayed
from echomq.protocol.call import Arg, Call, MalformedReplyError, Reply, Transition
from echomq.protocol.decoding import StatusTable, decode_fields, decode_job_id, status_decoder
from echomq.protocol.enqueue.calls import encode_job, queue_full_error
from echomq.protocol.enqueue.records import Duplicate, Enqueued, NewJob, UniqueKey
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.records import Locked, StateChanged
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Gone, Stale, Token, Updated
from echomq.protocol.steps.records import (
    MIN_STEP_BYTES,
    Journal,
    JournalFull,
    NewRecord,
    Record,
    RecordKind,
    Replaced,
    SignalSent,
    StepFinished,
    StepMissing,
    Suspension,
    parse_journal,
    parse_record,
)
from echomq.protocol.validation import (
    check_bytes,
    check_checkpoint,
    check_due,
    check_signal_name,
    check_step_name,
    check_token,
    truncate_utf8,
)

MAX_SIGNAL_BYTES: Final = 64 * 1024
"""Keeps a single signal from using up the space that all signals of a job share."""

_MAX_SENDER_LENGTH: Final = 150

SaveResult = Journal | Updated | StepFinished | StepMissing | JournalFull | Gone | Stale
"""The verdicts of `save_step`."""

SignalResult = SignalSent | Duplicate | JournalFull | Locked | Gone
"""What sending a signal results in."""


SAVE_STEP = Transition(
    name="save_step",
    keys=("active", "job", "base"),
    args=(
        *("id", "token", "name", "kind", "mode", "value", "data", "duration", "progress", "max_bytes"),
        *("undo", "after", "place", "not_before"),
    ),
    optional_args=4,
    idempotent=True,
)


def save_step(
    keys: QueueKeys, job_id: JobId, token: Token, record: NewRecord, max_bytes: int = MIN_STEP_BYTES
) -> Call[SaveResult]:
    """Add a step to the job's journal or replace an unfinished one, and return a journal with only that step.

    A record of the kind `CHECKPOINT` or `STAGE` is stored in a field of its own, and the verdict is then `Updated`.
    `max_bytes` limits the values of all steps of the job, and is raised to at least `MIN_STEP_BYTES`. Safe to retry.
    """
    value = check_checkpoint(record.value) if record.kind is RecordKind.CHECKPOINT else record.value
    # A record never has both a due time and a revival number, so one stored field holds either.
    due = check_due(
        delay_ms=record.delay_ms, at_ms=record.due_ms or record.revival if record.delay_ms is None else None
    )
    check_step_name(record.subject)
    args = (job_id, check_token(token), record.name.encode(), record.kind.encode(), *due, check_bytes("value", value))
    options: tuple[bytes | int, ...] = (
        check_number("duration_ms", record.duration_ms),
        int(record.is_progress),
        max(check_number("max_bytes", max_bytes), MIN_STEP_BYTES),
        record.undo.encode(),
        encode_after(record),
        record.place.encode(),
        *([check_number("not_before_ms", record.not_before_ms)] if record.not_before_ms else []),
    )
    return SAVE_STEP.for_job(keys, job_id, (*args, *options), partial(decode_save_step, job_id, record))


def encode_after(record: NewRecord) -> bytes:
    """Return the argument that names the last outcome that the attempt stored before this record.

    If a failover has lost that outcome, the server rejects the record, so that the journal never has a gap.
    """
    return b"" if record.after is None else f"{record.after.kind} {record.after.name}".encode()


def decode_save_step(job_id: JobId, sent: NewRecord, reply: Reply) -> SaveResult:
    """Decode the reply to the write of a step."""
    match reply:
        # The server only returns the start of the stored record, because the caller already has the value.
        case [b"saved", bytes(header)] if record := parse_record(sent.name, header + sent.value, sent.place):
            return Journal(record.saved_at_ms, (record,))
        case [b"saved"]:
            return Updated(job_id)
        case [b"finished"]:
            return StepFinished(job_id)
        case [b"missing"]:
            return StepMissing(job_id)
        case [b"full"]:
            return JournalFull(job_id)
        case [b"gone"]:
            return Gone(job_id)
        case [b"stale"]:
            return Stale(job_id)
        case _:
            raise MalformedReplyError


LOAD_JOURNAL = Transition(name="load_journal", keys=("job",), args=(), idempotent=True, effect="read")


def load_journal(keys: QueueKeys, job_id: JobId) -> Call[Journal]:
    """Read a job's steps and signals. The journal of a job that does not exist is empty. Read-only."""
    return LOAD_JOURNAL.for_job(keys, job_id, (), _decode_load_journal)


def _decode_load_journal(reply: Reply) -> Journal:
    match reply:
        case [int(now_ms), fields]:
            return parse_journal(decode_fields(fields), now_ms)
        case _:
            raise MalformedReplyError


SUSPEND = Transition(
    name="suspend",
    keys=("job", "active", "schedule", "base"),
    args=("id", "token", "reason", "detail", "due", "seen", "failure", "cleanup"),
    idempotent=True,
)


def suspend(
    keys: QueueKeys, job_id: JobId, token: Token, wait: Suspension, error: str = ""
) -> Call[Delayed | Gone | Stale]:
    """End an attempt without counting it, and run the job again once its wait is over.

    If the job waits to retry a failed step, `error` is the error of that step.

    Safe to retry: the second call returns `Stale`.
    """
    check_step_name(wait.step)
    for name in wait.signals:
        check_signal_name(name)
    stored, due, seen = wait.to_wait(), check_number("due_ms", wait.due_ms), check_number("seen", wait.seen_signals)
    failure = truncate_utf8("error", error, MAX_ERROR_BYTES)
    args = (
        job_id,
        check_token(token),
        stored.kind.encode(),
        stored.detail.encode(),
        due,
        seen,
        failure,
        int(wait.is_cleanup),
    )
    return SUSPEND.for_job(keys, job_id, args, partial(decode_delay, job_id))


_SIGNAL_VERDICTS: Final[StatusTable[SignalResult]] = {
    b"sent": SignalSent,
    b"duplicate": Duplicate,
    b"full": JournalFull,
    b"locked": Locked,
    b"gone": Gone,
}

SEND_SIGNAL = Transition(
    name="send_signal",
    keys=("job", "schedule", "base"),
    args=("id", "name", "identity", "value", "due_ms"),
    optional_args=1,
    idempotent=True,
    retry="resend",
)


def send_signal(
    keys: QueueKeys,
    job_id: JobId,
    name: str,
    value: bytes,
    *,
    key: str | None = None,
    sender: str = "",
    due_ms: int | None = None,
) -> Call[SignalResult | Replaced]:
    """Store a signal of at most 64 KiB, and wake the job if it is waiting for it.

    Safe to retry: the same name and key return `Duplicate`. Without a key, the call gets a random one.

    `due_ms` is the timeout of a wait. If that time has passed, the signal is dated back to it, so that the wait still
    receives the signal.
    """
    check_signal(name, value, key)
    key = key or SYSTEM_RANDOM.token_hex(16)
    identity = hashlib.sha256(key.encode(errors="replace")).hexdigest()[:24]
    stored = b"%b\0%b" % (value, sender[:_MAX_SENDER_LENGTH].encode(errors="replace"))
    args: tuple[Arg, ...] = (job_id, name.encode(), identity.encode(), stored)
    if due_ms is not None:
        args += (due_ms,)
    return SEND_SIGNAL.for_job(keys, job_id, args, partial(_decode_send_signal, job_id))


def check_signal(name: str, value: bytes, key: str | None) -> None:
    """Raise a `ValidationError` unless `send_signal` accepts these arguments."""
    check_signal_name(name)
    if len(check_bytes("value", value)) > MAX_SIGNAL_BYTES:
        raise PayloadTooLargeError("signal", len(value), MAX_SIGNAL_BYTES)
    if key is not None and not (isinstance(key, str) and key):
        raise InvalidOptionError("key", key, "a string that is not empty")


def _decode_send_signal(job_id: JobId, reply: Reply) -> SignalResult | Replaced:
    match reply:
        case [b"rerun", bytes(copy_id)]:
            return Replaced(decode_job_id(copy_id))
        case [b"sent", bytes(awaited)]:
            return SignalSent(job_id, tuple(awaited.decode(errors="replace").split()))
        case _:
            return status_decoder(job_id, _SIGNAL_VERDICTS)(reply)


RERUN_JOB = Transition(
    name="rerun_job",
    keys=("job", "original", "dead", "base"),
    args=("id", "payload", "max_attempts", "group", "options", "did", "period_ms", "original_id", "seen"),
    more_args=("name", "kind", "saved_at", "duration", "place", "data"),
    idempotent=True,
)


def rerun_job(
    keys: QueueKeys,
    copy: NewJob,
    records: Sequence[Record],
    original_id: JobId,
    dead: tuple[int, Journal] | None = None,
) -> Call[Enqueued | Duplicate | StateChanged]:
    """Run an ended job again from a step, by adding a ready copy that starts with some of its steps and signals.

    If the original is dead, `dead` has its number of attempts and its journal as the caller read them. If the original
    has changed since, the verdict is `StateChanged`.

    Safe to retry: for a completed original, the second call returns `Duplicate`.
    """
    key = copy.unique or UniqueKey("")
    seen = "" if dead is None else f"{dead[0]} {dead[1].signal_count} {dead[1].rerun_as}"
    args: list[Arg] = [*encode_job(copy), key.dedup_id.encode(), key.period_ms, original_id, seen.encode()]
    for record in records:
        data = record.value + b"\0" + record.sender.encode() if record.kind is RecordKind.SIGNAL else record.value
        times = record.saved_at_ms, record.duration_ms
        args += (record.name.encode(), record.kind.encode(), *times, record.place.encode(), data)
    decode = partial(_decode_rerun_job, keys.queue, copy.job_id, original_id)
    return RERUN_JOB.for_job(keys, copy.job_id, args, decode, original=keys.job(original_id))


def _decode_rerun_job(
    queue: str, copy_id: JobId, original_id: JobId, reply: Reply
) -> Enqueued | Duplicate | StateChanged:
    match reply:
        case 1:
            return Enqueued(copy_id)
        case [b"duplicate"]:
            return Duplicate(copy_id)
        case [b"changed"]:
            return StateChanged(original_id)
        case _:
            raise queue_full_error(RERUN_JOB, queue, copy_id, reply)
