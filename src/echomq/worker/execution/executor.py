"""Runs jobs and turns the result or exception of each into an `AckAction`.

    prepare -> middleware -> handler (event loop, thread or subprocess) -> AckAction

Each job has its own context variables. An async or process job also has its own asyncio task. A sync job needs one
only if its preparation has to wait, and the thread pool reports its end with a callback.

A timeout, a cancellation, a lost lease or a shutdown interrupts the job: a coroutine is cancelled, a subprocess is
signalled or killed, and a thread has to notice `Context.cancelled`. A handler that ignores this is *stuck*. It keeps
its slot until it returns. If it timed out, it also keeps its lease, so that no retry runs beside it.

The jobs of a batch task run as one `ActiveBatch`, which is treated like a job until its action is split among them.
"""

import asyncio
import logging
import sys
from collections import OrderedDict
from collections.abc import Callable, Mapping
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import partial
from threading import get_ident
from time import monotonic
from typing import Any, Final, cast

from echomq._utils.aio import create_lazy_task
from echomq._utils.clock import RandomSource
from echomq.client.server_clock import ServerClock
from echomq.errors import EXPIRED, JobTimeoutError, TaskProcessExitedError
from echomq.protocol import Completion
from echomq.tasks.batch import ITEM_PARAMETER, BatchItem
from echomq.tasks.context import Context
from echomq.tasks.definition import TaskKind
from echomq.tasks.middleware import MiddlewareStack
from echomq.tasks.retry import ControlFlow, Retry, RetryPolicy
from echomq.worker.attempt.outcome import (
    AckAction,
    BuryAction,
    EndAttempt,
    ReleaseAction,
    RetryDefaults,
    action_for_cancellation,
    action_for_crash,
    action_for_error,
    describe_timeout,
    dictates_action,
    is_cancellation,
)
from echomq.worker.execution.batches import Batcher
from echomq.worker.execution.context import LocalContextBackend
from echomq.worker.execution.hooks import EncodedResult, OutcomeHooks
from echomq.worker.execution.invoke import Invoker, MiddlewareChain, Resolver
from echomq.worker.execution.ipc import TASK_PROCESS_HOOKS, RunRequest
from echomq.worker.execution.prepare import JobPreparer, PoisonJobGate
from echomq.worker.execution.process_pool import ProcessPool
from echomq.worker.execution.thread_pool import ThreadPool
from echomq.worker.execution.timeouts import TimeoutTracker
from echomq.worker.job import CURRENT_JOB, ActiveBatch, ActiveJob, QueueResources
from echomq.worker.log import log_job_event
from echomq.worker.options import WorkerOptions
from echomq.worker.stats import WorkerStats
from echomq.worker.tracebacks import format_thread_stack

__all__ = ["Executor", "WorkerResources"]

_DEFAULT_POLICY: Final = RetryPolicy()
_TASK_NAME: Final = "echomq-job"  # Cheaper than the numbered default.
_TIME_SLICE_S: Final = 0.05
# Short jobs then finish while their objects are still in the processor's cache, and replies are read in between.
_STARTS_PER_ITERATION: Final = 32
_JOBS_PER_EXTRA_CLAIM: Final = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerResources:
    """Everything shared by the executors of one worker."""

    resolver: Resolver
    options: WorkerOptions
    threads: ThreadPool
    processes: ProcessPool | None
    """If None, process tasks run in threads."""
    server_clock: ServerClock
    stats: WorkerStats
    rng: RandomSource
    lifespan_resources: Mapping[type, object]
    middleware: MiddlewareStack = field(default_factory=MiddlewareStack)
    hook_threads: ThreadPool | None = None
    """Runs sync outcome hooks, which do not occupy a slot. If None, they use `threads`."""
    poison_gate: PoisonJobGate = field(default_factory=PoisonJobGate)


class Executor:
    """Runs the jobs of one queue. Must be used from the event loop.

    Jobs inherit the context variables that were set when the executor was created.

    Args:
        resources: The state shared with the worker's other queues.
        queue: The queue's clients.
        on_finished: Called with each job's action. For a handler that ignores a cancellation it is called twice: when
            the executor gives up on it, and when it finally returns and leaves `running`. Only the first action counts.
            For a batch it is called with each job, and then with the batch, which is already resolved.
        on_stuck: Called when a handler is still running in this process at its hard timeout.
        on_interrupt: Called when a job raises a `KeyboardInterrupt` on the event loop, which may be a real Ctrl-C.
        on_error: Called with each exception that goes to a retry policy, possibly from the job's thread.

    Attributes:
        running: The jobs that occupy a slot, as an ordered set.
        waiting: The claimed jobs that have no slot yet, as an ordered set. The consumer maintains it.
        batcher: Collects the jobs of batch tasks. The caller offers it claimed jobs, and starts the closed batches.
        hooks: The hooks for outcomes. The caller dispatches them after acknowledging a job.
    """

    # Without slots, CPython looks up the attributes and methods of a class with this many attributes much more slowly.
    __slots__ = (
        "_backend",
        "_cancel_timeout_ms",
        "_cancel_timeouts",
        "_context_vars",
        "_hard_timeouts",
        "_is_closed",
        "_jobs_since_process_job",
        "_loop",
        "_may_be_idle",
        "_middleware",
        "_new_jobs",
        "_on_error",
        "_on_finished",
        "_on_interrupt",
        "_on_prepared",
        "_on_started",
        "_on_stuck",
        "_preparer",
        "_preparing_count",
        "_process_middleware",
        "_queue",
        "_resources",
        "_retry_defaults",
        "_stuck_count",
        "_thread_kinds",
        "_threads",
        "_time_slice_end",
        "_timeouts",
        "batcher",
        "hooks",
        "running",
        "waiting",
    )

    def __init__(
        self,
        resources: WorkerResources,
        queue: QueueResources,
        *,
        on_finished: Callable[[ActiveJob, AckAction], None],
        on_stuck: Callable[[], None] | None = None,
        on_interrupt: Callable[[KeyboardInterrupt], None] | None = None,
        on_error: Callable[[ActiveJob, BaseException], None] | None = None,
    ) -> None:
        self.running: dict[ActiveJob, None] = {}
        self.waiting: OrderedDict[ActiveJob, None] = OrderedDict()  # A dict is slow to drain from the front.
        self._resources = resources
        self._on_finished = on_finished
        self._queue = queue
        self._on_started = queue.on_started
        self._on_stuck = on_stuck
        self._on_interrupt = on_interrupt
        self._on_error = on_error
        self._loop = asyncio.get_running_loop()
        self._context_vars = copy_context()
        self._may_be_idle = asyncio.Event()
        self._stuck_count = 0
        self._is_closed = False
        self._preparing_count = 0
        self._jobs_since_process_job = 0
        self._on_prepared: Callable[[], None] | None = None
        self._new_jobs: list[ActiveJob] = []
        self._time_slice_end: float | None = None
        self._retry_defaults = RetryDefaults(resources.options.max_attempts, resources.options.backoff)
        self._cancel_timeout_ms = resources.options.cancel_timeout_ms
        self._preparer = JobPreparer(
            resources.resolver, queue, resources.server_clock, resources.poison_gate, resources.rng
        )
        self.batcher = Batcher(
            frozenset(resources.resolver.batch_invokers),
            self._preparer,
            concurrency=resources.options.concurrency,
            on_rejected=self._reject_member,
        )
        self._backend = LocalContextBackend(queue, resources.lifespan_resources, resources.stats)
        self._middleware = MiddlewareChain(resources.middleware)
        self._process_middleware = resources.middleware.origins(*TASK_PROCESS_HOOKS)
        self._threads = resources.threads
        self._thread_kinds = {TaskKind.THREAD} if resources.processes else {TaskKind.THREAD, TaskKind.PROCESS}
        hook_threads = resources.hook_threads or resources.threads
        self.hooks = OutcomeHooks(resources.middleware, self._backend, hook_threads)
        self._timeouts = TimeoutTracker(self._handle_timeout)
        self._cancel_timeouts = TimeoutTracker(self._handle_ignored_cancellation)
        self._hard_timeouts = TimeoutTracker(self._handle_hard_timeout)

    def start(self, job: ActiveJob) -> None:
        """Schedule a job to run. No user code runs before this method returns."""
        self.running[job] = None
        self._preparing_count += 1
        if len(self.running) == 1:
            self._context_vars.copy().run(self._start_alone, job)
            return
        # The rest of a batch starts one loop iteration later. That lets the connection flush the next fetch first,
        # so the server processes it while these jobs run.
        if not self._new_jobs:
            self._loop.call_soon(self._start_new_jobs, context=self._context_vars)
        self._new_jobs.append(job)

    def cancel(self, job: ActiveJob, reason: str) -> None:
        """Interrupt a job because the worker is shutting down or has lost the lease."""
        job.cancelled_by_worker = True
        if job.is_batched:
            self._stop_member(job, ReleaseAction(), partial(self.cancel, reason=reason))
            return
        self._interrupt(job, reason)
        if not job.is_started:
            self._finish(job, ReleaseAction())

    def handle_cancellation(self, job: ActiveJob, reason: str) -> None:
        """Interrupt and dead-letter a running or waiting job that a client has cancelled."""
        action = action_for_cancellation(reason)
        has_timed_out = job.abort_reason is not None
        job.abort_reason = action.error
        if job.is_batched:
            self._stop_member(job, action, partial(self.handle_cancellation, reason=reason))
        elif job in self.waiting:
            self._on_finished(job, action)
        elif not job.is_started:
            self._interrupt(job, action.error)
            self._finish(job, action)
        else:
            if not has_timed_out:  # A second CancelledError would interrupt the handler's cleanup.
                self._interrupt(job, action.error)
            self._cancel_timeouts.add(job, self._cancel_timeout_ms)

    def held_jobs(self) -> list[ActiveJob]:
        """Return the jobs that are running, waiting for a slot or waiting for a batch to fill."""
        return [*(job for unit in (*self.running, *self.waiting) for job in unit.members), *self.batcher.jobs()]

    async def action_for_inherited(self, job: ActiveJob, reason: str | None) -> AckAction:
        """Return the action for an attempt that timed out in another process, which has since been replaced."""
        try:
            await self._preparer.load_inherited(job)
        except EndAttempt as error:
            return error.action
        job.is_started = True
        job.max_attempts = job.max_attempts or self._retry_defaults.max_attempts
        job.error = JobTimeoutError(f"{reason or describe_timeout(job.timeout_ms)}; its worker process was replaced")
        return self._action_for_error(job, job.error)

    def watch_processes(self, callback: Callable[[], None]) -> None:
        """Register a function to call whenever `process_fetch_limit` may have increased."""
        assert self._resources.processes is not None
        self._on_prepared = callback
        self._resources.processes.add_listener(callback)

    def process_fetch_limit(self, *, only_processes: bool, has_backlog: bool, is_prefetching: bool) -> int:
        """Return how many jobs may be claimed without hoarding process jobs that other workers could start."""
        assert self._resources.processes is not None
        if is_prefetching and self._resources.processes.has_short_jobs:
            return sys.maxsize  # The prefetch limit applies, and the pool releases jobs that have to wait after all.
        # The task of a job is not known until it has been prepared, so assume that it needs a process.
        limit = self._resources.processes.fetch_limit(self._preparing_count, only_processes=only_processes)
        # A long run of other jobs makes that unlikely, and small batches would slow them down.
        return limit + self._jobs_since_process_job // _JOBS_PER_EXTRA_CLAIM if has_backlog else limit

    async def wait_idle(self, *, ignore_stuck: bool = False) -> None:
        """Wait until no job is running, or with `ignore_stuck` until all that are running are stuck."""
        while len(self.running) > (self._stuck_count if ignore_stuck else 0):
            self._may_be_idle.clear()
            await self._may_be_idle.wait()

    def close(self) -> None:
        """Cancel timers and stop waiting for handlers that are still running in threads."""
        self._is_closed = True
        self._timeouts.close()
        self._cancel_timeouts.close()
        self._hard_timeouts.close()
        self._preparer.close()
        self.hooks.close()
        for job in self.running:
            if job.in_thread:
                self._loop.call_soon(self._on_thread_done, job, asyncio.CancelledError("the worker has stopped"))

    # Starting and finishing

    def _start_alone(self, job: ActiveJob) -> None:
        """Start the only running job, which has no others to be batched with."""
        CURRENT_JOB.set(job)
        job.asyncio_task = create_lazy_task(self._loop, self._run(job, None), _TASK_NAME)
        self._watch_unstarted([job])

    def _start_new_jobs(self) -> None:
        jobs, self._new_jobs = self._new_jobs[:_STARTS_PER_ITERATION], self._new_jobs[_STARTS_PER_ITERATION:]
        if self._new_jobs:
            self._loop.call_soon(self._start_new_jobs, context=self._context_vars)
        time_slice_end = monotonic() + _TIME_SLICE_S  # Decoding can be slow, and may run user code.
        for job in jobs:
            if job in self.running:
                self._context_vars.copy().run(self._start_job, job, monotonic() < time_slice_end)
        if with_tasks := [job for job in jobs if job.asyncio_task is not None]:
            self._loop.call_soon(self._watch_unstarted, with_tasks)

    def _start_job(self, job: ActiveJob, may_decode: bool) -> None:  # noqa: FBT001 - a callback
        """Pass a sync job to a thread if it can be prepared without waiting. Create a task for any other job.

        `may_decode` is False once the time slice is used up. The job is then prepared in its task, which can yield.
        """
        CURRENT_JOB.set(job)
        try:
            invoker = self._preparer.try_prepare(job) if may_decode and type(job) is not ActiveBatch else None
            if invoker is not None and invoker.kind in self._thread_kinds:
                self._submit_to_thread(job, invoker)
            else:
                job.asyncio_task = create_lazy_task(self._loop, self._run(job, invoker), _TASK_NAME)
        except BaseException as error:
            self._fail(job, error, may_be_ctrl_c=True)

    def _watch_unstarted(self, jobs: list[ActiveJob]) -> None:
        """Make sure that jobs free their slots even if other code cancels their tasks before `_run` is entered."""
        for job in jobs:
            if job.asyncio_task is not None and not job.is_started:
                job.asyncio_task.add_done_callback(partial(self._release_unstarted, job))

    def _release_unstarted(self, job: ActiveJob, task: asyncio.Task[None]) -> None:
        if job.asyncio_task is task:
            self._finish(job, ReleaseAction())

    async def _run(self, job: ActiveJob, invoker: Invoker | None) -> None:
        """The body of a job's asyncio task. `invoker` is None if the job has yet to be prepared."""
        try:
            while self._should_yield():  # noqa: ASYNC110 - waits for the next iteration
                await asyncio.sleep(0)
            if invoker is None:
                invoker = self._prepare_batch(job) if type(job) is ActiveBatch else await self._preparer.prepare(job)
            if invoker.is_async:
                self._mark_started(job)
                self._start_timer(job)
                context = Context(job, self._backend)
                if self._middleware.has_async_hooks:
                    encode = partial(self._action_for_result, job, invoker)
                    action = await self._middleware.call_async(invoker, job, context, self._backend, encode)
                else:
                    value = await invoker.call_async(job, context, self._backend)
                    action = self._action_for_result(job, invoker, value)
            elif invoker.kind in self._thread_kinds:
                job.asyncio_task = None
                self._submit_to_thread(job, invoker)
                return
            else:
                job.result = result = EncodedResult(await self._run_in_subprocess(job))
                stored = result.data if invoker.stores_result(job) else None
                action = Completion(job.job_id, job.token, stored, invoker.result_ttl_ms)
        except BaseException as error:
            self._fail(job, error, may_be_ctrl_c=invoker is None or invoker.is_async)
        else:
            self._finish(job, action)

    def _fail(self, job: ActiveJob, error: BaseException, *, may_be_ctrl_c: bool) -> None:
        # The attempt fails even if this was Ctrl-C. Otherwise a job that always raises KeyboardInterrupt would stop
        # one worker after another.
        action = self._action_for_exception(job, error)
        if may_be_ctrl_c and self._on_interrupt is not None and issubclass(type(error), KeyboardInterrupt):
            self._on_interrupt(cast("KeyboardInterrupt", error))
        self._finish(job, action)

    def _should_yield(self) -> bool:
        """Return whether the jobs started in this event loop iteration have used up its time slice.

        Otherwise a batch of async jobs that block would delay acknowledgements and shutdown until the last one returns.
        """
        if self._time_slice_end is not None:
            return monotonic() > self._time_slice_end
        if len(self.running) > 1:
            self._time_slice_end = monotonic() + _TIME_SLICE_S
            self._loop.call_soon(self._reset_time_slice)
        return False

    def _reset_time_slice(self) -> None:
        self._time_slice_end = None

    def _finish(self, job: ActiveJob, action: AckAction) -> None:
        """Free the job's slot and report its action. Does nothing if the job has already finished."""
        if job not in self.running:
            return
        del self.running[job]
        job.finished_at = monotonic()
        job.asyncio_task = None  # Break the reference cycle through CURRENT_JOB.
        if job.timeout_ms is not None:
            self._stop_timer(job, job.timeout_ms)
        if not job.is_started:
            self._end_preparation()
        if job.token > 1:
            self._resources.poison_gate.release(job)
        if job.abort_reason is not None:
            self._cancel_timeouts.discard(job, self._cancel_timeout_ms)
        if job.is_stuck:
            self._unmark_stuck(job)
            if not job.is_resolved:
                action = self._action_for_interruption(job)
        if len(self.running) == self._stuck_count:
            self._may_be_idle.set()
        if type(job) is ActiveBatch and not job.is_resolved:
            self._finish_members(job, action)
        self._on_finished(job, action)

    def _end_preparation(self) -> None:
        self._preparing_count -= 1
        if self._on_prepared is not None:
            self._on_prepared()

    # Calling the handler

    def _mark_started(self, job: ActiveJob) -> None:
        job.is_started = True
        job.max_attempts = job.max_attempts or self._retry_defaults.max_attempts
        self._jobs_since_process_job += 1
        self._end_preparation()
        if self._on_started is not None:
            for member in job.members:
                self._on_started(member)

    def _submit_to_thread(self, job: ActiveJob, invoker: Invoker) -> None:
        job.is_awaiting_pool = True
        self._mark_started(job)
        self._start_timer(job)
        self._threads.submit(partial(self._run_in_thread, invoker), job, self._on_thread_done)

    def _run_in_thread(self, invoker: Invoker, job: ActiveJob) -> AckAction:
        """Call a sync handler and encode its result or error."""
        # The event loop sets a reason and then reads `in_thread`. Doing the reverse here guarantees that at least one
        # side sees the other's write.
        job.in_thread = True
        if job.cancelled_by_worker or job.abort_reason is not None:
            raise asyncio.CancelledError(job.abort_reason or "")
        job.is_awaiting_pool = False
        job.thread_id = get_ident()
        context = Context(job, self._backend)
        try:
            if self._middleware.has_sync_hooks:
                return self._middleware.call_sync(invoker, job, context, partial(self._action_for_result, job, invoker))
            return self._action_for_result(job, invoker, invoker.call_sync(job, context))
        except BaseException as error:
            return self._action_for_error(job, error)
        finally:
            if job.timeout_ms is not None and not job.is_stuck:
                job.set_hard_deadline(0)  # Another job may block the event loop before `_finish` is called.

    def _on_thread_done(self, job: ActiveJob, result: AckAction | BaseException) -> None:
        job.in_thread = False
        if not isinstance(result, BaseException):
            self._finish(job, result)
        elif job in self.running:
            self._fail(job, result, may_be_ctrl_c=False)

    async def _run_in_subprocess(self, job: ActiveJob) -> bytes | None:
        def on_started(interrupt: Callable[[], None]) -> None:
            job.is_awaiting_pool = False
            job.interrupt_process = interrupt
            self._start_timer(job)  # Waiting for a subprocess does not count toward the timeout.

        job.is_awaiting_pool = True
        self._mark_started(job)
        self._jobs_since_process_job = 0
        assert self._resources.processes is not None
        return await self._resources.processes.run(
            RunRequest.for_job(
                job,
                self._queue.jobs.keys.shard,
                self._retry_defaults,
                self._process_middleware,
                needs_result=self.hooks.needs_results,
            ),
            on_started=on_started,
            on_update=partial(self._backend.forward_update, job),
            start_deadline=job.start_deadline,
            is_prefetched=job.is_prefetched,
        )

    # Batches

    def _prepare_batch(self, batch: ActiveBatch) -> Invoker:
        """Drop the jobs that expired while they waited, and create the items of the others."""
        now = self._loop.time()
        for job in batch.members:
            if job.start_deadline is not None and job.start_deadline <= now:
                self.batcher.remove(job)
                self._finish_member(job, BuryAction(f"{EXPIRED}: its batch did not start in time"))
                continue
            assert job.request is not None
            job.is_started = True
            job.max_attempts = job.max_attempts or self._retry_defaults.max_attempts
            job.started_at = monotonic()
            batch.jobs[job] = BatchItem(getattr(job.request.arguments, ITEM_PARAMETER), Context(job, self._backend))
        if not batch.jobs:
            raise EndAttempt(ReleaseAction())
        batch.seal()
        return self._resources.resolver.batch_invokers[batch.task_name]

    def _stop_member(self, job: ActiveJob, action: AckAction, stop_batch: Callable[[ActiveBatch], None]) -> None:
        """Take a job out of a batch that has not started. A running batch is stopped once no job needs it."""
        batch = job.batch
        if batch is None or not batch.is_started:
            self.batcher.remove(job)
            self._finish_member(job, action)
            if batch is not None and not batch.jobs and batch in self.waiting:
                batch.is_resolved = True
                self._on_finished(batch, action)
        elif all(member.cancelled_by_worker or member.abort_reason is not None for member in batch.jobs):
            stop_batch(batch)

    def _reject_member(self, job: ActiveJob, error: BaseException) -> None:
        if isinstance(error, EndAttempt):
            job.error = error.error
            self._finish_member(job, error.action)
        else:
            self._finish_member(job, self._action_for_error(job, error))

    def _finish_members(self, batch: ActiveBatch, action: AckAction) -> None:
        batch.is_resolved = True
        for job, item in batch.jobs.items():
            job.batch = None
            job.cancelled_by_worker |= batch.cancelled_by_worker
            job.abort_observed |= batch.abort_observed
            job.abort_reason = job.abort_reason or batch.abort_reason
            job.is_awaiting_pool = batch.is_awaiting_pool
            if batch.state:
                job.state.update({**batch.state, **job.state})
            self._finish_member(job, action if item is None else self._action_for_item(batch, action, job, item))

    def _finish_member(self, job: ActiveJob, action: AckAction) -> None:
        job.finished_at = monotonic()
        self._resources.poison_gate.release(job)
        self._on_finished(job, action)

    def _action_for_item(
        self, batch: ActiveBatch, action: AckAction, job: ActiveJob, item: BatchItem[Any, Any]
    ) -> AckAction:
        """Return the action for one job, given the action for the call as a whole."""
        invoker = self._resources.resolver.batch_invokers[batch.task_name]
        if item.error is not None:
            return self._action_for_error(job, item.error)
        # A failure after the function has returned may be that of a commit, which undoes what it has reported.
        if item.is_completed and (isinstance(action, Completion) or not batch.has_returned):
            job.abort_observed = False
        elif batch.error is not None:
            return self._action_for_error(job, batch.error)
        elif not isinstance(action, Completion):
            return action if job.abort_reason is None else self._action_for_interruption(job)
        elif invoker.needs_results and not job.abort_observed:
            return self._action_for_error(job, Retry(reason="the batch task reported no outcome for this job"))
        try:
            return self._action_for_result(job, invoker, item.result)
        except BaseException as error:
            return self._action_for_error(job, error)

    # Choosing the action

    def _action_for_result(self, job: ActiveJob, invoker: Invoker, value: object) -> AckAction:
        if type(job) is ActiveBatch:  # Only marks the call as successful. Its jobs get their own actions.
            return Completion(job.job_id, job.token, None, None)
        if value is None and job.abort_observed:  # `if ctx.cancelled: return` does not complete the job.
            return self._action_for_interruption(job)
        job.result = value
        return Completion(job.job_id, job.token, invoker.encode_result(job, value), invoker.result_ttl_ms)

    def _action_for_exception(self, job: ActiveJob, error: BaseException) -> AckAction:
        """Return the action for any exception that ended a job's preparation or execution."""
        if type(error) is EndAttempt:
            job.error = error.error
            return error.action
        if issubclass(type(error), asyncio.CancelledError):
            is_expected = job.cancelled_by_worker or job.abort_reason is not None
            action = self._action_for_interruption(job) if is_expected else self._action_for_error(job, error)
            if job.error is not None and job.error.__traceback__ is None:
                job.error.__traceback__ = error.__traceback__  # Shows where the task was when it timed out.
            return action
        return self._action_for_error(job, error)

    def _action_for_interruption(self, job: ActiveJob) -> AckAction:
        if job.abort_reason is None:
            return ReleaseAction()
        return self._action_for_error(job, JobTimeoutError(job.abort_reason))

    def _action_for_error(self, job: ActiveJob, error: BaseException) -> AckAction:
        """Apply the retry policy, unless a cancellation or shutdown explains the exception."""
        if isinstance(job, ActiveBatch):  # The policy is applied to each of its jobs instead.
            job.error = error
            return ReleaseAction()
        if job.abort_reason is not None and is_cancellation(job.abort_reason):
            return BuryAction(job.abort_reason)
        if job.cancelled_by_worker and job.abort_observed and not dictates_action(error):
            return ReleaseAction()
        if not job.is_resolved:
            job.error = error
        if self._on_error is not None and not issubclass(type(error), ControlFlow):
            self._on_error(job, error)
        # An error during preparation did not come from the task, so the task's rules do not apply.
        policy = job.request.definition.policy if job.is_started and job.request is not None else _DEFAULT_POLICY
        rng = self._resources.rng
        action = action_for_error(error, policy, self._retry_defaults, attempt=job.counted_attempts, rng=rng)
        if issubclass(type(error), TaskProcessExitedError):
            return action_for_crash(action, crashes=job.crashes + 1, max_crashes=self._resources.options.max_crashes)
        return action

    # Timeouts and interruption

    def _start_timer(self, job: ActiveJob) -> None:
        job.started_at = monotonic()
        if job.timeout_ms is not None:
            self._timeouts.add(job, job.timeout_ms)
            deadline_ms = int(job.started_at * 1000) + job.timeout_ms + self._grace_ms(job)
            job.set_hard_deadline(deadline_ms, needs_loop=not job.is_awaiting_pool)

    def _stop_timer(self, job: ActiveJob, timeout_ms: int) -> None:
        if not self._timeouts.discard(job, timeout_ms):
            self._hard_timeouts.discard(job, self._grace_ms(job))
        if not (job.is_stuck and job.is_resolved):  # Otherwise it is left for the supervisor to recover.
            job.set_hard_deadline(0)

    def _grace_ms(self, job: ActiveJob) -> int:
        """Return the time between a job's timeout and its hard timeout."""
        grace_ms = None if job.request is None else job.request.definition.grace_ms
        return self._cancel_timeout_ms if grace_ms is None else grace_ms

    def _interrupt(self, job: ActiveJob, reason: str) -> None:
        """Cancel the job's asyncio task or its wait for a thread. The caller must first record why on the job."""
        if job.asyncio_task is not None:
            job.abort_observed = True
            job.asyncio_task.cancel(reason)
        elif job.is_awaiting_pool and not job.in_thread:
            job.abort_observed = True
            self._loop.call_soon(self._on_thread_done, job, asyncio.CancelledError(reason))

    def _handle_timeout(self, job: ActiveJob, timeout_ms: int) -> None:
        if job not in self.running:
            return
        self._hard_timeouts.add(job, self._grace_ms(job))
        if job.abort_reason is not None or job.cancelled_by_worker:
            return
        job.abort_reason = describe_timeout(timeout_ms)
        if job.interrupt_process is not None:
            job.interrupt_process()
        else:
            self._interrupt(job, job.abort_reason)

    def _handle_hard_timeout(self, job: ActiveJob, _grace_ms: int) -> None:
        if job not in self.running:
            return
        if job.interrupt_process is not None:
            self._interrupt(job, "the hard timeout expired")  # This kills the subprocess.
            return
        if self._on_stuck is None:
            self._mark_stuck(job, "it keeps its slot and its lease until it returns")
        else:
            self._mark_stuck(job, "its worker process will be replaced")
            self._on_stuck()

    def _handle_ignored_cancellation(self, job: ActiveJob, _timeout_ms: int) -> None:
        if job in self.running and not job.is_resolved:
            self._mark_stuck(job, "it keeps its slot until it returns")
            action = self._action_for_interruption(job)
            if isinstance(job, ActiveBatch):
                self._finish_members(job, action)
            self._on_finished(job, action)

    def _mark_stuck(self, job: ActiveJob, consequence: str) -> None:
        reason, stack = job.abort_reason or "timed out", format_thread_stack(job.thread_id)
        log_job_event(logging.WARNING, "stuck", job, "Job is stuck (%s); %s", reason, consequence, details=stack)
        if not job.is_stuck:
            job.is_stuck = True
            self._stuck_count += 1
            self._resources.stats.stuck += 1
            self._may_be_idle.set()

    def _unmark_stuck(self, job: ActiveJob) -> None:
        self._stuck_count -= 1
        if not self._is_closed:  # Otherwise we only stopped waiting for it.
            log_job_event(logging.WARNING, "unstuck", job, "Stuck job returned; its result is discarded")
