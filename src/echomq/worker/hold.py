"""The attempts that a worker holds: shared by the event loop, which runs them, and the lease thread, which renews.

What a hold says about its lease is written by the lease thread and read by the loop. Everything else about it is
decided in the loop. Each attempt has a hold of its own, since a worker may claim the next attempt of a job whose last
handler it could not stop.
"""

import threading
from asyncio import Task
from collections.abc import Callable, Iterable
from typing import Self, TypeVar

from msgspec import Struct

from echomq.ids import JobId
from echomq.records import Claimed, Gone, Stale, Token

__all__ = ["ActiveJob", "ActiveJobSet"]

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
