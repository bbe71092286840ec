"""What a handler is given: the job, and what it may do while it runs."""

from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final

from echomq.blocking_jobs import SyncJobs
from echomq.ids import JobId
from echomq.jobs import AsyncJobs
from echomq.records import Gone, Logged, Stale, Token, Updated
from echomq.worker.hold import ActiveJob

__all__ = ["CURRENT_JOB", "QueueResources", "RawContext", "current_hold", "current_job"]

_PUT_OFF_MAX: Final = 1_000

CURRENT_JOB: Final[ContextVar[ActiveJob | None]] = ContextVar("echomq_job", default=None)


def current_job() -> JobId | None:
    """Return the job whose handler calls this, in its task or thread; None outside. For log records."""
    hold = CURRENT_JOB.get()
    return None if hold is None else hold.job_id


def current_hold() -> ActiveJob | None:
    """Return the attempt whose handler calls this, as `current_job`."""
    return CURRENT_JOB.get()


@dataclass(slots=True)
class QueueResources:
    """What all runs of a worker share: the two faces of the queue, and whether the worker is stopping.

    `put_off` has the last jobs whose ending has scheduled them.
    """

    jobs: AsyncJobs
    jobs_sync: Callable[[], SyncJobs]
    is_stopping: bool = False
    recently_scheduled: deque[JobId] = field(default_factory=lambda: deque(maxlen=_PUT_OFF_MAX))


class RawContext:
    """One run of one job.

    Give it on, do not keep it: after the handler has returned it says nothing true. Attributes may be read from any
    thread.
    """

    __slots__ = ("_desk", "_hold", "job_id", "payload", "token")

    def __init__(self, hold: ActiveJob, desk: QueueResources) -> None:
        self._hold = hold
        self._desk = desk
        self.job_id: JobId = hold.job_id
        self.payload: bytes | None = hold.payload
        self.token: Token = hold.token

    def __repr__(self) -> str:
        return f"Run({self.queue}, {self._hold!r})"

    @property
    def queue(self) -> str:
        """The queue's name."""
        return self._desk.jobs.queue

    @property
    def lane(self) -> str | None:
        """The lane that the job waited in, None for one without a lane."""
        return self._hold.lane

    @property
    def attempt(self) -> int:
        """The number of this attempt, from 1 on: the token."""
        return self.token

    @property
    def lost(self) -> bool:
        """Whether the job is not this run's any more: stop at the next safe point, the result will be refused.

        A coroutine handler is cancelled besides; a plain function has to look here from time to time.
        """
        return self._hold.lost_reason is not None

    @property
    def lost_because(self) -> str | None:
        """Why it is lost, in words, or None."""
        return self._hold.lost_reason

    @property
    def stopping(self) -> bool:
        """Whether the worker is stopping: a long handler may save its place and return soon."""
        return self._desk.is_stopping

    @property
    def deadline_ms(self) -> int:
        """When the lease ends unless it is renewed again, in ms of the worker's monotonic clock."""
        return self._hold.deadline_ms

    async def progress(self, progress: bytes) -> Updated | Gone | Stale:
        """Store and publish how far the job is. `Gone` and `Stale` mean that the run is lost. Raises as `AsyncJobs` does."""
        return self._hold.check_verdict(await self._desk.jobs.update_progress(self.job_id, progress, token=self.token))

    async def log(self, line: bytes) -> Logged | Gone | Stale:
        """Append a line to the job's log. `Gone` and `Stale` mean that the run is lost. Raises as `AsyncJobs` does."""
        return self._hold.check_verdict(await self._desk.jobs.add_log(self.job_id, line, token=self.token))

    def progress_sync(self, progress: bytes) -> Updated | Gone | Stale:
        """As `progress`, for plain functions. Not for coroutines: it would block their loop."""
        return self._hold.check_verdict(self._desk.jobs_sync().update_progress(self.job_id, progress, token=self.token))

    def log_sync(self, line: bytes) -> Logged | Gone | Stale:
        """As `log`, for plain functions. Not for coroutines: it would block their loop."""
        return self._hold.check_verdict(self._desk.jobs_sync().add_log(self.job_id, line, token=self.token))
