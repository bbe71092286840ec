"""Describe a job's steps and signals for the dashboard and the CLI, with secrets hidden."""

from contextlib import suppress
from datetime import UTC, datetime
from typing import Final, Literal

from msgspec import Struct

from echomq._utils.clock import from_unix_ms
from echomq._utils.redaction import Redactor
from echomq.errors import DecodeError
from echomq.protocol.steps.records import Record, RecordKind
from echomq.tasks import JobStatus
from echomq.tasks.serialization.exceptions import describe_exception
from echomq.tasks.serialization.results import decode_stored_result

__all__ = ["TimelineEntry", "describe_journal"]

_LATEST: Final = datetime.max.replace(tzinfo=UTC)
_FAILURES: Final = {RecordKind.FAILED: "failed", RecordKind.CAUGHT: "failed, and the task went on"}
_MAX_ENTRIES: Final = 100
_MAX_DECODED_BYTES: Final = 8 * 1024  # Redacting takes time, and a job can have many steps.


class TimelineEntry(Struct, frozen=True):
    """A step or a signal.

    Attributes:
        kind: Which of the two it is.
        name: Its name.
        summary: What it has done or is doing, such as `sleeps`.
        at: When that was recorded.
        until: When its sleep or wait ends, if it has one.
        value: Its result or value, if it has one.
        error: The exception of a failed step, or why a signal was rejected.
        is_waiting: Whether the job is waiting for this step.
    """

    kind: Literal["step", "signal"]
    name: str
    summary: str
    at: datetime
    until: datetime | None = None
    value: object = None
    error: str | None = None
    is_waiting: bool = False


def describe_journal(status: JobStatus, redactor: Redactor | None) -> tuple[list[TimelineEntry], int]:
    """Return the job's latest 100 steps and signals, oldest first, and the number of earlier ones.

    Without a redactor, nothing is hidden.
    """
    journal = status.journal
    undelivered = journal.undelivered_signals

    def hide(text: str, field: str = "step") -> str:
        return text if redactor is None else redactor.text(status.task, field, text)

    def describe(record: Record) -> TimelineEntry:
        is_signal = record.kind is RecordKind.SIGNAL
        name, error = record.subject, None
        if not is_signal:
            summary = _summarize(record, status)
            error = describe_exception(record.value) if record.kind in _FAILURES else None
        elif error := undelivered.get(record.name):
            summary = "was rejected"
        else:
            summary = "arrived, and no wait has received it" if record.name in undelivered else "arrived"
        has_value = is_signal or record.kind is RecordKind.RESULT
        return TimelineEntry(
            "signal" if is_signal else "step",
            hide(name),
            hide(summary),
            from_unix_ms(record.saved_at_ms) or _LATEST,
            from_unix_ms(record.due_ms) if record.due_ms else None,
            _show_value(name, record.value, status.task, redactor) if has_value else None,
            error and hide(error, "error"),
            is_waiting=not is_signal and record.name == status.waiting_step,
        )

    # Within a millisecond, a signal precedes the wait that has received it.
    steps = [step for step in journal.steps if step.kind is not RecordKind.REJECTED]
    records = sorted([*journal.signals, *steps], key=lambda record: record.saved_at_ms)
    return [describe(record) for record in records[-_MAX_ENTRIES:]], max(len(records) - _MAX_ENTRIES, 0)


def _summarize(step: Record, status: JobStatus) -> str:
    is_waiting = step.name == status.waiting_step
    match step.kind:
        case RecordKind.SLEEP:
            return "is sleeping" if is_waiting else "slept"
        case RecordKind.WAIT:
            return f"is waiting for {' or '.join(status.awaited_signals)}" if is_waiting else "began to wait"
        case RecordKind.RECEIVED:
            return f"received {step.signal_name}" if step.value else "timed out"
        case RecordKind.WORKFLOW:
            return f"started workflow {step.value.decode(errors='replace'):.40}"
        case RecordKind.CURSOR:
            return "finished an item" if step.value else "finished all items"
        case _:
            return _FAILURES.get(step.kind, "completed")


def _show_value(name: str, stored: bytes, task: str | None, redactor: Redactor | None) -> object:
    if len(stored) <= _MAX_DECODED_BYTES:
        with suppress(DecodeError):
            value = decode_stored_result(stored)
            if value is None or redactor is None:
                return value
            # The name can mark the value as a secret, and a hook that hides results must hide it too.
            return redactor.value(task, "result", redactor.value(task, name, value))
    return f"<{len(stored):,} bytes>"
