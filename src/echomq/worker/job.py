"""The attempts that a worker holds: shared by the event loop, which runs them, and the lease thread, which renews.

What a hold says about its lease is written by the lease thread and read by the loop. Everything else about it is
decided in the loop. Each attempt has a hold of its own, since a worker may claim the next attempt of a job whose last
handler it could not stop.

One run of a task, from the reading of its payload to its end.

What a handler is given: the job, and what it may do while it runs.
"""

import threading
from asyncio import Task
from collections import deque
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final, Self, TypeVar

from msgspec import Struct

from echomq.client._async.jobs import AsyncJobs
from echomq.client._sync.jobs import SyncJobs
from echomq.protocol.ids import JobId
from echomq.protocol.records import Claimed, Gone, Logged, Stale, Token, Updated
from echomq.tasks import Context, TaskDefinition, TaskRequest

__all__ = [
    "CURRENT_JOB",
    "ActiveJob",
    "ActiveJobSet",
    "Attempt",
    "QueueResources",
    "RawContext",
    "current_hold",
    "current_job",
]


A = TypeVar("A")


class ActiveJob(Struct, eq=False):  # cheap to make: there is one for each job
    """One attempt of one job.

    `deadline_ms` is the local monotonic instant at which the lease must be taken for lapsed, dated from before the
    claim or the last renewal was sent, so it is never later than the server's. `lost` is why the attempt is not ours
    any more. `is_cancelled` says that the worker asked its handler to end. `is_ended` says that its ending is decided.
    `told` is why its handler was asked to end for a reason of its own: its time is over, or somebody cancelled it.
    `is_aware`: the handler has learned that it is to end, since it was cancelled or has looked.
    `queue` and `name`, the task's, are for log records; the name is known when its handler begins.
    """

    job_id: JobId
    token: Token
    payload: bytes | None
    lane: str | None
    deadline_ms: int
    queue: str = ""
    task_name: str = ""
    lost_reason: str | None = None
    abort_reason: str | None = None
    is_started: bool = False
    is_awaiting_process: bool = False
    cancelled_by_worker: bool = False
    abort_observed: bool = False
    is_resolved: bool = False
    asyncio_task: Task[None] | None = None
    cancel: Callable[[str], bool] | None = None

    @classmethod
    def from_claim(cls, claimed: Claimed, *, deadline_ms: int, queue: str = "") -> Self:
        """Return a hold of what was claimed."""
        return cls(claimed.job_id, claimed.token, claimed.payload, claimed.lane, deadline_ms, queue)

    @property
    def never_ran(self) -> bool:
        """Whether nothing of the handler's work has been done."""
        return not self.is_started or self.is_awaiting_process

    def check_verdict(self, answer: A) -> A:
        """Return the server's answer to a report, and take the attempt for lost when that is a refusal."""
        if isinstance(answer, Gone | Stale) and self.lost_reason is None:
            self.lost_reason = "the server refused what it reported: the job is gone or another attempt holds it"
        return answer

    def __repr__(self) -> str:
        lane = "" if self.lane is None else f" of lane {self.lane}"
        return f"{self.job_id} attempt {self.token}{lane}"


class ActiveJobSet:
    """All attempts held now. Safe to use from both threads."""

    __slots__ = ("_held", "_lock")

    def __init__(self) -> None:
        self._held: dict[ActiveJob, None] = {}
        self._lock = threading.Lock()

    def __len__(self) -> int:
        return len(self._held)

    def add(self, holds: Iterable[ActiveJob]) -> None:
        """Hold these."""
        with self._lock:
            self._held.update(dict.fromkeys(holds))

    def discard(self, holds: Iterable[ActiveJob]) -> None:
        """Hold these no longer: no renewal is sent for them."""
        with self._lock:
            for hold in holds:
                self._held.pop(hold, None)

    def snapshot(self) -> list[ActiveJob]:
        """Return those held now."""
        with self._lock:
            return list(self._held)


class Attempt(Struct, eq=False):  # cheap to make: there is one for each job
    """What is known about a run while it lasts.

    `spent` is how many attempts count, this one included. `checkpoint` is what an earlier attempt has left.
    `is_watched`: its time is watched, or it has a turn. `since_lapse` is the how-manieth attempt it is since the one
    whose lapse left the job its last; 0: it is not its last, or did not come to that by a lapse. `expires_s` is the
    instant of the loop's clock from which it must not begin; None: there is none.
    """

    hold: ActiveJob
    request: TaskRequest
    definition: TaskDefinition
    timeout_ms: int | None
    spent: int
    checkpoint: bytes | None = None
    since_lapse: int = 0
    context: Context | None = None
    is_watched: bool = False
    expires_s: float | None = None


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
