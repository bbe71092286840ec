"""Records for claiming, renewing and acknowledging jobs."""

from typing import NewType

from msgspec import Struct

from echomq.protocol.ids import JobId

__all__ = [
    "Claimed",
    "ClaimedMany",
    "Completed",
    "Completion",
    "Corrupt",
    "Dead",
    "Delayed",
    "Empty",
    "Extended",
    "Gone",
    "LongPollResult",
    "NotExtended",
    "Paused",
    "Released",
    "Stale",
    "Taken",
    "Token",
]


Token = NewType("Token", int)
"""A fencing token: the attempt number, starting at 1. The server rejects writes that carry an outdated one."""


class Claimed(Struct, frozen=True, gc=False):
    """A job leased to the caller.

    Attributes:
        payload: The job's payload. None only if another client deleted it.
        token: The fencing token to pass when renewing or acknowledging.
        lane: The job's lane, or None for the flat set.
    """

    job_id: JobId
    payload: bytes | None
    token: Token
    lane: str | None = None


class Empty(Struct, frozen=True):
    """No job is ready."""


class Paused(Struct, frozen=True):
    """The queue is paused."""


class ClaimedMany(Struct, frozen=True):
    """The verdict of `claim_many`.

    Attributes:
        jobs: The claimed jobs in id order, possibly none. They share one lease deadline.
        remaining: The number of jobs left in the flat set.
        corrupt: Corrupt jobs that were dead-lettered instead.
    """

    jobs: tuple[Claimed, ...]
    remaining: int
    corrupt: tuple[JobId, ...] = ()


class Taken(Struct, frozen=True):
    """The verdict of `take`.

    Attributes:
        jobs: The claimed jobs in rotation order, possibly none. They share one lease deadline.
        more: More jobs can be claimed right away.
        full: Nothing was claimed because the queue is at its concurrency limit.
        due: A job or schedule is due, or a lease has expired. Run maintenance.
        wait_ms: How long the caller may wait for a wake-up before it calls `take` again.
        corrupt: Corrupt jobs that were dead-lettered instead.
    """

    jobs: tuple[Claimed, ...]
    more: bool
    full: bool
    due: bool
    wait_ms: int
    corrupt: tuple[JobId, ...] = ()


class LongPollResult(Struct, frozen=True):
    """The verdict of a blocking `take`.

    Attributes:
        verdict: The result, or None if the call timed out or was unblocked.
        waited_ms: How long the call blocked on the server.
        can_block: False if the server does not allow blocking, so that calling again immediately would spin.
    """

    verdict: Taken | Paused | None
    waited_ms: int
    can_block: bool = True


class Completion(Struct, frozen=True, gc=False):
    """An item of `complete_many`. The result is only stored if `result_ttl_ms` is set."""

    job_id: JobId
    token: Token
    result: bytes | None = None
    result_ttl_ms: int | None = None


class Completed(Struct, frozen=True, gc=False):
    """The job was completed and deleted."""

    job_id: JobId


class Dead(Struct, frozen=True):
    """The job was dead-lettered."""

    job_id: JobId


class Released(Struct, frozen=True):
    """The job is ready again, and the attempt was not counted."""

    job_id: JobId


class Delayed(Struct, frozen=True):
    """The attempt ended and the job is scheduled to run again."""

    job_id: JobId


class Extended(Struct, frozen=True):
    """The lease was renewed."""

    job_id: JobId


class NotExtended(Struct, frozen=True):
    """The jobs whose leases `extend_many` could not renew. Empty if all were renewed."""

    job_ids: tuple[JobId, ...]


class Stale(Struct, frozen=True, gc=False):
    """The caller no longer holds the job: it was reaped, acknowledged or claimed again."""

    job_id: JobId


class Gone(Struct, frozen=True, gc=False):
    """The job does not exist. It may have been completed or removed."""

    job_id: JobId


class Corrupt(Struct, frozen=True):
    """The job's row, or a key of its lane or flow parent, is corrupt. `remove` can still delete the job."""

    job_id: JobId
