"""The records of a job's journal, and the verdicts of its transitions."""

import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Final

from msgspec import Struct

from echomq.protocol.ids import JobId

__all__ = [
    "MAX_RECORDS",
    "Journal",
    "JournalFull",
    "NewRecord",
    "Record",
    "RecordKind",
    "SignalSent",
    "Suspension",
    "parse_journal",
    "parse_record",
]

MAX_RECORDS: Final = 2000
"""How many steps a job can have, and how many signals. The values of each can total 1 MiB."""


class RecordKind(StrEnum):
    """What a record stands for, which determines its value.

    Attributes:
        RESULT: A function that has returned. The value is its result.
        CAUGHT: A call whose exception the task has gone past. The value is the exception, which later attempts get.
        FAILED: A call whose exception has ended an attempt, so it runs again. The value is the exception.
        SLEEP: A sleep, which ends at the due time.
        WAIT: A wait for a signal, which times out at the due time.
        RECEIVED: Such a wait that has ended. The value is the name of the signal's record, or empty after a timeout.
        REJECTED: The last signal of a name that had the wrong type for a wait. The value is its digest and the reason.
        WORKFLOW: A wait for a workflow. The value is its id.
        CURSOR: An iteration. The value is its position, or empty once it has ended.
        CHECKPOINT: The checkpoint. It has a row field of its own, which every attempt reads.
        SIGNAL: A signal that was sent to the job.
    """

    RESULT = "result"
    CAUGHT = "caught"
    FAILED = "failed"
    SLEEP = "sleep"
    WAIT = "wait"
    RECEIVED = "received"
    REJECTED = "rejected"
    WORKFLOW = "workflow"
    CURSOR = "cursor"
    CHECKPOINT = "checkpoint"
    SIGNAL = "signal"


_HEADER: Final = re.compile(rb"(\d{1,15}) (%b) (\d{1,16}) (\d{1,17}) " % "|".join(RecordKind).encode())


class NewRecord(Struct, frozen=True):
    """A step to store. A sleep or a wait ends after `delay_ms` if that is set, and otherwise at `due_ms`."""

    name: str
    kind: RecordKind
    value: bytes = b""
    delay_ms: int | None = None
    due_ms: int = 0

    @property
    def subject(self) -> str:
        """See `Record.subject`."""
        return self.name.partition("\t")[0]


class Record(Struct, frozen=True):
    """A stored step or signal.

    Attributes:
        name: The step's name, or the signal's name and digest with a space between them. After a tab, a failed call
            adds its number, and a rejection adds nothing.
        number: Counts the job's steps, or its signals, from 1.
        kind: What the record stands for.
        saved_at_ms: When it was last written.
        due_ms: When a sleep or a wait ends, or 0.
        value: The undecoded value.
    """

    name: str
    number: int
    kind: RecordKind
    saved_at_ms: int
    due_ms: int
    value: bytes

    @property
    def subject(self) -> str:
        """The name of the step or signal that the record is about."""
        return self.signal_name if self.kind is RecordKind.SIGNAL else self.name.partition("\t")[0]

    @property
    def signal_name(self) -> str:
        """The name of a signal, or of the one that ended a wait. Empty if the wait timed out."""
        key = self.value.decode(errors="replace") if self.kind is RecordKind.RECEIVED else self.name
        return key.partition(" ")[0]


class Journal(Struct, frozen=True, tag=True):
    """A job's journal, or the part of it that a call has written.

    Attributes:
        now_ms: The server's time, if it is known.
        steps: The steps, in the order of their first write.
        signals: The signals, in the order of their arrival.
        signal_count: The number of signals, including any that are malformed.
        revived_workflow: The last workflow that the job has waited for, if the job has since been dead and retried.
    """

    now_ms: int = 0
    steps: tuple[Record, ...] = ()
    signals: tuple[Record, ...] = ()
    signal_count: int = 0
    revived_workflow: bytes = b""

    @property
    def undelivered_signals(self) -> dict[str, str | None]:
        """Maps the record name of each signal that no wait has received to the reason for its rejection, if any."""
        received, reasons = set(), {}
        for step in self.steps:
            if step.kind is RecordKind.RECEIVED:
                received.add(step.value.decode(errors="replace"))
            elif step.kind is RecordKind.REJECTED:
                digest, _, reason = step.value.decode(errors="replace").partition(" ")
                reasons[f"{step.subject} {digest}"] = reason
        return {signal.name: reasons.get(signal.name) for signal in self.signals if signal.name not in received}


class Suspension(Struct, frozen=True):
    """What a step waits for: a time, a signal before that time, or a workflow.

    Attributes:
        step: The step's name.
        due_ms: When the wait ends.
        signals: The names of the signals that end it earlier.
        seen_signals: The `signal_count` of the journal in which the step has looked for them.
        workflow_id: The workflow to wait for instead.
        submission: The token that starts that workflow, if it is only a draft.
    """

    step: str
    due_ms: int = 0
    signals: tuple[str, ...] = ()
    seen_signals: int = 0
    workflow_id: str | None = None
    submission: bytes = b""

    def __str__(self) -> str:
        if self.workflow_id is not None:
            return f"waiting for workflow {self.workflow_id}"
        if self.signals:
            return f"waiting for the signal {' or '.join(self.signals)} in step {self.step!r}"
        return f"sleeping in step {self.step!r}"


class SignalSent(Struct, frozen=True):
    """The signal was stored.

    Attributes:
        job_id: The job.
        awaited_instead: The signals that the job is waiting for, if this is not one of them. Its name may be wrong.
    """

    job_id: JobId
    awaited_instead: tuple[str, ...] = ()


class JournalFull(Struct, frozen=True):
    """Nothing was stored, because the job has 2,000 steps or signals, or their values would exceed 1 MiB."""

    job_id: JobId


def parse_record(name: str, stored: bytes) -> Record | None:
    """Parse the value of a row field. Returns None if it is malformed, or of a kind that a later release has added."""
    if (header := _HEADER.match(stored)) is None:
        return None
    number, kind, saved_at, due = header.groups()
    return Record(name, int(number), RecordKind(kind.decode()), int(saved_at), int(due), stored[header.end() :])


def parse_journal(fields: Mapping[bytes, bytes], now_ms: int = 0) -> Journal:
    """Extract the journal from the fields of a row."""

    def records(prefix: bytes) -> tuple[Record, ...]:
        found = [
            parse_record(field[len(prefix) :].decode(errors="replace"), stored)
            for field, stored in fields.items()
            if field.startswith(prefix)
        ]
        return tuple(sorted(filter(None, found), key=lambda record: record.number))

    totals = re.fullmatch(rb"(\d{1,15}) \d+", fields.get(b"signals", b""))
    attempt, _, workflow_id = fields.get(b"awaited", b"").partition(b" ")
    revived = workflow_id if attempt == b"0" else b""
    return Journal(now_ms, records(b"step:"), records(b"signal:"), int(totals[1]) if totals else 0, revived)
