"""What is found out for those whose time for a result is up: a few are told all, a crowd what is cheap to tell.

To say how many jobs are ahead of one, the server reads up to a thousand ids. When thousands of waits end together, that
would hold up every other call to it for seconds. So whoever comes while enough others ask is told less.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

from echomq.blocking_jobs import SyncJobs
from echomq.blocking_statuses import SyncStatusReader
from echomq.errors import EchoMQError
from echomq.ids import JobId
from echomq.jobs import AsyncJobs
from echomq.records import Waiting
from echomq.results.aio import AioResults
from echomq.results.crowd import Crowd
from echomq.results.ends import TerminalState
from echomq.statuses import AsyncStatusReader
from echomq.tasks import JobHandle, JobStatus

__all__ = ["Late"]

_FEW: Final = 4


class Late:
    """Those who ask now, in any number of event loops and threads."""

    def __init__(
        self,
        jobs_of: Callable[[str], AsyncJobs],
        blocking_jobs_of: Callable[[str], SyncJobs],
        results: AioResults,
        statuses: tuple[AsyncStatusReader, SyncStatusReader],
    ) -> None:
        self._jobs_of = jobs_of
        self._blocking_jobs_of = blocking_jobs_of
        self._results = results
        self._statuses, self._blocking_statuses = statuses
        self._crowd = Crowd(self._look_at)
        self._asking: set[object] = set()

    async def look(self, handle: JobHandle[Any]) -> TerminalState | JobStatus:
        """Return how a job has ended just now, or where it stands. Raises what a call can raise."""
        jobs = self._jobs_of(handle.definition.queue)
        with self._one_more() as are_few:
            if not are_few:
                return await self._crowd.answer(jobs.queue, handle.job_id)
            end = await jobs.get_result(handle.job_id)
            if not isinstance(end, Waiting):
                return end
            return await self._statuses.status(jobs.queue, handle.job_id, task=handle.definition.name)

    def look_sync(self, handle: JobHandle[Any]) -> TerminalState | JobStatus:
        """As `look`, for plain code."""
        jobs = self._blocking_jobs_of(handle.definition.queue)
        with self._one_more() as are_few:
            end = jobs.get_result(handle.job_id)
            if not isinstance(end, Waiting):
                return end
            if not are_few:
                return self._blocking_statuses.outlines(jobs.queue, [end])[0]
            return self._blocking_statuses.status(jobs.queue, handle.job_id, task=handle.definition.name)

    @contextmanager
    def _one_more(self) -> Iterator[bool]:
        """Count one who asks, in the block, and say whether they are few."""
        one = object()
        self._asking.add(one)
        try:
            yield len(self._asking) <= _FEW
        finally:
            self._asking.discard(one)

    async def _look_at(self, queue: str, jobs: Sequence[JobId]) -> Sequence[TerminalState | JobStatus | EchoMQError]:
        """Look for many at once. Of each job that has not ended it is told what is cheap to tell."""
        ends = await self._results.looked_at(self._jobs_of(queue).keys, jobs)
        outlines = iter(await self._statuses.outlines(queue, [end for end in ends if isinstance(end, Waiting)]))
        return [next(outlines) if isinstance(end, Waiting) else end for end in ends]
