"""The decoded replies of the calls that cancel, remove, retry or reorder an existing job.

Expected outcomes, such as a job that is already dead, are returned as these values instead of being raised.
"""

from msgspec import Struct

from echomq.protocol.ids import JobId


class Promoted(Struct, frozen=True):
    """The scheduled job is now ready, or only waits for a running job with the same unique key."""

    job_id: JobId


class MovedToFront(Struct, frozen=True):
    """The job is the next one to be claimed from its lane."""

    job_id: JobId


class BehindOrdered(Struct, frozen=True):
    """The job keeps its place, because its limit is ordered and an earlier job with the same key has not finished."""

    job_id: JobId


class BehindBlocked(Struct, frozen=True):
    """The job keeps its place, because other jobs already wait for a limit of its task."""

    job_id: JobId


class Rescheduled(Struct, frozen=True):
    """The job has a new due time."""

    job_id: JobId
    due_at_ms: int


class NotScheduled(Struct, frozen=True):
    """The job is not scheduled and was left unchanged."""

    job_id: JobId


class Removed(Struct, frozen=True):
    """The job was deleted."""

    job_id: JobId


class Cancelled(Struct, frozen=True):
    """The job was waiting and is now cancelled. Its arguments have been deleted."""

    job_id: JobId


class CancelRequested(Struct, frozen=True):
    """The job is active or has durable steps, and a worker has been asked to stop it."""

    job_id: JobId


class AlreadyDead(Struct, frozen=True):
    """The job is already dead, or a worker has ended it as cancelled. It was left unchanged."""

    job_id: JobId


class Locked(Struct, frozen=True):
    """The job is being moved to another queue, or another client implementation has locked it. Try again later.

    `remove` also returns this for a running job that others must not overlap with, and for a job with outstanding
    undos. Use `cancel` instead, or retry a dead job to run its undos.
    """

    job_id: JobId


class StateChanged(Struct, frozen=True):
    """The job is no longer in the expected state and was left unchanged."""

    job_id: JobId


class HasUndos(Struct, frozen=True):
    """The job was not deleted, because it has durable steps that are still to be undone."""

    job_id: JobId


class Reprocessed(Struct, frozen=True):
    """The dead job is ready again."""

    job_id: JobId


class Compensated(Struct, frozen=True):
    """The job stays dead, because it has already undone some of its durable steps.

    A retry would skip those steps as finished. `force=True` retries the job anyway.
    """

    job_id: JobId


class NotDead(Struct, frozen=True):
    """The job is not dead and was left unchanged."""

    job_id: JobId
