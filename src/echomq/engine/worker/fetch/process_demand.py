"""Limits a queue's fetches to the jobs that can get a process, so that other workers can start the rest.

A `def` job may need more than a slot: a task process, or its turn in the worker process (`thread_turns.py`). The task
of a job is only known after the claim, so each claimed job counts as needing a process until it has been prepared.

A queue is *mixed* if some of its tasks need no process. While no process is free, the worker still *looks ahead* in
such a queue by claiming one job at a time, so that the jobs of those tasks do not starve.
"""

import sys
from collections.abc import Collection
from typing import Final

from echomq._utils.clock import SYSTEM_CLOCK
from echomq.engine.tasks.definition import TaskDefinition, TaskKind
from echomq.engine.worker.execution.executor import Executor
from echomq.engine.worker.execution.features import TaskProcesses
from echomq.engine.worker.execution.thread_turns import ThreadTurns
from echomq.engine.worker.fetch.slots import Capacity, JobLimit, QueueSlots
from echomq.engine.worker.job import ActiveJob
from echomq.engine.worker.queue_resources import QueueResources

_JOBS_PER_EXTRA_CLAIM: Final = 10


class DemandNotifier:
    """Tells the queues of a worker that are short of processes when a process or a turn may have become free.

    That happens for every job, so the other queues are not told, and the slots are divided only once.

    Attributes:
        short: The demands that have limited a fetch since they were last notified.
    """

    def __init__(self) -> None:
        self.short: dict[ProcessDemand, None] = {}
        self._demands: list[ProcessDemand] = []
        self._pool: TaskProcesses | None = None
        self._can_run_exclusive = False

    def add(self, demand: ProcessDemand, pool: TaskProcesses | None, turns: ThreadTurns | None) -> None:
        """Register a demand. All demands of a worker have the same `pool` and `turns`."""
        if not self._demands:
            self._pool, self._can_run_exclusive = pool, pool is not None and pool.can_run_exclusive
            if pool is not None:
                pool.add_listener(self.notify)
            if turns is not None:
                turns.add_listener(self.notify)
        self._demands.append(demand)

    def notify(self) -> None:
        """React to a change of the processes."""
        if self._pool is not None and self._pool.can_run_exclusive is not self._can_run_exclusive:
            self._can_run_exclusive = self._pool.can_run_exclusive
            for demand in self._demands:
                demand.classify()
        if short := self.short:
            self.short, should_offer = {}, True  # `limit` adds a demand again if processes are still short.
            for demand in short:
                demand.resume(should_offer=should_offer)
                should_offer = False


class ProcessDemand:
    """What the jobs of one queue or shard need besides a slot. Implements `Demand`.

    Args:
        executor: Runs the jobs, and decides where.
        queue: The queue's state.
        slots: The queue's share of the worker's slots.
        tasks: The tasks that are expected in the queue.
        job_limit: The worker's `max_jobs` limit, if any.
        capacity: Notified when `limit` may have increased.
        notifier: Shared by the worker's queues.

    Attributes:
        notifier: As above.
        last_release: When a job was last released for lack of a process, and the job's task.
    """

    def __init__(
        self,
        executor: Executor,
        queue: QueueResources,
        slots: QueueSlots,
        tasks: Collection[TaskDefinition],
        *,
        job_limit: JobLimit | None,
        capacity: Capacity,
        notifier: DemandNotifier,
    ) -> None:
        self.notifier = notifier
        self.resource: object = None
        self.is_mixed = False
        self.last_release: tuple[float, TaskDefinition] | None = None
        self._executor = executor
        self._queue = queue
        self._slots = slots
        self._tasks = {task.name: task for task in tasks}
        self._pool, self._turns = executor.allocator.pool, executor.allocator.turns
        self._job_limit = job_limit
        self._capacity = capacity
        self._is_watching = False
        self.classify()

    @property
    def unidentified(self) -> int:
        """The claimed jobs that may yet turn out to need a process."""
        return len(self._executor.preparing)

    def expect(self, task: TaskDefinition) -> None:
        """Count on more jobs of a task. A caller can route a job to any queue, whatever its task declares."""
        self._tasks[task.name] = task
        self.classify()

    def record_release(self, job: ActiveJob) -> None:
        """Record that a job has given up waiting for a process or a turn."""
        assert job.request is not None
        self.last_release = SYSTEM_CLOCK.monotonic(), job.request.definition
        self.expect(job.request.definition)
        if self._turns is not None:
            self._turns.give_up(job)

    def limit(self, wanted: int) -> int:
        """Return how many of the `wanted` jobs may be claimed. If that is fewer, `notify` reports an increase."""
        # The last job under `max_jobs` must be able to start, because the worker will claim no other in its place.
        may_wait = self._job_limit is None or self._job_limit.remaining > 1
        has_backlog = not self._queue.fetch.is_idle
        limit = self._count_extra() if has_backlog and may_wait else 0
        if limit < wanted:
            limit += self._count_free(
                looks_ahead=may_wait and self._slots.should_look_ahead(self),
                may_prefetch=has_backlog and self._slots.prefetch.is_enabled,
                is_prefetching=self._slots.is_prefetching(),
            )
            if limit < wanted:
                self.notifier.short[self] = None
        return min(limit, wanted)

    def has_free_process(self) -> bool:
        """Return whether the queue's next job is likely to start at once. Thread-safe."""
        return self._count_free(looks_ahead=False, may_prefetch=False, is_prefetching=False) + self._count_extra() > 0

    def notify(self) -> None:
        """React to a change that only concerns this queue."""
        if self in self.notifier.short:
            del self.notifier.short[self]
            self.resume(should_offer=True)

    def resume(self, *, should_offer: bool) -> None:
        """Let the fetcher use what has become free. `should_offer` has the pool divide the slots again first."""
        if should_offer and self._slots.is_shared:
            self._slots.offer()
        # If the processes are what limits the fetch, waiting for more free slots would not make the batch larger.
        if self._capacity.is_collecting and (free := self._capacity.free()) > 0:
            self._capacity.slot_freed(is_last=self._slots.is_shared or free < self._slots.free())
        elif self._slots.takes_turns:  # A shard that has yielded its share has no free slots until it asks again.
            self._capacity.notify()

    def _count_extra(self) -> int:
        """After many jobs that needed no process, more are likely, and small fetches would slow those down."""
        return self._executor.jobs_since_wait // _JOBS_PER_EXTRA_CLAIM

    def _count_free(self, *, looks_ahead: bool, may_prefetch: bool, is_prefetching: bool) -> int:
        # While short jobs are prefetched, the prefetch limit applies. Jobs that have to wait after all are released.
        free, pool, turns, unidentified = sys.maxsize, self._pool, self._turns, len(self._executor.preparing)
        if self._uses_pool and pool is not None and not (is_prefetching and pool.has_short_jobs):
            free = pool.fetch_limit(unidentified, only_processes=not looks_ahead)
        if self._groups and turns is not None and not (is_prefetching and turns.has_short_jobs):
            in_turn = turns.fetch_limit(self._groups, unidentified, is_mixed=looks_ahead, may_prefetch=may_prefetch)
            free = min(free, in_turn)
        return free

    def classify(self) -> None:
        """Work out where the expected jobs run. That changes when the pool loses or regains its processes."""
        pool, turns, tasks = self._pool, self._turns, self._tasks.values()
        local = [task for task in tasks if not self._executor.allocator.uses_task_process(task)]
        in_threads = [task for task in local if task.kind is TaskKind.SYNC]
        self._uses_pool = len(local) < len(tasks)
        self._groups = {turns.groups_of(task, self._queue.keys.queue) for task in in_threads} if turns else set()
        if self._uses_pool:
            self.resource, self.is_mixed = pool, bool(local)
        elif self._groups:
            self.resource, self.is_mixed = turns, len(in_threads) < len(local)
        else:
            return
        if not self._is_watching:
            self._is_watching = True
            self._executor.on_prepared = self.notify
            self._slots.add_demand(self)
            self.notifier.add(self, pool, turns)
