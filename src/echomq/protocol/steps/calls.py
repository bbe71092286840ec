"""Transitions for durable steps, sleeps and signals."""

import hashlib
from functools import partial
from typing import Final

from echomq._utils.validation import check_number
from echomq.errors import PayloadTooLargeError
from echomq.protocol.ack.calls import decode_delay
from echomq.protocol.ack.records import Delayed
from echomq.protocol.call import Call, MalformedReplyError, Reply, Transition
from echomq.protocol.decoding import StatusTable, decode_fields, status_decoder
from echomq.protocol.enqueue.records import Duplicate
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.records import Locked
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Gone, Stale, Token, Updated
from echomq.protocol.steps.records import (
    Journal,
    JournalFull,
    NewRecord,
    RecordKind,
    SignalSent,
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
)

__all__ = [
    "LOAD_JOURNAL",
    "MAX_SIGNAL_BYTES",
    "SAVE_STEP",
    "SEND_SIGNAL",
    "SUSPEND",
    "SignalResult",
    "load_journal",
    "save_step",
    "send_signal",
    "suspend",
]

MAX_SIGNAL_BYTES: Final = 64 * 1024
"""Keeps a single signal from using up the space of all."""

SignalResult = SignalSent | Duplicate | JournalFull | Locked | Gone
"""The return type of `JobHandle.signal`."""


SAVE_STEP = Transition(
    name="save_step",
    keys=("active", "job", "base"),
    args=("id", "token", "name", "kind", "mode", "value", "data"),
    idempotent=True,
    confirm="always",
)


def save_step(
    keys: QueueKeys, job_id: JobId, token: Token, record: NewRecord
) -> Call[Journal | Updated | JournalFull | Gone | Stale]:
    """Add a step to the job's journal or replace it, and return a journal with only that step.

    A checkpoint returns `Updated`. Safe to retry.
    """
    value = check_checkpoint(record.value) if record.kind is RecordKind.CHECKPOINT else record.value
    due = check_due(delay_ms=record.delay_ms, at_ms=record.due_ms if record.delay_ms is None else None)
    check_step_name(record.subject)
    args = (job_id, check_token(token), record.name.encode(), record.kind.encode(), *due, check_bytes("value", value))
    return SAVE_STEP.for_job(keys, job_id, args, partial(_decode_save_step, job_id, record))


def _decode_save_step(job_id: JobId, sent: NewRecord, reply: Reply) -> Journal | Updated | JournalFull | Gone | Stale:
    match reply:
        case [b"saved", bytes(header)] if record := parse_record(sent.name, header + sent.value):
            return Journal(record.saved_at_ms, (record,))
        case [b"saved"]:
            return Updated(job_id)
        case [b"full"]:
            return JournalFull(job_id)
        case [b"gone"]:
            return Gone(job_id)
        case [b"stale"]:
            return Stale(job_id)
        case _:
            raise MalformedReplyError


LOAD_JOURNAL = Transition(name="load_journal", keys=("job",), args=(), idempotent=True)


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
    args=("id", "token", "step", "due", "signals", "seen"),
    idempotent=True,
)


def suspend(keys: QueueKeys, job_id: JobId, token: Token, wait: Suspension) -> Call[Delayed | Gone | Stale]:
    """End an attempt without counting it, and run the job again at a time or when a signal arrives.

    Safe to retry: the second call returns `Stale`.
    """
    signals = "".join([f"\n{check_signal_name(name)}" for name in wait.signals]).encode()
    step, due = check_step_name(wait.step).encode(), check_number("due_ms", wait.due_ms)
    args = (job_id, check_token(token), step, due, signals, check_number("seen_signals", wait.seen_signals))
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
    args=("id", "name", "digest", "value"),
    idempotent=True,
    retry="resend",
    confirm="always",
)


def send_signal(keys: QueueKeys, job_id: JobId, name: str, value: bytes) -> Call[SignalResult]:
    """Store a signal of at most 64 KiB, and wake the job if it is waiting for it.

    Safe to retry: the same name and value return `Duplicate`.
    """
    if len(check_bytes("value", value)) > MAX_SIGNAL_BYTES:
        raise PayloadTooLargeError("signal", len(value), MAX_SIGNAL_BYTES)
    args = (job_id, check_signal_name(name).encode(), hashlib.sha256(value).hexdigest()[:24].encode(), value)
    return SEND_SIGNAL.for_job(keys, job_id, args, partial(_decode_send_signal, job_id))


def _decode_send_signal(job_id: JobId, reply: Reply) -> SignalResult:
    match reply:
        case [b"sent", bytes(awaited)]:
            return SignalSent(job_id, tuple(awaited.decode(errors="replace").split()))
        case _:
            return status_decoder(job_id, _SIGNAL_VERDICTS)(reply)
