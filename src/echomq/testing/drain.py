"""Run all ready jobs in the test's thread and report what happened.

Such a run is called a *drain*, and implements `AppUnderTest.drain`. `Drain` claims jobs from the queues in turn, runs
them and acknowledges them, until no job is ready. Before each claim, it does the maintenance that a worker does in the
background, such as promoting due jobs and firing schedules.

A drain uses the worker's executor and acknowledgement code, but does not prefetch, renew leases or wait for delayed
jobs. When an attempt ends, the executor chooses an *action*, such as to complete, retry or bury (dead-letter) the job.
The drain sends the action to the server, whose decoded reply is the *verdict*.

Jobs of a batch task are *collected* by a `Batcher` until their batch starts. A *lane* is a partition of a queue.
"""

import asyncio
import contextlib
import threading
from asyncio.events import _get_running_loop, _set_running_loop
from asyncio.tasks import _enter_task, _leave_task
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextvars import copy_context
from dataclasses import dataclass
from enum import StrEnum
from types import TracebackType
from typing import Any, Final, NamedTuple, TypeVar

from echomq._utils.clock import Clock, RandomSource
from echomq._utils.errors import DrainLimitError
from echomq.app import EchoMQ, state_of
from echomq.engine.session.results.diagnostics import DEADLOCK_CHECK, ResultWait
from echomq.engine.tasks.lifespans import DeclaredLifespan, LifespanResources
from echomq.engine.tasks.retry import ControlFlow
from echomq.engine.worker.ack.acker import AckVerdict, PendingAck, reject_result, send_ack
from echomq.engine.worker.attempt.outcome import (
    AckAction,
    BlockAction,
    BuryAction,
    DeferAction,
    RetryAction,
    describe_timeout,
    is_cancellation,
)
from echomq.engine.worker.attempt.state import Event, StopReason
from echomq.engine.worker.cancellation import CancellationListener, CancellationTracker
from echomq.engine.worker.execution.dependencies import enter_lifespans
from echomq.engine.worker.execution.executor import Executor
from echomq.engine.worker.execution.features import WorkerResources
from echomq.engine.worker.execution.invoke import TaskResolver
from echomq.engine.worker.execution.thread_pool import ThreadPool
from echomq.engine.worker.fetch.batch_tasks import Batcher
from echomq.engine.worker.job import ActiveJob, ActiveJobSet
from echomq.engine.worker.maintenance.hook_requests import HookRequestReader
from echomq.engine.worker.options import WorkerOptions
from echomq.engine.worker.stats import WorkerStats
from echomq.errors import EchoMQError, UsageError
from echomq.features.events.worker import EventPublisher
from echomq.features.history.worker import create_history_writer
from echomq.features.limits.attempt import record_burial
from echomq.features.queue_clients.jobs_aio import AsyncJobs
from echomq.features.schedules.aio import register_schedules
from echomq.features.schedules.scheduler import ScheduleFilter, Scheduler
from echomq.protocol import Claimed, Completed, Completion, Dead, Paused, Scheduled
from echomq.protocol.ack.records import Delayed, Released
from echomq.protocol.ids import JobId
from echomq.protocol.records import Token
from echomq.protocol.retention.calls import retention_policy
from echomq.protocol.validation import MAX_LEASE_MS
from echomq.serialization.envelope import encrypt_payload, peek_task_name
from echomq.serialization.results import without_task_mark
from echomq.tasks import Task
from echomq.wiring.attempt import QueueFeatures, create_queue_resources

A = TypeVar("A")
R = TypeVar("R")

# Use the longest possible lease, because leases are not renewed and a task may advance the clock by any amount.
_LEASE_MS: Final = MAX_LEASE_MS
_PUBLISH_TIMEOUT_MS: Final = 10_000


class InlinePool(ThreadPool):
    """Runs sync tasks in the calling thread, so that they can share the test's database transaction.

    The event loop is hidden during the call, as it would be in a worker thread. Otherwise `asyncio.run` and Django's
    ORM would raise an error.
    """

    def __init__(self) -> None:
        super().__init__(0, "inline")

    def submit(self, function: Callable[[A], R], argument: A, on_done: Callable[[A, R | BaseException], None]) -> None:
        """Call the function immediately, and `on_done` in the next event loop iteration."""
        loop = asyncio.get_running_loop()
        try:
            with hide_event_loop(), _enforce_timeout(argument):
                loop.call_soon(on_done, argument, copy_context().run(function, argument))
        except BaseException as error:
            loop.call_soon(on_done, argument, error)


@contextlib.contextmanager
def hide_event_loop() -> Iterator[asyncio.AbstractEventLoop | None]:
    """Let this thread act as if it ran no event loop. Yields the one that it does run, if any."""
    loop: asyncio.AbstractEventLoop | None = _get_running_loop()
    task = None if loop is None else asyncio.current_task()
    if task is not None:
        _leave_task(task.get_loop(), task)  # Python 3.14 tracks the current task per thread instead of per loop.
    _set_running_loop(None)
    try:
        yield loop
    finally:
        _set_running_loop(loop)
        if task is not None:
            _enter_task(task.get_loop(), task)


@contextlib.contextmanager
def _enforce_timeout(job: object) -> Iterator[None]:
    """Enforce a sync job's timeout from another thread.

    The executor's own timers cannot fire, because the task blocks their event loop.
    """
    if not isinstance(job, ActiveJob) or job.timeout is None:
        yield
        return
    has_returned = threading.Event()

    def watch() -> None:
        while not has_returned.wait(job.timeout):
            if job.interrupt is not None:  # Otherwise the handler has yet to be called.
                job.stop_without_executor(StopReason(Event.TIME_OUT, describe_timeout(job.timeout_ms)))

    timer = threading.Thread(target=watch, name="echomq-timeout")
    timer.start()
    try:
        yield
    finally:
        has_returned.set()
        timer.join()


class AttemptOutcome(StrEnum):
    """What happened to a job after an attempt.

    Attributes:
        COMPLETED: The job succeeded.
        RETRIED: The attempt failed and a retry is scheduled.
        DEFERRED: The job will run later and the attempt is not counted.
        DEAD: The job was dead-lettered.
        CANCELLED: The job was cancelled.
        RELEASED: The drain was interrupted and returned the job to the queue.
        LOST: The job was removed, or claimed by another worker, while it ran.
    """

    COMPLETED = "completed"
    RETRIED = "retried"
    DEFERRED = "deferred"
    DEAD = "dead"
    CANCELLED = "cancelled"
    RELEASED = "released"
    LOST = "lost"


_OUTCOME_BY_VERDICT: Final[dict[type, AttemptOutcome]] = {
    Completed: AttemptOutcome.COMPLETED,
    Scheduled: AttemptOutcome.RETRIED,
    Delayed: AttemptOutcome.DEFERRED,
    Dead: AttemptOutcome.DEAD,
    Released: AttemptOutcome.RELEASED,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class DrainedAttempt:
    """One attempt in a `DrainReport`.

    Attributes:
        job_id: The id of the job.
        queue: The job's queue.
        lane: The job's lane, if any.
        task: The task name, or None if the payload is not an envelope.
        attempt: The attempt number, counting from 1.
        outcome: What happened to the job.
        result: The serialized result, if one was stored.
        error: The exception raised by the task or while decoding the payload.
        error_text: The error stored on the server.
        retry_in_ms: The delay before a retried or deferred job runs again.
    """

    job_id: JobId
    queue: str
    lane: str | None
    task: str | None
    attempt: int
    outcome: AttemptOutcome
    result: bytes | None = None
    error: BaseException | None = None
    error_text: str | None = None
    retry_in_ms: int | None = None

    def __str__(self) -> str:
        text = f"{self.task or '<unknown task>'} {self.job_id} attempt {self.attempt}: {self.outcome}"
        if self.retry_in_ms is not None:
            text += f" (next attempt in {self.retry_in_ms / 1000:g}s)"
        return f"{text}: {self.error_text.splitlines()[0]}" if self.error_text else text


@dataclass(frozen=True, slots=True)
class DrainReport:
    """The attempts of a drain, in the order they finished. Supports `len()`, iteration and `print()`."""

    attempts: tuple[DrainedAttempt, ...] = ()

    def __len__(self) -> int:
        return len(self.attempts)

    def __iter__(self) -> Iterator[DrainedAttempt]:
        return iter(self.attempts)

    def __add__(self, other: "DrainReport") -> "DrainReport":
        return DrainReport(self.attempts + other.attempts)

    def __str__(self) -> str:
        return "\n".join(map(str, self.attempts)) or "no jobs were ready"

    @property
    def outcomes(self) -> dict[AttemptOutcome, int]:
        """The number of attempts with each outcome."""
        return dict(Counter(attempt.outcome for attempt in self.attempts))

    @property
    def errors(self) -> tuple[BaseException, ...]:
        """The exceptions raised, excluding `Retry`, `Snooze` and `Fail`."""
        return tuple(attempt.error for attempt in self.attempts if attempt.error is not None)

    def for_task(self, task: Task[..., Any]) -> tuple[DrainedAttempt, ...]:
        """Return the attempts of one task."""
        return tuple(attempt for attempt in self.attempts if attempt.task == task.name)


class Drain:
    """A single run over an application's queues. `AppUnderTest.drain` documents the arguments."""

    def __init__(
        self,
        app: EchoMQ,
        queues: Callable[[], Sequence[str]],
        options: WorkerOptions,
        *,
        limit: int,
        clock: Clock,
        rng: RandomSource,
        on_start: Callable[[str, JobId], None],
    ) -> None:
        self._app = app
        self._get_queue_names = queues
        self._options = options
        self._limit = limit
        self._clock = clock
        self._rng = rng
        self._on_start = on_start
        self._queues: list[_DrainedQueue] = []
        self._started = 0
        self._job_finished = asyncio.Event()
        self._unacked: list[tuple[_DrainedQueue, ActiveJob, AckAction]] = []
        self._attempts: list[DrainedAttempt] = []
        self._error_ids: set[int] = set()

    async def run(self, lifespans: Sequence[DeclaredLifespan], *, stop_on_error: bool) -> DrainReport:
        """Run jobs until none is ready. Errors from tasks are returned in the report, not raised."""
        state_of(self._app).registry.check()
        state_of(self._app).periodic_registry.check()
        async with contextlib.AsyncExitStack() as stack:
            resources = await self._set_up(lifespans, stack)
            try:
                while not (stop_on_error and self._error_ids):
                    await self._add_queues(resources, stack)  # A job may have enqueued on another queue.
                    await self._fill_slots()
                    if not self._is_busy():
                        break
                    await self._wait_and_ack()
                while self._is_busy():
                    await self._wait_and_ack()
                await self._release_collected()
                for queue in self._queues:  # The last job may have caused workflow nodes to be skipped.
                    await queue.run_requested_hooks()
            except BaseException:
                await self._abort()
                raise
            finally:
                for queue in self._queues:
                    queue.executor.close()
                    await queue.features.output.close(_PUBLISH_TIMEOUT_MS / 1000)
                    if queue.events is not None:
                        await queue.events.close(timeout_ms=_PUBLISH_TIMEOUT_MS)
        return DrainReport(tuple(self._attempts))

    async def _set_up(self, lifespans: Sequence[DeclaredLifespan], stack: contextlib.AsyncExitStack) -> WorkerResources:
        app = self._app
        stack.callback(DEADLOCK_CHECK.reset, DEADLOCK_CHECK.set(_WaitCheck(self._options.concurrency)))
        # Skip a lifespan with `queues` if the test has overridden the class that it provides. For example, a test that
        # replaces a machine learning model does not want the real model to be loaded.
        overrides = app.registry.dependency_overrides
        lifespan_resources = LifespanResources(
            each for each in lifespans if not (each.queues and each.annotated_class() in overrides)
        )
        await enter_lifespans(lifespan_resources, self._get_queue_names(), stack)
        return WorkerResources(
            resolver=TaskResolver(app.registry, lifespan_resources),
            threads=InlinePool(),
            server_clock=state_of(app).session.server_clock,
            stats=WorkerStats(),
            options=self._options,
            rng=self._rng,
            lifespan_resources=lifespan_resources,
            middleware=state_of(app).middleware,
        )

    async def _add_queues(self, resources: WorkerResources, stack: contextlib.AsyncExitStack) -> None:
        app, known = self._app, {queue.name for queue in self._queues}
        names = [name for name in self._get_queue_names() if name not in known]
        await enter_lifespans(resources.lifespan_resources, names, stack)
        added = [
            _DrainedQueue(app, shard, resources, self._unacked, self._job_finished)
            for name in names
            for shard in await app.ajobs(name).shards()
        ]
        self._queues += added
        for name in names:
            await state_of(app).backend.aio.limits.store(name)
            if policy := state_of(app).policy_of(name):
                for shard in await app.ajobs(name).shards():
                    await state_of(app).session.aio.run(retention_policy(shard.keys, policy))
            if schedules := [periodic.to_schedule() for periodic in state_of(app).periodic_registry.for_queue(name)]:
                await register_schedules(app.aschedules(name), schedules)
        if trackers := [CancellationTracker(queue.resources, queue.executor) for queue in added]:
            await stack.enter_async_context(CancellationListener(trackers, state_of(app).session))

    def _running_count(self) -> int:
        return sum(len(queue.executor.running) for queue in self._queues)

    def _has_free_slot(self) -> bool:
        # A job keeps its slot until it is acknowledged. Otherwise another job could start after a job has failed, but
        # before `stop_on_error` has seen the failure.
        return self._running_count() + len(self._unacked) < self._options.concurrency

    def _is_busy(self) -> bool:
        return bool(self._running_count() or self._unacked)

    async def _fill_slots(self) -> None:
        """Start jobs from the queues in round-robin order, until all slots are used or all queues are empty."""
        empty_queues = 0
        while empty_queues < len(self._queues) and self._has_free_slot():
            queue = self._queues.pop(0)
            self._queues.append(queue)
            claimed = await queue.claim()
            if claimed is None:
                empty_queues += 1
            else:
                empty_queues = 0
                await self._start(queue, claimed)
        for queue in self._queues:  # No more jobs are ready, so waiting for `max_wait` would not fill a batch.
            while self._has_free_slot() and queue.batcher.flush_oldest():
                pass

    async def _start(self, queue: "_DrainedQueue", claimed: Claimed) -> None:
        if self._started >= self._limit:
            await queue.jobs.consumer.release(claimed.job_id, claimed.token)
            raise DrainLimitError(self._started)
        self._started += 1
        self._on_start(queue.name, claimed.job_id)
        deadline_ms = self._clock.monotonic_ms() + _LEASE_MS
        job = ActiveJob.from_claim(claimed, deadline_ms=deadline_ms, queue=queue.name)
        # The client that claimed the job has decrypted the payload. A worker's claim does not do that, so the executor
        # expects an encrypted payload.
        if queue.resources.keyring.expects_encryption and job.payload:
            job.payload = encrypt_payload(queue.resources.keyring, job.payload, job.job_id.encode())
        queue.resources.active.add([job])
        # `collect` keeps a job of a batch task, and returns the jobs that can start by themselves.
        if queue.batcher.collect([job]):
            queue.executor.start(job)
        else:
            await queue.batcher.wait_prepared()

    async def _release_collected(self) -> None:
        """Return the jobs of batches that have not started."""
        self._cancel_collected()
        while self._unacked:
            await self._ack(*self._unacked.pop(0))

    def _cancel_collected(self) -> None:
        for queue in self._queues:
            for job in list(queue.batcher.jobs()):
                queue.executor.stop(job, Event.RELEASE, "the drain has ended")

    async def _wait_and_ack(self) -> None:
        """Wait for a job to finish, then acknowledge all finished jobs."""
        if not self._unacked:
            self._job_finished.clear()
            await self._job_finished.wait()
        while self._unacked:
            await self._ack(*self._unacked.pop(0))

    async def _ack(self, queue: "_DrainedQueue", job: ActiveJob, action: AckAction) -> None:
        queue.resources.active.discard([job])
        verdict, max_bytes = None, queue.resources.max_payload_bytes
        if isinstance(action, Completion) and action.result is not None and len(action.result) > max_bytes:
            action = reject_result(job, action.result, max_bytes)
        await job.before_ack()
        if job.lease.lost_reason is None:
            state = state_of(self._app)
            history = create_history_writer(
                state.policy_of(queue.name), self._clock, state.registry.keyring, is_enabled=state.records_history
            )
            verdict = await send_ack(queue.resources, PendingAck(job, action), history)
            if queue.events is not None:
                queue.events.job_acknowledged(job, action, verdict)
            for attachment in job.attachments:
                attachment.after_ack(job, action)
            if isinstance(action, BuryAction):
                record_burial(queue.features.limiters, job)
            await queue.features.limiters.flush()
            if isinstance(action, BlockAction):  # Not an attempt: a `limit` kept the job from starting.
                self._started -= 1
                return
            await queue.features.workflows.advance()  # Even if the drain stops here, workflows reflect the outcome.
            if isinstance(verdict, Completed):
                queue.executor.hooks.dispatch_success([job])
            elif isinstance(verdict, Scheduled | Dead):
                queue.executor.hooks.dispatch_failure(job, action, is_dead=isinstance(verdict, Dead))
            await queue.executor.hooks.wait_idle()
        error = None if issubclass(type(job.error), ControlFlow) else job.error
        attempt = _describe_attempt(job, action, verdict, error)
        is_batched = job.request is not None and job.request.definition.batch is not None
        is_repeated = is_batched and id(error) in self._error_ids  # One exception can fail a whole batch.
        if error is not None and not is_repeated:
            self._error_ids.add(id(error))
            error.__traceback__ = _strip_worker_frames(error.__traceback__)
            error.add_note(f"echomq: {attempt}")
        self._attempts.append(attempt)

    async def _abort(self) -> None:
        """Cancel the running jobs, and release those that stop within `cancel_timeout`."""
        self._cancel_collected()
        for queue in self._queues:
            for job in list(queue.executor.running):
                queue.executor.stop(job, Event.RELEASE, "the drain was interrupted")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._options.cancel_timeout_ms / 1000):
                for queue in self._queues:
                    await queue.executor.wait_idle()
        with contextlib.suppress(EchoMQError):  # Do not mask the exception that interrupted the drain.
            while self._unacked:
                await self._ack(*self._unacked.pop(0))


class _WaitCheck(NamedTuple):
    """Fails a task that waits for another job, which the drain cannot run meanwhile. Implements `DeadlockCheck`."""

    concurrency: int

    def check(self, wait: ResultWait) -> None:
        raise UsageError(
            f"A task waits for job {wait.job_id}, but `drain` cannot run that job until the task has returned."
            " Use the `echomq_eager` fixture, which runs each job when it is enqueued."
        )

    async def acheck(self, wait: ResultWait) -> None:
        # An async task does not block the drain, so the awaited job can run if there is a second slot.
        if self.concurrency == 1:
            self.check(wait)


class _DrainedQueue:
    """The client, executor and scheduler for one queue, or for one shard of it.

    The executor calls `limit_wait`, `dequeue`, `acknowledge` and `free_slot`, which a worker would otherwise provide.
    """

    def __init__(
        self,
        app: EchoMQ,
        jobs: AsyncJobs,
        resources: WorkerResources,
        unacked: list[tuple["_DrainedQueue", ActiveJob, AckAction]],
        job_finished: asyncio.Event,
    ) -> None:
        self.name = name = jobs.queue
        self.jobs = jobs
        self._unacked = unacked
        self._job_finished = job_finished
        self.resources = queue = create_queue_resources(app, jobs.keys, ActiveJobSet())
        self.features = QueueFeatures(app, queue, resources, None)
        self.events = EventPublisher(queue.runner, queue.keys) if state_of(app).publishes_events else None
        observers = [self.events] if self.events else []
        self.executor = Executor(resources, queue, self.features.attempts, self, observers, keeps_locals=True)
        self.batcher = Batcher(resources, self.executor, self.executor.start, uses_timers=False)
        self._options = resources.options
        self._hook_requests = HookRequestReader(queue, self.executor.hooks, self.executor.resolver)
        declared = {periodic.name for periodic in state_of(app).periodic_registry.for_queue(name)}
        self._scheduler = Scheduler(
            state_of(app).backend.aio.create_firer(jobs.keys),
            resources.stats,
            batch_size=self._options.maintenance_batch_size,
            schedule_filter=ScheduleFilter(name, declared, app.registry.names),
        )

    def limit_wait(self) -> None:
        """Do nothing, since no other worker could start the job."""

    def dequeue(self, job: ActiveJob) -> None:
        """Take a stopped job out of its batch."""
        self.batcher.remove(job)

    def acknowledge(self, job: ActiveJob, action: AckAction) -> None:
        """Pass a job's action to the drain."""
        self._unacked.append((self, job, action))
        self._job_finished.set()

    def free_slot(self, job: ActiveJob) -> None:
        """Let the drain start another job."""
        self._job_finished.set()

    async def claim(self) -> Claimed | None:
        """Claim the next job that is due, or return None if the queue is empty or paused."""
        await self._run_maintenance()
        while True:
            taken = await self.jobs.consumer.take(lease_ms=_LEASE_MS, size=1)
            if isinstance(taken, Paused):
                return None
            if taken.jobs:
                self.resources.fetch.ruled_tasks = taken.ruled_tasks
                return taken.jobs[0]
            if not taken.more or taken.full:
                return None

    async def _run_maintenance(self) -> None:
        """Reap expired leases, promote due jobs, fire due schedules and advance workflows."""
        options, has_more = self._options, True
        await self.run_requested_hooks()  # First, since a job only waits a limited time for its hook.
        while has_more:
            reaped = await self.jobs.reap(
                limit=options.maintenance_batch_size, max_attempts=options.max_attempts, max_crashes=options.max_crashes
            )
            if self.events is not None:
                self.events.jobs_requeued(reaped.recovered)
                for job_id in reaped.dead:
                    self.events.job_reaped(ActiveJob(job_id, Token(0), None, None, self.name))
            has_due_limiters = await self.features.limiters.sweep()
            for job_id in reaped.dead:
                self.features.limiters.record_dead(job_id)
            await self.features.limiters.flush()
            promoted = await self.jobs.promote(limit=options.maintenance_batch_size)
            fired = await self._scheduler.step()
            has_more = reaped.more or has_due_limiters or promoted.more or (fired.more and fired.moved)
        await self.features.workflows.sweep()
        await self.features.workflows.advance()
        await self.run_requested_hooks()

    async def run_requested_hooks(self) -> None:
        """Run the hooks of the jobs that the server has created or discarded."""
        while (await self._hook_requests.step()).more:
            pass


def _describe_attempt(
    job: ActiveJob, action: AckAction, verdict: AckVerdict | None, error: BaseException | None
) -> DrainedAttempt:
    outcome = _OUTCOME_BY_VERDICT.get(type(verdict), AttemptOutcome.LOST)
    if outcome is AttemptOutcome.RELEASED and isinstance(action, DeferAction):  # The task raised RateLimited.
        outcome = AttemptOutcome.DEFERRED
    elif outcome is AttemptOutcome.DEAD and is_cancellation(action):
        outcome = AttemptOutcome.CANCELLED
    runs_again = outcome in (AttemptOutcome.RETRIED, AttemptOutcome.DEFERRED)
    result = action.result if isinstance(action, Completion) and outcome is AttemptOutcome.COMPLETED else None
    return DrainedAttempt(
        job_id=job.job_id,
        queue=job.queue,
        lane=job.lane,
        task=peek_task_name(job.payload),
        attempt=job.attempt,
        outcome=outcome,
        result=without_task_mark(result),
        error=error,
        error_text=action.error if isinstance(action, RetryAction | BuryAction) else None,
        retry_in_ms=action.delay_ms if isinstance(action, RetryAction | DeferAction) and runs_again else None,
    )


def _strip_worker_frames(traceback: TracebackType | None) -> TracebackType | None:
    """Drop the leading frames that belong to the worker, unless no others would remain."""
    first = traceback
    while first is not None and first.tb_frame.f_globals.get("__name__", "").startswith("echomq.engine.worker."):
        first = first.tb_next
    return first or traceback
