"""Records for claiming jobs."""

from msgspec import Struct

from echomq.protocol.ids import JobId
from echomq.protocol.records import Token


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


class Taken(Struct, frozen=True):
    """The verdict of `take`.

    Attributes:
        jobs: The claimed jobs in rotation order, possibly none. They share one lease deadline.
        more: More jobs can be claimed right away.
        full: Nothing was claimed because the queue is at its concurrency limit.
        due: A job or schedule is due, or a lease has expired. Run maintenance.
        wait_ms: How long the caller may wait for a wake-up before it calls `take` again.
        corrupt: Corrupt jobs that were dead-lettered instead.
        ruled_tasks: The tasks that an operator has paused or limited. Their jobs must pass `admit` before they start.
    """

    jobs: tuple[Claimed, ...]
    more: bool
    full: bool
    due: bool
    wait_ms: int
    corrupt: tuple[JobId, ...] = ()
    ruled_tasks: frozenset[str] = frozenset()
