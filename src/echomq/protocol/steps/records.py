"""The records of a job's journal, and the decoded replies of the server calls that write them.

The *journal* has a record for each call such as `ctx.step` or `ctx.sleep`, so that a later attempt does not repeat the
call. It also has a record for each *signal*, a message sent to the job. A record is a field of the job's row, such as
`step:charge`, with the value `<number> <kind> <saved at> <due>[+<duration>] <value>`.

An *undo* is a function that reverses a finished step if the job fails for good or is cancelled. The undo is
*outstanding* until it has run, after which the job is *compensated*. An *irreversible* step drops the undos of the
steps that finished before it. A *revival* is a retry of a dead job.
"""

import re
from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Final, Self

from msgspec import Struct
from msgspec.structs import replace

from echomq.protocol.ids import JobId
from echomq.protocol.waits import Wait, WaitKind

MAX_RECORDS: Final = 2000
"""How many steps a job can have, and how many signals."""

MIN_STEP_BYTES: Final = 1024 * 1024
"""The limit for the values of all steps of a job, unless the application's `max_payload_bytes` is higher."""

SMALL_VALUE_BYTES: Final = 256
"""A value of this size is stored even beyond that limit."""

IN_BRANCH: Final = "branch"
"""The `Record.place` of a step that runs in another thread or asyncio task than the task's own function."""

INSIDE: Final = "in "
"""The `Record.place` of a step inside another step or an iteration, followed by the name of the outermost one."""


class RecordKind(StrEnum):
    """What a record stands for, which determines its value.

    Attributes:
        RESULT: A function that has returned. The value is its result.
        RETRYING: A function that has raised, and is called again at the due time. The value has its exception.
        FAILED: A function that has no attempts left. The value has its exception, which later attempts get.
        DECLARED: A step that has an undo or is irreversible has begun. The outcome of its undo replaces this. The value
            is `IN_BRANCH` if it runs beside the task's own function.
        SLEEP: A sleep, which ends at the due time.
        SLEPT: A sleep that has ended.
        WAIT: A wait for a signal, which times out at the due time. The value describes the expected type.
        RECEIVED: Such a wait that has ended. The value is the name of the signal's record, or empty after a timeout.
        REJECTED: The last signal of a name that had the wrong type for a wait. The value is its id and the reason.
        WORKFLOW: A wait for a workflow. The value is its id.
        CURSOR: An iteration. The value is its position, or empty once it has ended.
        KEYS: The hashed keys of some finished items of an iteration.
        CHECKPOINT: The checkpoint. It has a row field of its own, which every attempt reads.
        STAGE: Whether the job is compensated. This has a row field of its own too.
        SIGNAL: A signal that was sent to the job.
    """

    RESULT = "result"
    RETRYING = "retrying"
    FAILED = "failed"
    DECLARED = "declared"
    SLEEP = "sleep"
    SLEPT = "slept"
    WAIT = "wait"
    RECEIVED = "received"
    REJECTED = "rejected"
    WORKFLOW = "workflow"
    CURSOR = "cursor"
    KEYS = "keys"
    CHECKPOINT = "checkpoint"
    STAGE = "stage"
    SIGNAL = "signal"

    @property
    def call(self) -> "RecordKind":
        """The kind that stands for every state of the same call, such as `SLEEP` for `SLEPT`."""
        return _CALLS.get(self, self)

    @property
    def is_outcome(self) -> bool:
        """Whether such a record keeps its kind for the rest of the attempt, so later steps can rely on it. Internal."""
        return self in _OUTCOMES

    @property
    def is_listed(self) -> bool:
        """Whether such a record stands for a call of its own, and is not a detail of another. Internal."""
        return self not in (RecordKind.DECLARED, RecordKind.KEYS, RecordKind.REJECTED, RecordKind.CHECKPOINT)


_CALLS: Final = {
    RecordKind.RETRYING: RecordKind.RESULT,
    RecordKind.FAILED: RecordKind.RESULT,
    RecordKind.SLEPT: RecordKind.SLEEP,
    RecordKind.RECEIVED: RecordKind.WAIT,
}
_OUTCOMES: Final = (RecordKind.RESULT, RecordKind.FAILED, RecordKind.SLEPT, RecordKind.RECEIVED, RecordKind.WORKFLOW)
_TIMED: Final = (RecordKind.RETRYING, RecordKind.SLEEP, RecordKind.WAIT)
_KINDS: Final = {kind.encode(): kind for kind in RecordKind}
_HEADER: Final = re.compile(rb"(\d{1,15}) (%b) (\d{1,16}) (\d{1,17})(?:\+(\d{1,17}))? " % b"|".join(_KINDS))


class UndoChange(StrEnum):
    """What the write of a record does to the job's outstanding undos.

    Attributes:
        NONE: Nothing.
        BEGIN: The step's function is about to be called, so its outcome is unsettled.
        UNDOABLE: The function has returned, so its undo is outstanding.
        IRREVERSIBLE: The function of an irreversible step has returned, so the undos of the finished steps are dropped.
        FAILED: The function has raised, so there is nothing to undo.
        UNDONE: The step's undo has returned, and the job is compensated.
    """

    NONE = ""
    BEGIN = "begin"
    UNDOABLE = "undoable"
    IRREVERSIBLE = "irreversible"
    FAILED = "failed"
    UNDONE = "undone"


def undo_name(step: str) -> str:
    """Return the name of the record for a step's undo."""
    return f"{step}\tundo"


def describe_step(name: str) -> str:
    """Return the name of a step's or an undo's record for people to read."""
    step = name.partition("\t")[0]
    return f"undo {step}" if name == undo_name(step) else step


class NewRecord(Struct, frozen=True):
    """A step to store. It is due after `delay_ms` if that is set, and otherwise at `due_ms`. Internal.

    Attributes:
        revival: See `Record`. A record with a due time has none.
        duration_ms: How long a new step has taken.
        is_progress: Whether the job has advanced, so that its earlier attempts stop counting against its limit.
        submission: For a step that starts a workflow, the submission id under which the workflow was uploaded. `value`
            is then the workflow's id.
        undo: How the same write changes the job's outstanding undos.
        place: See `Record`.
        after: The last outcome that this attempt has stored. If a failover has lost it, this record is rejected.
        not_before_ms: The earliest time to store as `Record.saved_at_ms`, if the server's clock is just before it.
    """

    name: str
    kind: RecordKind
    value: bytes = b""
    delay_ms: int | None = None
    due_ms: int = 0
    revival: int = 0
    duration_ms: int = 0
    is_progress: bool = True
    submission: bytes | None = None
    undo: UndoChange = UndoChange.NONE
    place: str = ""
    after: "Record | None" = None
    not_before_ms: int = 0

    @property
    def subject(self) -> str:
        """See `Record.subject`."""
        return self.name.partition("\t")[0]


class Record(Struct, frozen=True, array_like=True):
    """A stored step or signal.

    Attributes:
        name: The step's name, or the signal's name and id with a space between them. Auxiliary records add a tab and a
            suffix: a number for the keys of an iteration, `undo` for an undo, and nothing for a rejected signal.
        number: Counts the job's steps, or its signals, from 1.
        kind: What the record stands for.
        saved_at_ms: When it was last written.
        due_ms: When a sleep, a wait or a backoff ends, or 0.
        value: The undecoded value.
        duration_ms: The time from the start of the step to its last write.
        revival: If this step's failure has ended the job, the value of `Journal.revivals` at which the step runs again.
            Otherwise 0.
        sender: Who has sent a signal.
        place: Where the step was called: `branch`, `in <outer step>`, or empty for the task's own function.
    """

    name: str
    number: int
    kind: RecordKind
    saved_at_ms: int
    due_ms: int
    value: bytes
    duration_ms: int = 0
    revival: int = 0
    sender: str = ""
    place: str = ""

    @property
    def enclosing_step(self) -> str | None:
        """The name of the outermost step or iteration that this step was called in, if any. Internal."""
        return self.place.removeprefix(INSIDE) if self.place.startswith(INSIDE) else None

    @property
    def subject(self) -> str:
        """The name of the step or signal that the record is about."""
        return self.signal_name if self.kind is RecordKind.SIGNAL else self.name.partition("\t")[0]

    @property
    def is_undo(self) -> bool:
        """Whether the record is about the undo of a step."""
        return self.name == undo_name(self.subject)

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
        revivals: How often the job has been dead and retried since its first step.
        stage: `compensated` if the job has cleaned up, so that its finished steps may have been undone.
        outstanding: The finished steps whose undo has not run, in the order in which they finished.
        unsettled: The steps with an undo, or irreversible ones, that were called and have no outcome.
        rerun_as: The id of the copy, if the job has been run again from a step.
    """

    now_ms: int = 0
    steps: tuple[Record, ...] = ()
    signals: tuple[Record, ...] = ()
    signal_count: int = 0
    revivals: int = 0
    stage: str = ""
    outstanding: tuple[str, ...] = ()
    unsettled: tuple[str, ...] = ()
    rerun_as: str = ""

    @property
    def undelivered_signals(self) -> dict[str, str | None]:
        """Maps the record name of each signal that no wait has received to the reason for its rejection, if any."""
        received, reasons = set(), {}
        for step in self.steps:
            if step.kind is RecordKind.RECEIVED:
                received.add(step.value.decode(errors="replace"))
            elif step.kind is RecordKind.REJECTED:
                signal_id, _, reason = step.value.decode(errors="replace").partition(" ")
                reasons[f"{step.subject} {signal_id}"] = reason
        return {signal.name: reasons.get(signal.name) for signal in self.signals if signal.name not in received}


class Suspension(Struct, frozen=True):
    """What the steps of a job wait for: a time, or a signal or the end of a workflow before that time.

    Attributes:
        step: The name of a step that waits.
        due_ms: When the wait ends.
        signals: The names of the signals that end it earlier.
        seen_signals: The `signal_count` of the journal that the step has searched. If another signal has arrived since,
            the server makes the job ready at once.
        workflows: The ids of the workflows that end it earlier.
        is_backoff: Whether the step has failed, and waits for its retry.
        is_cleanup: Whether the job is already cleaning up before it ends, so that a cancellation does not end the wait.
    """

    step: str
    due_ms: int = 0
    signals: tuple[str, ...] = ()
    seen_signals: int = 0
    workflows: tuple[str, ...] = ()
    is_backoff: bool = False
    is_cleanup: bool = False

    @classmethod
    def merge(cls, waits: Sequence[Self]) -> Self:
        """Combine the waits of concurrent steps into one wait, which ends at the earliest due time.

        All but one of the waits are the backoffs of steps.
        """
        # The job's row can name only one wait. Prefer a wait that a signal or a workflow can end, because the server
        # has to know about it. Next prefer a backoff, and then the earliest wait.
        shown = max(waits, key=lambda wait: (bool(wait.signals or wait.workflows), wait.is_backoff, -wait.due_ms))
        return replace(shown, due_ms=min(wait.due_ms for wait in waits))

    @classmethod
    def from_wait(cls, wait: Wait) -> Self:
        """Return the parts that `to_wait` has stored."""
        rest, *workflows = wait.detail.split("\n#")
        step, *signals = rest.split("\n")
        return cls(step, signals=tuple(signals), workflows=tuple(workflows), is_backoff=wait.is_retry)

    def to_wait(self) -> Wait:
        """Return what the job's row records."""
        detail = "\n".join([self.step, *self.signals, *(f"#{workflow}" for workflow in self.workflows)])
        if self.signals or self.workflows:
            return Wait(WaitKind.SIGNAL if self.signals else WaitKind.WORKFLOW, detail)
        return Wait(WaitKind.BACKOFF if self.is_backoff else WaitKind.SLEEP, detail)

    def __str__(self) -> str:
        if self.signals:
            return f"waiting for the signal {' or '.join(self.signals)} in step {self.step!r}"
        if self.workflows:
            return f"waiting for workflow {self.workflows[0]}"
        return f"{'waiting to retry' if self.is_backoff else 'sleeping in'} step {self.step!r}"


class SignalSent(Struct, frozen=True):
    """The signal was stored.

    Attributes:
        job_id: The job.
        awaited_instead: The signals that the job is waiting for, if this is not one of them. Its name may be wrong.
    """

    job_id: JobId
    awaited_instead: tuple[str, ...] = ()


class Replaced(Struct, frozen=True):
    """Nothing was stored, because the job has been run again from a step. `job_id` is that of its copy. Internal."""

    job_id: JobId


class JournalFull(Struct, frozen=True):
    """Nothing was stored, because the job has 2,000 steps or signals, or their values would be too large."""

    job_id: JobId


class StepFinished(Struct, frozen=True):
    """Nothing was stored, because the step has finished before, and its record never changes."""

    job_id: JobId


class StepMissing(Struct, frozen=True):
    """Nothing was stored, because a failover has lost an earlier record of this attempt."""

    job_id: JobId


def parse_record(name: str, stored: bytes, place: str = "") -> Record | None:
    """Parse the value of a row field. Returns None if it is malformed, or of a kind from a later echomq release."""
    if (header := _HEADER.match(stored)) is None:
        return None
    number, kind_name, saved_at, due, duration = header.groups(b"0")
    kind, value, sender = _KINDS[kind_name], stored[header.end() :], b""
    if kind is RecordKind.SIGNAL:
        value, _, sender = value.partition(b"\0")
    # For the kinds that have no due time, the `<due>` field holds the revival number instead.
    due_ms, revival = (int(due), 0) if kind in _TIMED else (0, int(due))
    sent_by = sender.decode(errors="replace")
    return Record(name, int(number), kind, int(saved_at), due_ms, value, int(duration), revival, sent_by, place)


def parse_journal(fields: Mapping[bytes, bytes], now_ms: int = 0) -> Journal:
    """Extract the journal from the fields of a row."""

    def text(field: bytes) -> str:
        return fields.get(field, b"").decode(errors="replace")

    def records(prefix: bytes) -> tuple[Record, ...]:
        named = {field[len(prefix) :]: stored for field, stored in fields.items() if field.startswith(prefix)}
        found = [
            parse_record(name.decode(errors="replace"), stored, text(b"place:" + name))
            for name, stored in named.items()
        ]
        return tuple(sorted(filter(None, found), key=lambda record: record.number))

    def count(field: bytes, pattern: bytes) -> int:
        return int(found[1]) if (found := re.fullmatch(pattern, fields.get(field, b""))) else 0

    counts = count(b"signals", rb"(\d{1,15}) \d+"), count(b"revivals", rb"(\d{1,15})")
    steps = records(b"step:")
    names = {step.number: step.subject for step in steps if step.is_undo}
    # The field `undo` lists the numbers of undo records, such as `2 5 7?`. A `?` marks a step that was called and has
    # no outcome yet.
    listed = [(int(number), mark) for number, mark in re.findall(rb"(\d{1,15})(\??)", fields.get(b"undo", b""))]
    outstanding = tuple(names[number] for number, mark in listed if number in names and not mark)
    unsettled = tuple(names[number] for number, mark in listed if number in names and mark)
    signals = records(b"signal:")
    return Journal(now_ms, steps, signals, *counts, text(b"stage"), outstanding, unsettled, text(b"rerun_as"))
