"""Records for enqueuing, inspecting and managing jobs."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from msgspec import Struct

from echomq.protocol.ids import JobId
from echomq.protocol.keys import LaneName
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
    "Position",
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
    "UniqueKey",
    "UniqueRule",
    "Updated",
    "Waiting",
]


class NewJob(Struct, frozen=True, gc=False):
    """An item of `enqueue_many`. Without `max_attempts`, the worker's limit applies."""

    job_id: JobId
    payload: bytes
    max_attempts: int | None = None
    lane: LaneName | None = None
    priority: int = 0


class UniqueRule(StrEnum):
    """How long a job holds its unique key."""

    FINISHED = "finished"
    STARTED = "started"
    DEBOUNCE = "debounce"
    """Like `STARTED`, but a duplicate replaces the payload and the due time of the holder."""


class UniqueKey(Struct, frozen=True, gc=False):
    """The key of a unique job.

    Attributes:
        dedup_id: The name of the key, which is local to one shard of a queue.
        rule: How long a job holds the key.
        period_ms: The key is also held for this long after the enqueue, unless its job is dead or was deleted.
        max_delay_ms: How long debouncing may postpone the job in total.
    """

    dedup_id: str
    rule: UniqueRule = UniqueRule.FINISHED
    period_ms: int = 0
    max_delay_ms: int | None = None


class Enqueued(Struct, frozen=True, gc=False):
    """The job was created and is ready to run."""

    job_id: JobId


class Scheduled(Struct, frozen=True, gc=False):
    """The job is waiting for its due time, either as a new job or as a retry."""

    job_id: JobId


class Duplicate(Struct, frozen=True, gc=False):
    """A job with this id already exists and was left unchanged. After a retried enqueue, this means success.

    For a unique job, `job_id` can also be the job that holds the key.
    """

    job_id: JobId


class Updated(Struct, frozen=True):
    """The job was updated."""

    job_id: JobId


class AttemptInfo(Struct, frozen=True):
    """The state that earlier attempts of a job left behind.

    Attributes:
        uncounted: Attempts that do not count against the attempt limit.
        checkpoint: The most recently saved checkpoint.
        cancel_reason: The reason of a pending cancellation request, or None if there is none.
        unknown_deferrals: How many directly preceding attempts were deferred because the task was unknown.
        expired_attempt: The attempt whose lease expiry left the job one expiry from being dead-lettered, or 0. If set,
            call `mark_started` before running the job.
        not_started: Attempts that were released before the handler started.
        failures: The encoded record of failed attempts.
        crashes: Attempts that ended with an expired lease or a crashed process.
        max_attempts: The job's own attempt limit, if it has one.
        workflows: The workflows that the job has started with `await_workflow`, in order.
        awaiting_attempt: The last attempt that ended with `await_workflow`, not counting those in `not_started`, or 0.
    """

    job_id: JobId
    uncounted: int
    checkpoint: bytes | None = None
    cancel_reason: str | None = None
    unknown_deferrals: int = 0
    expired_attempt: int = 0
    not_started: int = 0
    crashes: int = 0
    failures: bytes | None = None
    max_attempts: int | None = None
    workflows: tuple[JobId, ...] = ()
    awaiting_attempt: int = 0


class Logged(Struct, frozen=True):
    """The line was appended. `lines` is the new length of the log."""

    job_id: JobId
    lines: int


class Logs(Struct, frozen=True):
    """A range of log lines, oldest first, and the total length of the log."""

    lines: tuple[bytes, ...]
    total: int


class Absent(Struct, frozen=True):
    """The job does not exist."""

    job_id: JobId


class StoredJob(Struct, frozen=True, kw_only=True):
    """A job as stored on the server.

    Attributes:
        attempts: The number of claims so far, including uncounted ones.
        max_attempts: The job's own attempt limit, if it has one.
        priority: From -100 to 100. Higher runs first within the job's lane.
        uncounted: Attempts that do not count against the limit.
        not_started: Those of them that were released before the handler started.
        died_at_ms: When the job was dead-lettered.
        ready_at_ms: When the job was last promoted or reprocessed.
        schedule: The name of the schedule that created the job.
        tick_ms: The scheduled time that the job represents.
        cancel_reason: The reason of a pending cancellation request.
        watchers: The listeners to notify when the job finishes.
        dedup_id: The key that a unique job was enqueued with.
        unique_rule: How long it holds that key, as a `UniqueRule` value.
        duplicates: How many enqueues have returned this job instead of creating one.
        extra: All other fields of the row, undecoded.
    """

    job_id: JobId
    state: JobState
    attempts: int
    payload: bytes | None
    lane: str | None = None
    last_error: str | None = None
    progress: bytes | None = None
    max_attempts: int | None = None
    priority: int = 0
    uncounted: int = 0
    not_started: int = 0
    died_at_ms: int | None = None
    ready_at_ms: int | None = None
    schedule: str | None = None
    tick_ms: int | None = None
    checkpoint: bytes | None = None
    cancel_reason: str | None = None
    watchers: tuple[str, ...] = ()
    dedup_id: str | None = None
    unique_rule: str | None = None
    duplicates: int = 0
    extra: Mapping[bytes, bytes] = {}

    @property
    def started_attempts(self) -> int:
        """The attempt number that tasks and users see: `attempts` without `not_started`."""
        return self.attempts - self.not_started


class JobSummary(Struct, frozen=True):
    """The fields shown in job listings. `error` may be truncated, and `payload` is None if it was too large."""

    job_id: JobId
    attempts: int
    lane: str | None = None
    died_at_ms: int | None = None
    error: str | None = None
    payload: bytes | None = None


@dataclass(frozen=True, slots=True)
class BrowsedJob:
    """A member of a browsed set.

    Attributes:
        at_ms: The due time of a scheduled job or the lease deadline of an active one. None for other sets and for an
            infinite score.
        score: The score exactly as the server sent it, for use as a pagination cursor.
    """

    job_id: JobId
    at_ms: int | None
    score: bytes | None = field(default=None, compare=False, repr=False)


class Page(Struct, frozen=True):
    """A page of jobs. Pass `after` to the next call until it is None."""

    name: SetName
    jobs: tuple[BrowsedJob, ...]
    after: BrowsedJob | None


class Position(Struct, frozen=True):
    """Where a job is in a set.

    Attributes:
        ahead: The number of jobs before it.
        at_ms: As in `BrowsedJob`.
        higher_priority: For a pending job, how many of those ahead have a higher priority.
    """

    ahead: int
    at_ms: int | None
    higher_priority: int = 0


class Counts(Struct, frozen=True):
    """The requested counts. Index it by name, as in `counts["pending"]`."""

    by_name: Mapping[CountName, int]

    def __getitem__(self, name: CountName | str) -> int:
        return self.by_name[CountName(name)]


class Metrics(Struct, frozen=True):
    """A lifetime counter, and the length of its time series, which the protocol reserves but does not use."""

    count: int
    series_length: int


class Finished(Struct, frozen=True):
    """The stored result of a completed job. If it only has a receipt, `result` is empty and `completed_at_ms` 0."""

    job_id: JobId
    result: bytes
    attempts: int
    completed_at_ms: int


class Failed(Struct, frozen=True):
    """The job is dead. `error` is from its last attempt."""

    job_id: JobId
    error: str
    attempts: int


class Waiting(Struct, frozen=True):
    """The job has not finished yet."""

    job_id: JobId
    state: JobState
    attempts: int


class Promoted(Struct, frozen=True):
    """The scheduled job is now ready."""

    job_id: JobId


class PromotedMany(Struct, frozen=True):
    """`count` due jobs left the scheduled set. Call again if `more` is true."""

    count: int
    more: bool


class Rescheduled(Struct, frozen=True):
    """The job has a new due time."""

    job_id: JobId
    due_at_ms: int


class NotScheduled(Struct, frozen=True):
    """The job is not scheduled and was left unchanged."""

    job_id: JobId


class Reaped(Struct, frozen=True):
    """The verdict of `reap`.

    Attributes:
        recovered: Jobs that are ready again.
        dead: Jobs that were out of attempts or corrupt.
        ghosts: Ids that were dropped because their job no longer exists.
        more: The limit was reached, so call again.
    """

    recovered: tuple[JobId, ...]
    dead: tuple[JobId, ...]
    ghosts: tuple[JobId, ...]
    more: bool


class Removed(Struct, frozen=True):
    """The job was deleted."""

    job_id: JobId


class Cancelled(Struct, frozen=True):
    """The job was waiting and has been deleted."""

    job_id: JobId


class CancelRequested(Struct, frozen=True):
    """The job is active, and its worker has been asked to stop it."""

    job_id: JobId


class AlreadyDead(Struct, frozen=True):
    """The job is already dead and was left unchanged."""

    job_id: JobId


class Locked(Struct, frozen=True):
    """Another client implementation has locked the job. Try again after the lock expires."""

    job_id: JobId


class Reprocessed(Struct, frozen=True):
    """The dead job is ready again."""

    job_id: JobId


class NotDead(Struct, frozen=True):
    """The job is not dead and was left unchanged."""

    job_id: JobId


class ReprocessedMany(Struct, frozen=True):
    """`count` dead jobs are ready again. Pass `after` to the next call until it is None."""

    count: int
    after: JobId | None


class Purged(Struct, frozen=True):
    """`count` dead jobs were deleted. Pass `after` to the next call until it is None."""

    count: int
    after: JobId | None


class Repaired(Struct, frozen=True):
    """These jobs were in no set and have been put back. Pass `cursor` to the next call until it is None."""

    job_ids: tuple[JobId, ...]
    cursor: str | None
