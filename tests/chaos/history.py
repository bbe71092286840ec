"""The events of a chaos run. Every process appends them to one file, and the checker reads it afterwards.

A job is identified by a number that the producer passes as its argument, so a job that was stored under two ids still
counts as one. Times are Unix times in seconds.
"""

import os
from pathlib import Path

import msgspec


class _Event(msgspec.Struct, frozen=True, tag=True, kw_only=True):
    at: float


class Accepted(_Event, frozen=True):
    """An enqueue call returned, or its transaction committed.

    Attributes:
        submitted_at: When the call began. The job is due `delay_s` later.
        is_paused: The job is in a lane that is paused until the load has stopped, so it is waiting during the fault.
        uses_outbox: The job was stored as a row of the outbox.
    """

    job: int
    producer: str
    submitted_at: float
    delay_s: float = 0.0
    is_paused: bool = False
    uses_outbox: bool = False


class Rejected(_Event, frozen=True):
    """An enqueue call raised an error, so the job may or may not exist."""

    job: int
    producer: str
    error: str


class Attempt(msgspec.Struct, frozen=True):
    """One claim of a job by a worker process."""

    job_id: str
    token: int
    pid: int


class Started(_Event, frozen=True):
    """A task began. It raises an error if `fails` is set, and waits for the scenario if `is_held` is."""

    job: int
    attempt: Attempt
    worker: str
    fails: bool = False
    is_held: bool = False


class StepCalled(_Event, frozen=True):
    """The function of a durable step was called, and returns `value`, which is different each time."""

    start: Started
    step: int
    value: str


class StepReturned(_Event, frozen=True):
    """`ctx.step` returned a value that the server had stored or replayed. The task called it at `began_at`."""

    start: Started
    step: int
    value: str
    began_at: float


class Confirmed(_Event, frozen=True):
    """The server told a worker that it has completed a job. The request left at `sent_at`."""

    attempt: Attempt
    sent_at: float


class Stored(_Event, frozen=True):
    """A completion that is in the server's history at the end of the run. `at` is when the task returned."""

    attempt: Attempt


class Unfinished(_Event, frozen=True):
    """A job that is still on the server at the end of the run. `workflow` is set for a node."""

    job_id: str
    state: str
    workflow: int | None = None


class Submitting(_Event, frozen=True):
    """A producer began to submit a workflow. Unless `commits` is set, it is killed before it sends the commit."""

    workflow: int
    shape: str
    commits: bool = True


class Submitted(_Event, frozen=True):
    """The call that submits a workflow returned."""

    workflow: int


class Received(_Event, frozen=True):
    """A node was called with the results, or the failure, of the jobs with these numbers."""

    job: int
    inputs: list[int | None]


class StoredWorkflow(_Event, frozen=True):
    """A workflow that a producer has committed, and its state at the end of the run."""

    workflow: int
    state: str


class Leftover(_Event, frozen=True):
    """A key that remains after every workflow has expired."""

    key: str


class Fault(_Event, frozen=True):
    """A fault that began at `at`.

    Attributes:
        repaired_at: When the servers and the network were usable again. The difference is the failover time.
        can_roll_back: Whether the durability level allows the fault to undo confirmed writes from before `repaired_at`.
        keeps_leases: Whether running jobs must be unaffected.
        survivors: The producers and workers that must resume afterwards.
        keeps_jobs: Whether every accepted job must survive, even though other writes can be undone.
    """

    repaired_at: float
    can_roll_back: bool = False
    keeps_leases: bool = False
    survivors: tuple[str, ...] = ()
    keeps_jobs: bool = False


_JobEvent = Accepted | Rejected | Started | Confirmed | Stored | Unfinished
_WorkflowEvent = Submitting | Submitted | Received | StoredWorkflow | Leftover
Event = _JobEvent | StepCalled | StepReturned | _WorkflowEvent | Fault


class EventFile[E]:
    """An event file that any number of threads and processes can append to. `events` holds those read so far."""

    def __init__(self, directory: Path, decoder: "msgspec.json.Decoder[E]") -> None:
        self.events: list[E] = []
        self.path = directory / "history.jsonl"
        self._decoder = decoder
        self._offset = 0

    def append(self, *events: E) -> None:
        fd = os.open(self.path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        try:
            os.write(fd, b"".join(msgspec.json.encode(event) + b"\n" for event in events))  # One write is atomic.
        finally:
            os.close(fd)

    def read(self) -> list[E]:
        """Return all events so far."""
        if self.path.exists():
            with self.path.open("rb") as file:
                file.seek(self._offset)
                lines, newline, _ = file.read().rpartition(b"\n")
            self._offset += len(lines + newline)
            self.events += self._decoder.decode_lines(lines)
        return self.events


class History(EventFile[Event]):
    """The events of a scenario with one fault."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, msgspec.json.Decoder(Event))
