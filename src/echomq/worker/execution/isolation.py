"""Runs a job that may be crashing its workers alone, so that the next crash identifies it and harms no other job.

See "What a crash costs" in docs/concepts/leases.md.
"""

import asyncio
from collections.abc import Callable, Collection
from typing import Final

from echomq.worker.attempt.state import Phase
from echomq.worker.job import ActiveJob, ActiveJobSet

__all__ = ["Isolation"]

_TURN_TIMEOUT_S: Final = 1.0
"""How long a suspect waits for other suspects."""
_POLL_INTERVAL_S: Final = 0.01


class Isolation:
    """Gives one job at a time exclusive use of a worker. Shared by all of its queues.

    Attributes:
        suspect: The job that is running alone, or is waiting for the running jobs to finish. While it is set, no
            jobs may be fetched or started.
    """

    def __init__(self) -> None:
        self.suspect: ActiveJob | None = None
        self._lock = asyncio.Lock()
        self._in_line: set[ActiveJob] = set()
        self._running: list[Collection[ActiveJob]] = []
        self._leased: list[ActiveJobSet] = []
        self._listeners: list[Callable[[], None]] = []

    def add_queue(self, running: Collection[ActiveJob], leased: ActiveJobSet) -> None:
        """Register live views of a queue's jobs that occupy a slot, and of all that have not been acknowledged."""
        self._running.append(running)
        self._leased.append(leased)

    def add_listener(self, callback: Callable[[], None]) -> None:
        """Register a function to call when fetching may resume."""
        self._listeners.append(callback)

    async def acquire(self, job: ActiveJob, *, drain_timeout_s: float) -> bool:
        """Wait until no other job is running, and return False if that takes too long. Always call `release` later."""
        self._in_line.add(job)
        try:
            async with asyncio.timeout(_TURN_TIMEOUT_S):
                await self._lock.acquire()
            self.suspect = job
            async with asyncio.timeout(drain_timeout_s):
                while self._is_busy():  # noqa: ASYNC110 - rare, and an event would cost every other job a call
                    await asyncio.sleep(_POLL_INTERVAL_S)
        except TimeoutError:
            return False
        finally:
            self._in_line.remove(job)
        return True

    def release(self, job: ActiveJob) -> None:
        """Let other jobs run again, if this job was keeping them out."""
        if self.suspect is job:
            self.suspect = None
            self._lock.release()
            for callback in self._listeners:
                callback()

    def _is_busy(self) -> bool:
        """Return whether a crash would make another job run again. Stuck jobs are ignored, as they may never end."""
        others = [job for running in self._running for job in running if job not in self._in_line]
        others += [job for leased in self._leased for job in leased.snapshot() if job.has_started]
        return any(job.phase not in (Phase.STUCK, Phase.ABANDONED) for job in others)
