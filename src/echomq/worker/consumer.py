"""Connects the components that process a queue or one of its shards, and coordinates their shutdown.

    Fetcher --claimed jobs--> Executor --outcomes--> Acker
       ^                         |                     |
       +-------freed slots-------+                     |
       +-------due times of retries--------------------+

`Heartbeat` renews each job's lease from the claim until the acknowledgement, and `Maintenance` and the
`WorkflowPump` run alongside.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from contextvars import copy_context
from functools import partial
from typing import Final

from echomq._utils.aio import wait_for_any
from echomq._utils.clock import Clock, RandomSource
from echomq._utils.text import pluralize
from echomq.app import EchoMQ
from echomq.errors import EchoMQError, JobFailedError
from echomq.protocol import Completion, Dead, StoredJob, Token
from echomq.protocol.ids import JobId
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.tasks.definition import TaskKind
from echomq.tasks.serialization.envelope import peek_task_name
from echomq.worker.ack.acker import Acker, AckRecorder, PendingAck, involves_workflow
from echomq.worker.ack.history import HistoryWriter
from echomq.worker.attempt.outcome import AckAction, BuryAction, DeferAction, DropAction, ReleaseAction, resolve_action
from echomq.worker.execution.executor import Executor
from echomq.worker.fetch.fetcher import Fetcher
from echomq.worker.fetch.prefetch import PrefetchLimit, StallDetector
from echomq.worker.fetch.slots import JobLimit, SlotAllocation
from echomq.worker.heartbeat import Heartbeat
from echomq.worker.job import ActiveBatch, ActiveJob, ActiveJobSet, QueueResources
from echomq.worker.log import LOG, describe_shard, log_ack, log_job_event
from echomq.worker.maintenance import LaneReconciler, Maintenance, RecoveryWindow
from echomq.worker.monitoring.events import EventPublisher
from echomq.worker.monitoring.metrics import QueueMetrics
from echomq.worker.notices import NoticeReader
from echomq.worker.options import WorkerOptions
from echomq.worker.scheduler import ScheduleFilter, Scheduler
from echomq.worker.service import OutageLogger, Service, wait_for_first_crash
from echomq.worker.shutdown import ShutdownReport, ShutdownReportBuilder
from echomq.worker.stats import ConsumerHealth, WorkerStats
from echomq.worker.workflows import WorkflowPump

__all__ = ["ExecutorFactory", "QueueConsumer"]

MAX_PENDING_ACKS: Final = 2_000
"""Fetching pauses when the number of pending acknowledgements and hooks exceeds the concurrency by this much."""

SERVICE_STOP_TIMEOUT_MS: Final = 2_000
"""The minimum time that a service gets to finish its last server call during shutdown."""

# How long an immediate shutdown waits for sync handlers, which cannot be interrupted.
_THREAD_EXIT_TIMEOUT_S: Final = 0.1

_DEFAULT_FAILOVER_GRACE_MS: Final = 60_000

_INHERITED_TIMEOUT_MS: Final = 5_000
_INHERITED_POLL_INTERVAL_S: Final = 0.01

ExecutorFactory = Callable[[QueueResources, Callable[[ActiveJob, AckAction], None]], Executor]
"""Creates a queue's executor from the queue's resources and a callback for finished jobs."""


class QueueConsumer:
    """Fetches, executes and acknowledges the jobs of one queue or shard during one `Worker.run`.

    Args:
        app: Provides the server connections.
        queue: The queue name.
        shard: The index of the shard, which is 0 if the queue is not sharded.
        new_executor: Creates the executor that runs the handlers.
        options: The worker's options.
        stats: The worker's counters.
        clock: Source of monotonic time.
        rng: Source of jitter.
        slots: This queue's share of the worker's slots.
        prefetch: The limit that `slots` applies to prefetched jobs, which this consumer supplies with measurements.
        active: Holds the jobs whose leases are renewed.
        task_kinds: The kinds of task that are expected in the queue.
        only_batches: Whether all of those tasks are batch tasks.
        heartbeat: The worker's heartbeat, which `ConsumerSet` starts and stops.
        outage: Logs connection failures.
        schedule_filter: Selects the schedules to fire.
        job_limit: The worker's `max_jobs` limit, if any.
        metrics: Receives the finished attempts, unless metrics are off.
        task_summary: Appended to the startup log message.

    Attributes:
        final_report: Set when the shutdown is complete.
    """

    # Without slots, CPython looks up the attributes and methods of a class with this many attributes much more slowly.
    __slots__ = (
        "_acker",
        "_active",
        "_batcher",
        "_clock",
        "_context",
        "_crash",
        "_events",
        "_executor",
        "_fetcher",
        "_heartbeat",
        "_hooks",
        "_inherited",
        "_is_wake_scheduled",
        "_job_limit",
        "_maintenance",
        "_metrics",
        "_notices",
        "_only_batches",
        "_only_processes",
        "_options",
        "_prefetch",
        "_pump",
        "_queue",
        "_recorder",
        "_report",
        "_resources",
        "_server",
        "_session",
        "_shard",
        "_shard_count",
        "_slots",
        "_stall_detector",
        "_stats",
        "_stop_immediately",
        "_stop_requested",
        "_task_summary",
        "_uses_processes",
        "final_report",
    )

    def __init__(
        self,
        app: EchoMQ,
        queue: str,
        shard: int,
        new_executor: ExecutorFactory,
        options: WorkerOptions,
        stats: WorkerStats,
        *,
        clock: Clock,
        rng: RandomSource,
        slots: SlotAllocation,
        prefetch: PrefetchLimit,
        active: ActiveJobSet,
        task_kinds: frozenset[TaskKind],
        heartbeat: Heartbeat,
        outage: OutageLogger,
        schedule_filter: ScheduleFilter | None,
        job_limit: JobLimit | None,
        metrics: QueueMetrics | None,
        task_summary: str,
        only_batches: bool = False,
    ) -> None:
        self._queue = queue
        self._shard = shard
        self._shard_count = app.shard_count(queue)
        self._server = app.server
        self._session = app.session
        self._options = options
        self._stats = stats
        self._clock = clock
        self._slots = slots
        self._prefetch = prefetch
        self._heartbeat = heartbeat
        self._job_limit = job_limit
        self._metrics = metrics
        self._task_summary = task_summary
        self._context = copy_context()
        self._stop_requested = asyncio.Event()
        self._stop_immediately = asyncio.Event()
        self._is_wake_scheduled = False
        self._crash: BaseException | None = None
        self._report = ShutdownReportBuilder()
        self.final_report = ShutdownReport()

        self._resources = QueueResources.for_shard(app, queue, shard)
        jobs = self._resources.jobs
        self._active = active
        heartbeat.add_queue(jobs.keys, self._active, self._on_lease_lost)
        events = self._events = EventPublisher.for_app(app, jobs.keys)
        self._resources.on_started = None if events is None else events.record_started
        self._executor = new_executor(self._resources, self._on_finished)
        self._hooks = self._executor.hooks
        self._notices = NoticeReader(self._resources, self._hooks)
        self._stall_detector = StallDetector(self._executor.waiting, self._on_stall)
        self._batcher = self._executor.batcher
        self._batcher.on_ready, self._batcher.on_prepared = self._on_batch_ready, self._on_batch_jobs_prepared
        self._only_batches = only_batches
        self._recorder = AckRecorder(
            queue,
            self._active,
            stats,
            on_scheduled=self._on_scheduled,
            on_failed=self._on_failed,
            on_completed=self._on_completed if self._hooks.needs_results else None,
            events=events,
            metrics=metrics,
        )
        self._acker = Acker(
            jobs.consumer,
            self._recorder,
            options,
            history=HistoryWriter(app.history_options, clock),
            clock=clock,
            rng=rng,
            is_last=lambda: not (self._executor.running or self._executor.waiting),
            on_sending=self._on_sending,
            on_flushed=self._on_flushed,
        )
        self._pump = WorkflowPump(
            self._resources.workflows(queue, shard),
            options,
            stats,
            rng=rng,
            outage=outage,
            is_idle=lambda: self._fetcher.is_queue_empty and not self._executor.running,
            has_backlog=lambda: self._fetcher.has_backlog,
        )
        scheduler = Scheduler(
            app.aschedules(queue).shard(shard),
            stats,
            batch_size=options.maintenance_batch_size,
            schedule_filter=schedule_filter,
        )
        store_limits = partial(app.astore_limits, queue, shard) if queue in app.declared_limits else None
        self._maintenance = Maintenance(
            jobs,
            options,
            stats,
            rng=rng,
            is_idle=lambda: self._fetcher.tracks_due_times,
            recovery=RecoveryWindow(
                options.lease_ms,
                clock,
                is_enabled=lambda: self._failover_grace_ms() > 0,
                opens_at_start=job_limit is None,  # Workers that never outlive the window would never reap.
            ),
            fire=scheduler.step,
            notices=self._notices,
            outage=outage,
            schedule_filter=schedule_filter,
            on_recovered=None if events is None else events.record_recovered,
            on_dead=self._report_reaped,
            lanes=LaneReconciler(app.session, jobs.keys),
        )
        self._fetcher = Fetcher(
            jobs.consumer,
            options,
            stats,
            self._maintenance,
            clock=clock,
            rng=rng,
            new_long_poll=lambda: app.session.create_long_poll(jobs.keys),
            slots=slots,
            outage=outage,
            free=self._free_capacity,
            on_claimed=self._on_claimed,
            is_blocked=lambda: self._ack_capacity() <= 0,
            max_fetch_size=MAX_BATCH_SIZE if only_batches else None,
            store_limits=store_limits,
        )
        self._inherited: set[asyncio.Task[None]] = set()
        self._uses_processes = TaskKind.PROCESS in task_kinds
        self._only_processes = task_kinds == {TaskKind.PROCESS}
        if self._uses_processes:
            self._executor.watch_processes(self._on_process_limit_changed)

    @property
    def running(self) -> int:
        """The number of running handlers."""
        return len(self._executor.running)

    def running_jobs(self) -> list[ActiveJob]:
        """Return the jobs that occupy a slot. Thread-safe."""
        return list(self._executor.running)

    def collected_jobs(self) -> list[ActiveJob]:
        """Return the jobs whose batch is still filling or has no slot yet."""
        return [
            job
            for job in self._executor.held_jobs()
            if job.batch is not None and job.batch not in self._executor.running
        ]

    def health(self) -> ConsumerHealth:
        """Return a snapshot for health checks."""
        stuck = sum(job.is_resolved or job.is_stuck for job in self._executor.running)
        is_busy = self.running > stuck or self._executor.waiting or self._is_acking or not self._batcher.is_empty
        return ConsumerHealth(
            queue=self._queue,
            last_fetch_ms=self._fetcher.last_fetch_ms,
            last_successful_fetch_ms=self._fetcher.last_successful_fetch_ms,
            has_capacity=self._limit_capacity(self._slots.free_for_queue()) > 0,
            is_idle=self._fetcher.is_queue_empty and not (is_busy or self._pump.is_busy or self._notices.is_busy),
            crash="" if self._crash is None else repr(self._crash),
            stuck=stuck,
            slots=self._options.concurrency,
        )

    def current_report(self) -> ShutdownReport:
        """Return the shutdown report so far, listing unacknowledged jobs as abandoned. Thread-safe."""
        held = [job.job_id for job in self._active.snapshot()]
        return self._report.snapshot(_job_ids(self.running_jobs()), held=held)

    async def run(self) -> ShutdownReport:
        """Process jobs until `stop` is called, then shut down.

        If a service crashes or this coroutine is cancelled, the consumer shuts down immediately and re-raises.
        """
        services = [self._acker, self._fetcher, *self._maintenance.services, *self._pump.services]
        for service in services:
            service.start()
        if self._shard == 0:
            LOG.info(
                "Worker started on queue %s (using %s, concurrency %d%s)%s",
                self._queue,
                self._server,
                self._options.concurrency,
                f", {self._shard_count} shards" if self._shard_count > 1 else "",
                self._task_summary,
            )
        try:
            await wait_for_any(self._stop_requested.wait(), self._watch_for_crash([self._heartbeat, *services]))
        except asyncio.CancelledError:
            self.stop(immediate=True)
            await self._shut_down_shielded()
            raise
        report = await self._shut_down_shielded()
        if self._crash is not None:
            raise self._crash
        return report

    def stop(self, *, immediate: bool) -> None:
        """Stop fetching and begin the shutdown. If `immediate`, do not wait for running jobs. Idempotent."""
        self._report.start()
        self._recorder.on_acked = self._report.record_ack
        self._resources.is_stopping = True
        for service in (self._fetcher, *self._maintenance.services):
            service.stop()
        self._stop_requested.set()
        if immediate:
            self._stop_immediately.set()

    def wake_fetcher(self) -> None:
        """Notify the fetcher that capacity may have become available."""
        executor = self._executor
        self._fetcher.slot_freed(is_last=not (executor.running or executor.waiting or self._slots.is_used_by_others()))

    def start_waiting_job(self) -> None:
        """Start the oldest job that is waiting for a slot. The caller has already acquired the slot."""
        job, _ = self._executor.waiting.popitem(last=False)
        self._executor.start(job)
        if not self._executor.waiting:
            self.wake_fetcher()  # Except to prefetch, fetching is suspended while a job is waiting.

    def fail_timed_out(self, job_id: JobId, token: Token, *, reason: str | None) -> None:
        """Fail an attempt whose process was replaced, according to its task's retry policy.

        The supervisor keeps renewing its lease, and asks another process if this one exits first.
        """
        if self._stop_requested.is_set():
            return
        job = ActiveJob(job_id, token, None, None, 0, self._queue, is_resolved=True)

        async def fail() -> None:
            action = await self._executor.action_for_inherited(job, reason)
            job.deadline_ms = self._clock.monotonic_ms() + self._options.lease_ms
            self._acker.add(PendingAck(job, action))

        task = asyncio.create_task(fail(), context=self._context.copy())
        self._inherited.add(task)
        task.add_done_callback(self._inherited.discard)

    async def wait_for_inherited(self) -> None:
        """Before `run`, wait a bounded time until the inherited attempts have failed and their hooks have run."""
        deadline_ms = self._clock.monotonic_ms() + _INHERITED_TIMEOUT_MS
        while self._is_acking and not self._stop_requested.is_set() and self._clock.monotonic_ms() < deadline_ms:
            self._acker.start()
            await asyncio.sleep(_INHERITED_POLL_INTERVAL_S)

    # Job life cycle

    @property
    def _is_acking(self) -> bool:
        return bool(self._acker.pending_count or self._hooks.pending or self._inherited)

    def _ack_capacity(self) -> int:
        if self._acker.is_pausing:  # A fetch could overtake the pause and start more jobs of that lane.
            return 0
        return MAX_PENDING_ACKS + self._options.concurrency - self._acker.pending_count - len(self._hooks.pending)

    def _free_capacity(self) -> int:
        free = self._slots.free()
        if self._only_batches and free > 0:  # One slot is enough for a whole batch.
            free = max(free, self._batcher.remaining_capacity)
        return self._limit_capacity(free)

    def _limit_capacity(self, free_slots: int) -> int:
        free = min(free_slots - len(self._batcher.preparing), self._ack_capacity())
        if self._uses_processes:
            limit = self._executor.process_fetch_limit(
                only_processes=self._only_processes,
                has_backlog=not self._fetcher.is_idle,
                is_prefetching=self._slots.is_prefetching(),
            )
            return min(free, limit)
        return free

    def _on_process_limit_changed(self) -> None:
        # If the pool is what limits the fetch, waiting for more free slots would not make the batch larger.
        self._fetcher.slot_freed(is_last=0 < self._free_capacity() < self._slots.free())

    def _failover_grace_ms(self) -> int:
        if self._options.failover_grace_ms is not None:
            return self._options.failover_grace_ms
        # Not decided at startup: a plain URL may turn out to be a cluster node.
        return _DEFAULT_FAILOVER_GRACE_MS if self._session.has_discovery else 0

    def _on_claimed(self, jobs: Sequence[ActiveJob]) -> None:
        now_ms = self._clock.monotonic_ms()
        if now_ms >= jobs[0].deadline_ms:
            count = pluralize(len(jobs), "job")
            LOG.warning("Queue %s: releasing %s received after the lease had expired", self._queue, count)
            for job in jobs:
                # The acker drops acks that are past the deadline. The fencing token makes a late release safe.
                job.deadline_ms = now_ms + self._options.lease_ms
            self._release(jobs)
            return
        if grace_ms := self._failover_grace_ms():
            for job in jobs:
                job.grace_ms = grace_ms
        self._active.add(jobs)
        if self._fetcher.is_stopping:
            self._release(jobs)
            return
        if self._job_limit is not None:
            allowed = self._job_limit.take(len(jobs))
            self._release(jobs[allowed:])
            jobs = jobs[:allowed]
        self._start([job for job in jobs if not self._batcher.offer(job)] if self._batcher.task_names else jobs)
        if jobs and jobs[0].is_prefetched:
            self._stall_detector.watch()

    def _start(self, jobs: Sequence[ActiveJob]) -> None:
        acquire_slot = self._slots.acquire
        for index, job in enumerate(jobs):
            try:
                if acquire_slot():
                    self._executor.start(job)
                else:
                    self._executor.waiting[job] = None
            except BaseException:
                self._release(jobs[index + 1 :])  # the worker is about to crash, which must not cost them an attempt
                raise

    def _on_batch_ready(self, batch: ActiveBatch) -> None:
        if self._slots.acquire():
            self._executor.start(batch)
        else:
            self._executor.waiting[batch] = None
            self._stall_detector.watch()

    def _on_stall(self) -> None:
        if count := self._release_prefetched():
            self._prefetch.suspend()
            jobs = pluralize(count, "prefetched job")
            LOG.info("Queue %s: releasing %s because the running jobs are taking longer", self._queue, jobs)

    def _release_prefetched(self, lane: str | None = None) -> int:
        """Release the prefetched jobs that are waiting for a slot, or only those of a lane, and return how many."""
        units = [
            unit
            for unit in self._executor.waiting
            # A suspect that waits as a batch holds the poison job gate, and is already marked as started.
            if lane in (None, unit.lane) and any(job.is_prefetched and not job.is_suspect for job in unit.members)
        ]
        for unit in units:
            self._discard_waiting(unit)
        self._release(units)
        return sum(len(unit.members) for unit in units)

    def _on_batch_jobs_prepared(self) -> None:
        self._fetcher.slot_freed(is_last=True)

    def _on_finished(self, job: ActiveJob, action: AckAction) -> None:
        """Acknowledge a job and free its slot. Called twice for a handler that ignores a cancellation."""
        if not job.is_resolved:
            job.is_resolved = True
            resolved = resolve_action(job, action, now_ms=self._clock.monotonic_ms())
            if isinstance(resolved, DropAction):
                self._record_lost(job, resolved.reason)
            else:
                self._acker.add(PendingAck(job, resolved))
                if type(resolved) is DeferAction and resolved.pauses_lane:
                    self._release_prefetched(job.lane)
        if job.is_batched:
            return
        if job in self._executor.waiting:
            self._discard_waiting(job)
        elif job not in self._executor.running:
            self._prefetch.finished += 1
            if self._executor.waiting and not self._slots.is_shared:  # Pass the slot on directly.
                self._slots.discard_waiting()
                self.start_waiting_job()
            else:
                self._slots.release()
                if self._slots.is_shared:
                    return
        self._wake_fetcher_soon()

    def _wake_fetcher_soon(self) -> None:
        """Wake the fetcher once for all jobs that finish in this event loop iteration, and at once for the last job."""
        if not self._executor.running:
            self.wake_fetcher()
        elif not self._is_wake_scheduled:
            self._is_wake_scheduled = True
            asyncio.get_running_loop().call_soon(self._wake_fetcher_as_scheduled, context=self._context)

    def _wake_fetcher_as_scheduled(self) -> None:
        self._is_wake_scheduled = False
        self.wake_fetcher()

    def _on_sending(self, acks: Sequence[PendingAck]) -> None:
        if len(acks) == 1 and involves_workflow(acks) and type(acks[0].action) is Completion:
            self._pump.pipeline_behind_ack()
            self._fetcher.expect_job()

    def _on_flushed(self, acks: Sequence[PendingAck]) -> None:
        self._pump.record_acks(has_steps=involves_workflow(acks))
        self.wake_fetcher()

    def _on_scheduled(self, job_id: JobId, delay_ms: int) -> None:
        self._resources.recently_scheduled.append(job_id)
        self._fetcher.job_scheduled(delay_ms)

    def _on_completed(self, job: ActiveJob) -> None:
        self._wake_fetcher_after(self._hooks.dispatch_success(job))

    def _on_failed(self, job: ActiveJob, action: AckAction, is_dead: bool) -> None:  # noqa: FBT001 - a callback
        if self._metrics is not None:
            self._metrics.record_failed(job, is_dead=is_dead)
        self._wake_fetcher_after(self._hooks.dispatch_failure(job, action, is_dead=is_dead))

    def _wake_fetcher_after(self, hooks: asyncio.Task[None] | None) -> None:
        if hooks is not None:
            hooks.add_done_callback(lambda _: self.wake_fetcher())

    async def _report_reaped(self, job_id: JobId) -> None:
        """Log a job that died with its worker and run its failure hooks, since that worker cannot."""
        job, reason = ActiveJob(job_id, Token(0), None, None, 0, self._queue), "its lease expired"
        with contextlib.suppress(EchoMQError):  # Report whatever is known.
            if isinstance(row := await self._resources.jobs.get_job(job_id), StoredJob):
                job = ActiveJob(job_id, Token(row.attempts), row.payload, row.lane, 0, self._queue)
                job.unstarted_claims, reason = row.unstarted_claims, row.last_error or reason
        self._pump.record_acks(has_steps=True)
        job.task_name, job.max_attempts = peek_task_name(job.payload) or "", 0
        job.error = JobFailedError(str(job_id), job.task_name, reason, job.attempt)
        action = BuryAction(reason)
        log_ack(job, action, Dead(job_id))
        if self._events is not None:
            self._events.record_reaped(job)
        self._on_failed(job, action, is_dead=True)

    def _on_lease_lost(self, job: ActiveJob) -> None:
        if job.is_resolved:
            return
        job.is_resolved = True
        assert job.lost_reason is not None
        self._record_lost(job, job.lost_reason)
        if job in self._executor.waiting:
            self._discard_waiting(job)
            self.wake_fetcher()
        else:
            self._executor.cancel(job, job.lost_reason)

    def _record_lost(self, job: ActiveJob, reason: str) -> None:
        self._stats.lost += 1
        self._active.discard([job])
        log_job_event(logging.ERROR, "lost", job, "Job lease lost, its result is discarded: %s", reason)
        self._report.record("lost", job.job_id)

    def _release(self, jobs: Sequence[ActiveJob]) -> None:
        """Return jobs to the queue without counting the attempt."""
        for job in jobs:
            job.is_resolved = True
            if isinstance(job, ActiveBatch):
                self._release([member for member in job.jobs if not member.is_resolved])
            else:
                self._acker.add(PendingAck(job, ReleaseAction()))

    def _discard_waiting(self, job: ActiveJob) -> None:
        del self._executor.waiting[job]
        self._slots.discard_waiting()

    # Shutdown

    async def _watch_for_crash(self, services: Sequence[Service]) -> None:
        self._crash = await wait_for_first_crash(services)
        LOG.critical("Queue %s: shutting down after a fatal error: %r", self._queue, self._crash)
        self.stop(immediate=True)

    async def _shut_down_shielded(self) -> ShutdownReport:
        """Run the shutdown to completion. Cancellation makes it immediate instead of aborting it."""
        shutdown = asyncio.ensure_future(self._shut_down())
        try:
            return await asyncio.shield(shutdown)
        except asyncio.CancelledError:
            self._stop_immediately.set()
            await asyncio.wait({shutdown})
            raise

    async def _shut_down(self) -> ShutdownReport:
        executor = self._executor
        timeout_ms = max(self._options.cancel_timeout_ms, SERVICE_STOP_TIMEOUT_MS)
        deadline_ms = self._clock.monotonic_ms() + self._options.shutdown_timeout_ms
        self._release_waiting()
        if not self._batcher.is_empty:
            await self._flush_batches(min(timeout_ms, self._options.shutdown_timeout_ms))

        await self._wait_for_running_jobs(self._options.shutdown_timeout_ms)
        for job in [job for job in executor.running if not job.is_stuck]:
            executor.cancel(job, "the worker is stopping")
        # A fetch in flight may still deliver jobs, so the acker has to outlive the fetcher to release them.
        if not await self._fetcher.join(timeout_ms=timeout_ms):
            name = describe_shard(self._resources.jobs.keys)
            LOG.warning("Queue %s: last fetch timed out, any jobs it claimed run after their lease expires", name)
        await self._wait_for_cancelled_jobs()

        still_running = list(executor.running)
        for job in still_running:
            if not job.is_resolved:
                self._give_up_on(job)
        if self._inherited:
            _, pending = await asyncio.wait(self._inherited, timeout=timeout_ms / 1000)
            for task in pending:
                task.cancel()

        self._acker.stop()
        services = (self._acker, *self._maintenance.services)
        await asyncio.gather(*(service.join(timeout_ms=timeout_ms) for service in services))
        await self._pump.close(timeout_ms=SERVICE_STOP_TIMEOUT_MS)
        for job in self._acker.unacknowledged:
            self._report.record("abandoned", job.job_id)
            self._active.discard([job])  # stop renewing its lease while other queues are still shutting down
        if self._events is not None:
            await self._events.close(timeout_ms=SERVICE_STOP_TIMEOUT_MS)
        await self._wait_for_hooks(deadline_ms)
        executor.close()
        self._stall_detector.close()
        self.final_report = self._report.snapshot(_job_ids(still_running))
        return self.final_report

    def _release_waiting(self) -> None:
        for job in list(self._executor.waiting):
            self._discard_waiting(job)
            self._release([job])

    async def _flush_batches(self, timeout_ms: int) -> None:
        """Start the open batches for which a slot is free, and release the jobs of the others."""
        if timeout_ms:
            await wait_for_any(
                self._batcher.wait_prepared(), self._stop_immediately.wait(), timeout_s=timeout_ms / 1000
            )
        while timeout_ms and not self._stop_immediately.is_set() and self._batcher.flush_oldest():
            pass
        self._release_waiting()
        for job in list(self._batcher.jobs()):
            self._executor.cancel(job, "the worker is stopping")

    def _give_up_on(self, job: ActiveJob) -> None:
        """Deal with a job whose handler is still running at the end of the shutdown."""
        if self._active.is_retiring:  # The supervisor recovers it once this process is gone.
            job.is_resolved = True
        elif job.is_stuck:  # Releasing it would start a retry beside the attempt that timed out.
            job.is_resolved = True
            self._active.discard(job.members)
            for job_id in _job_ids([job]):
                self._report.record("abandoned", job_id)
        else:
            job.lost_reason = "the worker stopped and released the job"
            self._release([job])

    async def _wait_for_running_jobs(self, timeout_ms: int) -> None:
        """Wait until all handlers have exited or are stuck, the timeout expires, or the shutdown becomes immediate."""
        if timeout_ms and not self._stop_immediately.is_set():
            idle = self._executor.wait_idle(ignore_stuck=True)
            await wait_for_any(idle, self._stop_immediately.wait(), timeout_s=timeout_ms / 1000)

    async def _wait_for_hooks(self, deadline_ms: int) -> None:
        """Give failure hooks the rest of `shutdown_timeout`, and then `cancel_timeout`."""
        if self._hooks.pending:
            remaining_s = max(0, deadline_ms - self._clock.monotonic_ms()) / 1000
            await wait_for_any(self._hooks.wait_idle(), self._stop_immediately.wait(), timeout_s=remaining_s)
            await wait_for_any(self._hooks.wait_idle(), timeout_s=self._options.cancel_timeout_ms / 1000)

    async def _wait_for_cancelled_jobs(self) -> None:
        """Give cancelled handlers `cancel_timeout` to exit. An immediate shutdown waits only briefly for threads."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._options.cancel_timeout_ms / 1000
        await self._wait_for_running_jobs(self._options.cancel_timeout_ms)
        running = [job for job in self._executor.running if not job.is_stuck]
        if tasks := {job.asyncio_task for job in running if job.asyncio_task is not None}:
            await asyncio.wait(tasks, timeout=max(0.0, deadline_s - loop.time()))
        if self._executor.running:
            remaining_s = max(0.0, deadline_s - loop.time())
            await wait_for_any(self._executor.wait_idle(), timeout_s=min(remaining_s, _THREAD_EXIT_TIMEOUT_S))


def _job_ids(running: Sequence[ActiveJob]) -> list[JobId]:
    return [member.job_id for job in running for member in job.members]
