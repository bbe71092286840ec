"""Collects the jobs of batch tasks into batches.

A job of a batch task never occupies a slot. It is prepared like any other job and then joins the open batch of its
task. A batch closes when it is full or its first job has waited for `max_wait`, and only then competes for a slot.
Open batches therefore cannot use up the slots that the fetcher needs in order to fill them.
"""

import asyncio
import contextvars
from collections.abc import Callable, Iterator
from typing import Final

from echomq._utils.aio import create_lazy_task
from echomq.tasks.batch import BatchPolicy
from echomq.tasks.serialization.envelope import peek_task_name
from echomq.worker.execution.prepare import JobPreparer
from echomq.worker.job import CURRENT_JOB, ActiveBatch, ActiveJob

__all__ = ["Batcher"]

_MAX_OPEN_JOBS: Final = 10_000

_Key = tuple[str, str | None, int | None]
"""What the jobs of a batch have in common: the task, the lane if it batches per lane, and the timeout."""


class Batcher:
    """Forms the batches of one queue or shard. Must be used from the event loop.

    Args:
        task_names: The names and aliases of the batch tasks.
        preparer: Decodes the jobs.
        concurrency: The worker's number of slots.
        on_rejected: Called with a job that cannot be prepared, and the exception that says why.

    Attributes:
        task_names: As above. Empty if the application has no batch task.
        on_ready: Called with each closed batch. The owner sets it.
        on_prepared: Called when `preparing` has become empty.
        uses_timers: If False, a batch that is not full stays open until it is flushed.
        preparing: The jobs that have yet to join a batch.
    """

    on_ready: Callable[[ActiveBatch], None]

    def __init__(
        self,
        task_names: frozenset[str],
        preparer: JobPreparer,
        *,
        concurrency: int,
        on_rejected: Callable[[ActiveJob, BaseException], None],
    ) -> None:
        self.task_names = task_names
        self.on_prepared: Callable[[], None] = lambda: None
        self.uses_timers = True
        self.preparing: dict[ActiveJob, asyncio.Task[None]] = {}
        self._preparer = preparer
        self._concurrency = concurrency
        self._on_rejected = on_rejected
        self._loop = asyncio.get_running_loop()
        self._open: dict[_Key, ActiveBatch] = {}  # Oldest first.
        self._timers: dict[_Key, asyncio.TimerHandle] = {}
        self._open_jobs = 0
        self._latest: tuple[_Key, int] | None = None

    @property
    def is_empty(self) -> bool:
        """Whether no job is being prepared or is in an open batch."""
        return not (self.preparing or self._open)

    @property
    def remaining_capacity(self) -> int:
        """The number of jobs that would fill the batch of the task and lane that was claimed last."""
        if self._latest is None or self.preparing:
            return 0
        key, max_size = self._latest
        return max_size - (len(self._open[key].jobs) if key in self._open else 0)

    def jobs(self) -> Iterator[ActiveJob]:
        """Yield the jobs that are being prepared or are in an open batch."""
        yield from self.preparing
        for batch in self._open.values():
            yield from batch.jobs

    def offer(self, job: ActiveJob) -> bool:
        """Take a claimed job if it belongs to a batch task, and return whether it does."""
        if peek_task_name(job.payload) not in self.task_names:
            return False
        job.is_batched = True
        self.preparing[job] = create_lazy_task(self._loop, self._prepare(job))
        return True

    def remove(self, job: ActiveJob) -> None:
        """Take a job out of its preparation or out of its batch, which must not have started."""
        if (task := self.preparing.get(job)) is not None:
            task.cancel()
            self._end_preparation(job)
        elif (batch := job.batch) is not None:
            job.batch = None
            del batch.jobs[job]
            if self._open.get(key := _key(job)) is batch:
                self._open_jobs -= 1
                if not batch.jobs:
                    self._pop(key)

    def flush_oldest(self) -> bool:
        """Close the oldest open batch, and return whether there was one."""
        if not self._open:
            return False
        self._close(next(iter(self._open)))
        return True

    async def wait_prepared(self) -> None:
        """Wait until no job is being prepared."""
        while self.preparing:
            await asyncio.wait(self.preparing.values())

    async def _prepare(self, job: ActiveJob) -> None:
        CURRENT_JOB.set(job)
        try:
            await self._preparer.prepare(job)
        except BaseException as error:
            if job in self.preparing:  # Otherwise `remove` has cancelled this task.
                self._end_preparation(job)
                self._on_rejected(job, error)
            return
        self._end_preparation(job)
        if job.is_suspect:  # If it crashes the worker again, it must not take a batch along.
            self.on_ready(ActiveBatch.of(job))
        else:
            self._join(job, _key(job), _policy(job))

    def _end_preparation(self, job: ActiveJob) -> None:
        del self.preparing[job]
        if not self.preparing:
            self.on_prepared()

    def _join(self, job: ActiveJob, key: _Key, policy: BatchPolicy) -> None:
        self._latest = key, policy.max_size
        self._open_jobs += 1
        if (batch := self._open.get(key)) is not None:
            batch.add(job)
        else:
            batch = self._open[key] = ActiveBatch.of(job)
            if self.uses_timers:
                delay = policy.max_wait_ms / 1000
                self._timers[key] = self._loop.call_later(delay, self._close, key, context=contextvars.Context())
        max_open_jobs = self._concurrency * policy.max_size if policy.per_lane else _MAX_OPEN_JOBS
        if len(batch.jobs) >= policy.max_size:
            self._close(key)
        elif self._open_jobs >= min(max_open_jobs, _MAX_OPEN_JOBS):
            self.flush_oldest()  # With many lanes, the worker would otherwise claim the whole backlog.

    def _close(self, key: _Key) -> None:
        self.on_ready(self._pop(key))

    def _pop(self, key: _Key) -> ActiveBatch:
        if (timer := self._timers.pop(key, None)) is not None:
            timer.cancel()
        batch = self._open.pop(key)
        self._open_jobs -= len(batch.jobs)
        return batch


def _policy(job: ActiveJob) -> BatchPolicy:
    assert job.request is not None
    assert job.request.definition.batch is not None
    return job.request.definition.batch


def _key(job: ActiveJob) -> _Key:
    return job.task_name, job.lane if _policy(job).per_lane else None, job.timeout_ms
