"""What is admitted, and what admission answers.

Jobs, sets and counts as they are read, and what writing to a job answers.

What moves that no holder asks for answer: due, lapsed, removed, dead and lost jobs.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from msgspec import Struct

from echomq.protocol.ids import JobId
from echomq.protocol.states import CountName, JobState, SetName

__all__ = [
    "Absent",
    "AlreadyDead",
    "AttemptInfo",
    "BrowsedJob",
    "CancelRequested",
    "Cancelled",
    "Counts",
    "Duplicate",
    "Enqueued",
    "Failed",
    "Finished",
    "JobSummary",
    "Locked",
    "Logged",
    "Logs",
    "Metrics",
    "NewJob",
    "NotDead",
    "NotScheduled",
    "Page",
    "Promoted",
    "PromotedMany",
    "Purged",
    "Reaped",
    "Removed",
    "Repaired",
    "Reprocessed",
    "ReprocessedMany",
    "Rescheduled",
    "Scheduled",
    "StoredJob",
    "Updated",
    "Waiting",
]


class NewJob(Struct, frozen=True, gc=False):
    """A job to admit. `max_attempts` is a cap of its own, None for the worker's default; `lane` is where it waits."""

    job_id: JobId
    payload: bytes
    max_attempts: int | None = None
    lane: str | None = None


class Enqueued(Struct, frozen=True, gc=False):
    """The job is admitted and ready to run."""

    job_id: JobId


class Scheduled(Struct, frozen=True, gc=False):
    """The job waits in `schedule` for its instant: newly admitted, or after a retry."""

    job_id: JobId


class Duplicate(Struct, frozen=True, gc=False):
    """A job of this id exists; nothing changed and the stored payload stays. A success for whoever repeats a call."""

    job_id: JobId


@dataclass(frozen=True, slots=True)
class Updated:
    """The field was written."""

    job_id: JobId


@dataclass(frozen=True, slots=True)
class AttemptInfo:
    """What earlier attempts of a job left: `unspent` of them do not count against its cap.

    `checkpoint` is what the last one saved, and `cancel` the reason for which somebody wants the job to end: None when
    there is none. `unknown` is how often in a row, up to the last attempt, it was put off where its task is not known.
    `lapsed` is the number of the attempt whose lapse left the job its last one: call `begin` before that runs. Else 0.
    `unbegun` is how many were handed back before anything of the work was begun.
    """

    job_id: JobId
    uncounted: int
    checkpoint: bytes | None = None
    cancel_reason: str | None = None
    unknown_deferrals: int = 0
    expired_attempt: int = 0
    not_started: int = 0


@dataclass(frozen=True, slots=True)
class Logged:
    """The line was appended; `lines` are kept now."""

    job_id: JobId
    lines: int


@dataclass(frozen=True, slots=True)
class Logs:
    """A slice of a job's log, oldest first, and how many lines there are in all."""

    lines: tuple[bytes, ...]
    total: int


@dataclass(frozen=True, slots=True)
class Absent:
    """There is no such job."""

    job_id: JobId


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredJob:
    """A job's row. `extra` holds the fields of other editions, untouched.

    `schedule` is the name of the schedule that the job is an occurrence of, and `tick_ms` the instant that it is for.
    `checkpoint` is what an attempt saved, and `cancel` the reason for which its holder was asked to end it.
    `watchers` are the listeners that are told how it ends.
    """

    job_id: JobId
    state: JobState
    attempts: int
    payload: bytes | None
    lane: str | None = None
    last_error: str | None = None
    progress: bytes | None = None
    max_attempts: int | None = None
    uncounted: int = 0
    died_at_ms: int | None = None
    schedule: str | None = None
    tick_ms: int | None = None
    checkpoint: bytes | None = None
    cancel_reason: str | None = None
    watchers: tuple[str, ...] = ()
    extra: Mapping[bytes, bytes] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class JobSummary:
    """What a list tells of a job. None for what it does not have, and for a payload that is longer than was asked for.

    `error` is the beginning of its last error. `deaths.death_of` tells whether that was a failure.
    """

    job_id: JobId
    attempts: int
    lane: str | None = None
    died_at_ms: int | None = None
    error: str | None = None
    payload: bytes | None = None


@dataclass(frozen=True, slots=True)
class BrowsedJob:
    """One member of a set. `at_ms` is when it is due (`schedule`) or its lease ends (`active`), else None.

    Another program can have written a score that is no instant: a fraction of a ms is cut off, an infinite one is None.
    `score` is the server's own text of it, for going on from this place exactly; records made by hand leave it out.
    """

    job_id: JobId
    at_ms: int | None
    score: bytes | None = field(default=None, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class Page:
    """A page of a set. Ask for the next with `after=page.after`, until that is None."""

    name: SetName
    jobs: tuple[BrowsedJob, ...]
    after: BrowsedJob | None


@dataclass(frozen=True, slots=True)
class Counts:
    """How many of each were asked for. Names that were not asked for are missing."""

    by_name: Mapping[CountName, int]

    def __getitem__(self, name: CountName | str) -> int:
        return self.by_name[CountName(name)]


@dataclass(frozen=True, slots=True)
class Metrics:
    """How often something happened, and the length of the reserved series."""

    count: int
    series_length: int


@dataclass(frozen=True, slots=True)
class Finished:
    """A kept result. It vanishes when its TTL ends."""

    job_id: JobId
    result: bytes
    attempts: int
    completed_at_ms: int


@dataclass(frozen=True, slots=True)
class Failed:
    """The job is dead, with the error of its last attempt."""

    job_id: JobId
    error: str
    attempts: int


@dataclass(frozen=True, slots=True)
class Waiting:
    """The job has not ended yet."""

    job_id: JobId
    state: JobState
    attempts: int


@dataclass(frozen=True, slots=True)
class Promoted:
    """The scheduled job was made ready at once."""

    job_id: JobId


@dataclass(frozen=True, slots=True)
class PromotedMany:
    """How many due jobs left `schedule`, and whether more may be due: then call again."""

    count: int
    more: bool


@dataclass(frozen=True, slots=True)
class Rescheduled:
    """The scheduled job waits for another instant, in Unix ms of the server."""

    job_id: JobId
    due_at_ms: int


@dataclass(frozen=True, slots=True)
class NotScheduled:
    """The job is not in `schedule`; nothing changed."""

    job_id: JobId


@dataclass(frozen=True, slots=True)
class Reaped:
    """What became of jobs whose lease lapsed.

    `recovered` are ready again; `dead` had no attempt left (or were damaged); `ghosts` were ids without a job.
    `more` says that the limit was reached: call again.
    """

    recovered: tuple[JobId, ...]
    dead: tuple[JobId, ...]
    ghosts: tuple[JobId, ...]
    more: bool


@dataclass(frozen=True, slots=True)
class Removed:
    """The job is deleted from wherever it was."""

    job_id: JobId


@dataclass(frozen=True, slots=True)
class Cancelled:
    """The job waited, and is deleted."""

    job_id: JobId


@dataclass(frozen=True, slots=True)
class CancelRequested:
    """The job is leased: its row says that it is to end, and who runs it was told."""

    job_id: JobId


@dataclass(frozen=True, slots=True)
class AlreadyDead:
    """The job is dead already; nothing changed. `remove` deletes it."""

    job_id: JobId


@dataclass(frozen=True, slots=True)
class Locked:
    """A worker of another speaker holds the job's lock; nothing changed. Try again when the lock has expired."""

    job_id: JobId


@dataclass(frozen=True, slots=True)
class Reprocessed:
    """The dead job is ready again."""

    job_id: JobId


@dataclass(frozen=True, slots=True)
class NotDead:
    """The job is not in `dead`; nothing changed."""

    job_id: JobId


@dataclass(frozen=True, slots=True)
class ReprocessedMany:
    """How many dead jobs of this slice are ready again. Call again with `after`, until it is None."""

    count: int
    after: JobId | None


@dataclass(frozen=True, slots=True)
class Purged:
    """How many dead jobs of this slice were deleted. Call again with `after`, until it is None."""

    count: int
    after: JobId | None


@dataclass(frozen=True, slots=True)
class Repaired:
    """Jobs of this slice that were in no set and were put back. Call again with `cursor`, until it is None."""

    job_ids: tuple[JobId, ...]
    cursor: str | None
