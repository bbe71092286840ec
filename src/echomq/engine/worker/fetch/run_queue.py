"""Holds the jobs that have been claimed but not started, and decides how many more may be claimed.

Each queue of a worker has one `RunQueue`. The fetcher asks `free` how many jobs to claim, and passes the claimed jobs
to `add`. A job goes to the executor as soon as it has a slot. When the job ends, the executor calls `acknowledge` and
`free_slot`.

A job can have to wait because it was *prefetched* (claimed ahead of a free slot), because a blocking fetch returned it
after the last slot was taken, because its batch closed while all slots were in use, or because it needs a process to
itself. One rule covers every case. The waiting jobs are checked every 0.1 seconds, and a job that is still waiting at
the third consecutive check is *released*: it goes back to the server without using an attempt, so that another worker
can start it. The rule counts checks instead of measuring time, so that a pause of the whole process releases no jobs.

Only a batch that is still filling is exempt, since its task has asked for that delay with `max_wait`.

While several lanes compete, the server *charges* each claimed job's estimated run time to its lane, and `share.charged`
is not empty. Two more mechanisms then keep the lanes' shares fair. `start_order.py` can reorder the waiting jobs or
release them sooner. If no job is waiting, `successors.py` can hold a free slot until the finished job's *successor*,
such as the next node of a workflow, can be claimed.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Collection, Iterable, Sequence
from concurrent.futures import Future
from contextvars import copy_context
from typing import Any, Final

from echomq._utils.clock import Clock
from echomq._utils.text import pluralize
from echomq.engine.tasks.definition import TaskDefinition
from echomq.engine.worker.ack.acker import Acker
from echomq.engine.worker.attempt.outcome import AckAction, DeferAction
from echomq.engine.worker.attempt.state import Event
from echomq.engine.worker.execution.executor import Executor
from echomq.engine.worker.execution.features import AttemptFeatures, WorkerResources
from echomq.engine.worker.feature import Feature
from echomq.engine.worker.fetch.batch_tasks import Batcher
from echomq.engine.worker.fetch.fairness import MAX_SUCCESSOR_WAIT_S
from echomq.engine.worker.fetch.process_demand import DemandNotifier, ProcessDemand
from echomq.engine.worker.fetch.share import ShareMeter
from echomq.engine.worker.fetch.slots import Capacity, JobLimit, QueueSlots
from echomq.engine.worker.fetch.start_order import StartOrder, find_long_backlog
from echomq.engine.worker.fetch.successors import HeldSlots
from echomq.engine.worker.job import ActiveJob
from echomq.engine.worker.options import MAX_PENDING_ACKS
from echomq.engine.worker.queue_resources import QueueResources
from echomq.engine.worker.telemetry.log import LOG
from echomq.protocol import Completion
from echomq.protocol.sizes import MAX_BATCH_SIZE

_MAX_THREAD_WAIT_S: Final = 60.0
"""How long `_free_slot_later` waits for the threads of a stopped job, before it has the worker process replaced."""
_CHECK_INTERVAL_S: Final = 0.1
_MAX_CHECKS: Final = 3


class RunQueue:
    """Passes the claimed jobs of one queue to its executor, and their outcomes to its acker.

    Args:
        resources: The state shared with the worker's other queues.
        queue: The queue's clients and state.
        acker: Sends the acknowledgements.
        slots: This queue's share of the worker's slots.
        clock: Source of monotonic time.
        attempts: The entry points of the features that a running job can use.
        tasks: The tasks that are expected in the queue.
        job_limit: The worker's `max_jobs` limit, if any.
        features: The background work of the queue, which observes its jobs and makes their successors ready.
        demands: Tells the worker's queues of free processes.

    Attributes:
        concurrency: The worker's current number of slots.
        slots: As above.
        executor: Runs the jobs.
        share: Measures the worker time of the lanes.
        batcher: Collects the jobs of batch tasks.
        capacity: Lets the fetcher wait until more jobs may be claimed.
        demand: Limits the fetches by the free processes.
        waiting: The jobs and closed batches that have no slot, oldest first, with the size of their payloads.
    """

    def __init__(
        self,
        resources: WorkerResources,
        queue: QueueResources,
        acker: Acker,
        slots: QueueSlots,
        *,
        clock: Clock,
        attempts: AttemptFeatures,
        tasks: Collection[TaskDefinition],
        job_limit: JobLimit | None,
        features: Sequence[Feature],
        demands: DemandNotifier,
    ) -> None:
        self._options = options = resources.options
        self._queue = queue
        self._acker = acker
        self._isolation = resources.isolation
        self._on_stuck = resources.on_stuck
        self._clock = clock
        self._job_limit = job_limit
        self._loop = asyncio.get_running_loop()
        self._context_vars = copy_context()
        self._check_timer: asyncio.TimerHandle | None = None
        self._is_wake_scheduled = False
        self._only_batches = {task.batch is not None for task in tasks} == {True}
        self._is_paused = False
        self._cached_order: StartOrder | None = None
        self.concurrency = options.concurrency
        self.slots = slots
        self.waiting: OrderedDict[ActiveJob, int] = OrderedDict()  # A dict is slow to drain from the front.
        observers = [feature for feature in features if feature.observes_jobs]
        self.executor = Executor(resources, queue, attempts, self, observers)
        self.share = ShareMeter(queue, self.executor.running)
        self.capacity = Capacity(
            self.free,
            concurrency=min(options.concurrency, slots.cap),
            batch_window_ms=options.batch_window_ms,
            max_batch=MAX_BATCH_SIZE if self._only_batches else None,
        )
        self._held = HeldSlots(acker, features, slots, self.capacity)
        self.batcher = Batcher(resources, self.executor, self._start_or_wait, capacity=self.capacity, cap=slots.cap)
        self._isolation.add_listener(self.wake_fetcher)
        self.demand = ProcessDemand(
            self.executor, queue, slots, tasks, job_limit=job_limit, capacity=self.capacity, notifier=demands
        )

    @property
    def is_empty(self) -> bool:
        """Whether no job is waiting, not even for its batch to fill."""
        return not self.waiting and self.batcher.is_empty

    # From the claim to the slot

    def add(self, jobs: Sequence[ActiveJob], *, may_start: bool = True) -> None:
        """Take over the jobs of one fetch, and start as many as there are free slots. The other jobs wait.

        The jobs are released instead if `may_start` is False, their lease is running out, or the worker is paused or
        stopping.
        """
        now_ms, lease = self._clock.monotonic_ms(), jobs[0].lease
        # A request that has waited for a connection can use up most of the lease, and leave no time for a renewal.
        if is_late := now_ms >= lease.deadline_ms + min(0, lease.grace_ms - self._options.lease_ms // 3):
            count = pluralize(len(jobs), "job")
            LOG.warning("Queue %s: releasing %s received too late to keep the lease", jobs[0].queue, count)
            for job in jobs:
                # The acker drops acks that are past the deadline. The fencing token makes a late release safe.
                job.lease.deadline_ms = now_ms + self._options.lease_ms
        # This worker may still hold an earlier attempt of a job that it has just claimed. That attempt has lost its
        # lease.
        for earlier in self._queue.active.add(jobs):
            if not earlier.is_resolved:
                earlier.lease.lost_reason = "the job was claimed again"
                self.executor.stop(earlier, Event.LOSE_LEASE, earlier.lease.lost_reason)
        is_closed = self._is_paused or self._queue.is_stopping
        allowed = () if is_late or not may_start or is_closed else jobs
        # While this fetch was in flight, a job raised `RateLimited` to pause its lane. The server does not know of the
        # pause yet, so apply the pause here.
        if self._acker.unsent_pauses:
            allowed = [job for job in allowed if not self._acker.pauses(job.lane)]
        allowed = self._without_long_backlog(allowed) if self.share.charged and jobs[0].is_prefetched else allowed
        if self._job_limit is not None:
            allowed = [job for job in allowed if self._count(job, self._job_limit)]
        if len(allowed) < len(jobs):
            kept = set(allowed)
            self.release(job for job in jobs if job not in kept)
        try:
            for job in self.batcher.collect(allowed) if self.batcher.task_names else allowed:
                self._start_or_wait(job)
        except BaseException:
            self.release(jobs)  # The worker is about to crash, which must not cost them an attempt.
            raise

    def start_next(self) -> None:
        """Start a waiting job, which is the oldest unless lanes compete. The caller has already acquired the slot."""
        if self.share.charged:
            job = self._start_order().pop()
        else:
            job, self._cached_order = next(iter(self.waiting)), None
        self.slots.prefetch.waiting_bytes -= self.waiting.pop(job)
        self.executor.start(job)
        if not self.waiting:
            self._cached_order = None
            self.wake_fetcher()  # Except to prefetch, fetching is suspended while a job is waiting.

    def release(self, jobs: Iterable[ActiveJob]) -> None:
        """Return jobs or batches that have not started to the queue, without counting the attempt."""
        for job in list(jobs):
            self.executor.stop(job, Event.RELEASE, "the job was released")

    def close(self) -> None:
        """Cancel all timers."""
        self.executor.close()
        self._held.close()
        if self._check_timer is not None:
            self._check_timer.cancel()

    def _without_long_backlog(self, prefetched: Sequence[ActiveJob]) -> Sequence[ActiveJob]:
        """Return the jobs to keep, and stop prefetching if it has mostly found long jobs."""
        if not (long_jobs := find_long_backlog(prefetched, self.executor.running, self.share.charged)):
            return prefetched
        self.slots.prefetch.suspend()
        return [job for job in prefetched if job not in long_jobs]

    def _release_slow_lanes(self, jobs: Sequence[ActiveJob]) -> None:
        LOG.debug("Queue %s: releasing %s whose lane has become slow", jobs[0].queue, pluralize(len(jobs), "job"))
        # A released job's charge is normally refunded. Here, a refund would put the slow lane first in line for the
        # slot that is now free.
        self.share.keep_charges(jobs)
        self.release(jobs)

    def _count(self, job: ActiveJob, limit: JobLimit) -> bool:
        """Count a job toward `max_jobs`, and return whether the job may start.

        A task's own limit may still refuse the job. Such a job is only counted later, once that limit has admitted it.
        """
        if limit.remaining and self.executor.features.may_block(job.payload):
            job.take_from_limit = limit.take
            return True
        return limit.take(1) > 0

    def _start_order(self) -> StartOrder:
        if self._cached_order is None:
            self._cached_order = StartOrder(self.waiting, self.executor.running, self.share.charged)
        return self._cached_order

    def _start_or_wait(self, job: ActiveJob) -> None:
        self._cached_order = None
        if self.slots.acquire():
            self.executor.start(job)
        else:
            size_bytes = len(job.payload) if job.payload else sum(len(each.payload or b"") for each in job.members)
            self.waiting[job] = size_bytes
            self.slots.prefetch.waiting_bytes += size_bytes
            self.limit_wait()

    def _schedule_check(self, checks: dict[ActiveJob, int]) -> None:
        self._check_timer = self._loop.call_later(_CHECK_INTERVAL_S, self._check, checks, context=self._context_vars)

    def _check(self, previous: dict[ActiveJob, int]) -> None:
        """Release the jobs that have waited too long. `previous` counts the checks that each job has waited through."""
        checks = {job: previous.get(job, 0) + 1 for job in (*self.waiting, *self.executor.awaiting_process)}
        if overdue := [job for job, count in checks.items() if count >= _MAX_CHECKS]:
            jobs = pluralize(sum(len(job.members) for job in overdue), "job")
            if any(member.is_prefetched for job in overdue for member in job.members):
                self.slots.prefetch.suspend()
                LOG.info("Queue %s: releasing %s because the running jobs are taking longer", overdue[0].queue, jobs)
            else:
                LOG.debug("Queue %s: releasing %s that this worker cannot start now", overdue[0].queue, jobs)
            for job in self.executor.awaiting_process.intersection(overdue):
                self.demand.record_release(job)
                if self._job_limit is not None:
                    self._job_limit.refund(len(job.members))
            self.release(job for job in overdue if job in self.waiting or job in self.executor.awaiting_process)
        self._check_timer = None
        if self.waiting or self.executor.awaiting_process:
            self._schedule_check(checks)

    # The `JobOwner` methods, which the executor calls

    def limit_wait(self) -> None:
        """Run the periodic checks until no job is waiting."""
        if self._check_timer is None:
            self._schedule_check({})

    def dequeue(self, job: ActiveJob) -> None:
        """Forget a job or batch that was stopped while it waited."""
        if job in self.waiting:
            self.slots.prefetch.waiting_bytes -= self.waiting.pop(job)
            self.slots.discard_waiting()
            self._cached_order = None
            self._wake_fetcher_soon()
        else:
            self.batcher.remove(job)

    def acknowledge(self, job: ActiveJob, action: AckAction) -> None:
        """Queue the acknowledgement of a job."""
        if self.share.charged:
            self.share.record_end(job)
        self._acker.acknowledge(job, action, is_last=not (self.executor.running or self.waiting))
        if type(action) is DeferAction and action.pauses_lane:
            unstarted = (*self.waiting, *self.executor.awaiting_process)
            self.release(other for other in unstarted if job.lane in (None, other.lane))

    def free_slot(self, job: ActiveJob) -> None:
        """Give a slot to the next waiting job, or else offer it to the fetchers once any successor is ready."""
        slots = self.slots
        if job.thread_calls and job.stop_reason is not None and slots.has_shared_cap:
            self._free_slot_later(job, job.thread_calls.copy())
            return
        slots.prefetch.finished += 1
        if self.waiting and self.share.charged:
            order = self._start_order()
            order.record_end(job)
            if jobs := order.jobs_to_release(job):
                self._release_slow_lanes(jobs)
        may_compete = job.lane is not None or self._queue.fetch.lanes_compete
        # A successor of a plain completion is ready at once. `hold` would decline such a job, so save the call.
        is_plain = type(job.action) is Completion and not job.attachments
        may_hold = may_compete and not is_plain and not self.waiting
        if self.waiting and slots.pass_on():
            self.start_next()
        elif may_hold and self._held.hold(job, self.executor.running, self.share.charged):
            return
        else:
            slots.release()  # This starts a waiting job of any queue, or wakes the fetchers of the backlogged queues.
        # `release` only wakes the fetchers of backlogged queues. A worker's only queue also waits for slots without a
        # backlog. While jobs are waiting, it claims nothing except to prefetch.
        if self.capacity.is_collecting and not slots.is_shared and (not self.waiting or slots.is_prefetching()):
            self._wake_fetcher_soon()

    def _free_slot_later(self, job: ActiveJob, calls: "set[Future[Any]]") -> None:
        """Keep the slot of a stopped async job until its `asyncio.to_thread` calls have returned.

        Those threads may still be using a resource, such as a model, whose concurrency the slot limits.
        """
        LOG.warning("Queue %s: %r has stopped, but keeps its slot until its `to_thread` calls return", job.queue, job)
        job.thread_calls = None
        on_stuck = self._loop.call_later(_MAX_THREAD_WAIT_S, self._on_stuck or (lambda: None))

        def free_slot(_: object) -> None:
            on_stuck.cancel()
            self.free_slot(job)

        asyncio.gather(*map(asyncio.wrap_future, calls), return_exceptions=True).add_done_callback(free_slot)

    # Capacity

    def set_capacity(self, concurrency: int, *, is_paused: bool) -> None:
        """Apply an operator's change. The jobs that were claimed for the former capacity are released."""
        self.resize(concurrency)
        self._is_paused = is_paused
        self.release([*self.waiting, *self.executor.awaiting_process])
        self.wake_fetcher()

    def resize(self, concurrency: int) -> None:
        """Size the fetches for the number of slots that this process normally fills."""
        self.concurrency = self.slots.prefetch.concurrency = concurrency
        self.capacity.resize(min(concurrency, self.slots.cap))

    @property
    def accepts_any_job(self) -> bool:
        """Whether a job of any task could start, given a slot.

        Having no free process only makes this False if the queue has recently had a job that needed one.
        """
        return not self.is_blocked and self.demand.has_free_process()

    @property
    def is_blocked(self) -> bool:
        """Whether fetching is paused, or has to wait for acknowledgements, hooks or a job that runs alone."""
        return self._ack_capacity() <= 0

    @property
    def has_capacity(self) -> bool:
        """Whether the queue could accept a job, even if it is not its turn to fetch."""
        return self._limit(self.slots.free_for_queue()) > 0

    def free(self) -> int:
        """Return how many jobs may be claimed now."""
        free = self.slots.free()
        if self._only_batches and free > 0:  # One slot is enough for a whole batch.
            free = max(free, self.batcher.remaining_capacity)
        return self._limit(free)

    async def send_acks(self) -> None:
        """Send acknowledgements ahead of a fetch. Until then, their jobs count toward concurrency limits."""
        # While lanes compete, wait longer for the acknowledgements to go out. If the fetch overtook them, a lane at its
        # concurrency limit would still look full, and would lose its turn.
        await self._acker.end_batch_window(MAX_SUCCESSOR_WAIT_S if self._queue.fetch.lanes_compete else 0)

    def wake_fetcher(self) -> None:
        """Notify the fetcher that `free` may have increased."""
        if self.capacity.is_collecting:
            is_busy = self.executor.running or self.waiting or self.slots.is_used_by_others()
            self.capacity.slot_freed(is_last=not is_busy)

    def _ack_capacity(self) -> int:
        """Return how many more jobs the backlog of acknowledgements and hooks allows, or 0 if fetching must wait."""
        # An unsent pause is a job's request to pause its lane. A fetch could overtake that request and start more jobs
        # of the lane.
        if self._acker.unsent_pauses or self._isolation.is_blocking or self._is_paused:
            return 0
        # A corrupt key is failing the acknowledgements. Run no more jobs, because each would stay unacknowledged, and
        # would count as crashed if the worker restarted.
        if self._acker.recorder.awaiting_cure:
            return 0
        pending = self._acker.pending_count + len(self.executor.hooks.pending)
        return MAX_PENDING_ACKS + self.concurrency - pending

    def _limit(self, free_slots: int) -> int:
        """Reduce a number of free slots to what the batcher, the acknowledgements and the processes allow."""
        free = min(free_slots - len(self.batcher.preparing), self._ack_capacity())
        if self.demand.resource is None or free <= 0:
            return free
        held = self._held.count  # A successor may need the process as well as the slot.
        limit = max(0, self.demand.limit(free + held) - held)
        if limit and self.batcher.task_names:  # One process is enough for a whole batch.
            limit = max(limit, self.batcher.remaining_capacity)
        # An idle queue keeps waiting for jobs. If one arrives, `QueueSlots.is_full` makes the queue ask for a share.
        elif not limit and self.slots.is_shared and not self.slots.is_backlogged:
            limit = 1
        return min(free, limit)

    def _wake_fetcher_soon(self) -> None:
        """Wake the fetcher once for all jobs that finish in this event loop iteration, and at once for the last job."""
        if not self.executor.running:
            self.wake_fetcher()
        elif not self._is_wake_scheduled:
            self._is_wake_scheduled = True
            self._loop.call_soon(self._wake_fetcher_as_scheduled, context=self._context_vars)

    def _wake_fetcher_as_scheduled(self) -> None:
        self._is_wake_scheduled = False
        self.wake_fetcher()
