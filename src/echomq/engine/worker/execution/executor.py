"""Runs the claimed jobs of one queue, and carries out the effects of their state machine (`attempt/state.py`).

The run queue calls `Executor.start` once a job has a slot. The job is then *prepared* (decoded and checked), and its
handler is called. The outcome becomes an *action*: what to tell the server, such as "complete", "retry" or "release". A
*release* returns the job to the queue without using an attempt.

    async job:  start -> prepare -> report the start -> middleware and handler -> _exit -> acknowledge
    sync job:   start -> prepare -> _acquire -> _confirm_start -> _call (middleware and handler) -> _exit -> acknowledge

Each job has its own context variables. An async job also has its own asyncio task. A sync job only needs an asyncio
task if its preparation has to wait, because a thread or a task process reports the job's end with a callback.

A timeout, a cancellation, a lost lease, a shutdown and recycling are all *stops*, and go through `Executor.stop`. That
method records the reason and interrupts the handler with `CancelledError`. The timeout of a sync handler raises
`JobTimeoutError` instead (`_stopping/interrupts.py`). Most sync handlers are *cooperative*: they learn of the other
stops, and are only interrupted at the end of a shutdown. A handler obeys a stop by raising `CancelledError`, or by
returning after it has seen the stop. An interrupted task process that does not exit in time is killed. A thread or
coroutine cannot be killed, and becomes *stuck*.

When the handler exits, `ActionChooser` chooses the action from how the handler ended and from the stop reason with the
highest precedence, by the table in `actions.py`. If that involves the application's *callbacks*, such as a retry
strategy, it happens in a callback thread so that it cannot block the event loop.

An *attachment* is the state that a feature, such as durable steps, adds to a job. It can make a cancellation wait, as
for a running step. A handler that a stop has not interrupted for such a reason is *spared*.

An `ActiveBatch` is one call of a batch task, and is started and timed like a job. `members` are the jobs of a batch, or
just the job itself. The jobs of a batch are stopped individually, and the batch is interrupted once all have been.
"""

import asyncio
import logging
import math
import sys
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from contextvars import copy_context
from functools import partial
from itertools import starmap
from threading import Lock, get_ident, local
from time import thread_time  # noqa: TID251 - measures CPU use
from typing import Final, Protocol, cast
from weakref import WeakValueDictionary

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.event_loop import create_lazy_task
from echomq.engine.tasks.batch import BatchItem, create_item
from echomq.engine.tasks.context import Context
from echomq.engine.tasks.registry import UNDECODED
from echomq.engine.worker.attempt.outcome import AckAction, EndAttempt, ReleaseAction, describe_timeout
from echomq.engine.worker.attempt.state import Effect, Event, Phase, StopReason
from echomq.engine.worker.execution.actions import ActionChooser, failure_has_callbacks
from echomq.engine.worker.execution.allocator import Allocator
from echomq.engine.worker.execution.ambient import copy_decimal_context
from echomq.engine.worker.execution.callbacks import error_has_callbacks
from echomq.engine.worker.execution.features import AttemptFeatures, ProcessEvents, WorkerResources
from echomq.engine.worker.execution.hooks import CallbackRunner, EncodedResult, OutcomeHooks
from echomq.engine.worker.execution.invoke import Invoker, MiddlewareChain
from echomq.engine.worker.execution.prepare import JobPreparer
from echomq.engine.worker.execution.programs import PROGRAMS
from echomq.engine.worker.execution.timeouts import TimeoutTracker
from echomq.engine.worker.feature import Feature
from echomq.engine.worker.job import CURRENT_JOB, ActiveBatch, ActiveJob, FailedCall
from echomq.engine.worker.job_table import RecordState
from echomq.engine.worker.queue_resources import QueueResources
from echomq.engine.worker.telemetry.log import log_job_event
from echomq.engine.worker.telemetry.sentry import SDK_MODULE, enter_scope
from echomq.engine.worker.tracebacks import format_thread_stack
from echomq.protocol import Completion
from echomq.protocol.ids import JobId

_ASSIGN_SLOT, _EXIT = Event.ASSIGN_SLOT, Event.EXIT  # A global is faster to look up than a member.
_IN_TASK_PROCESS = RecordState.IN_TASK_PROCESS
_UNINTERRUPTED: Final = nullcontext()
_TASK_NAME: Final = "echomq-job"  # Cheaper than the numbered default.
_TIME_SLICE_S: Final = 0.05  # How long starting jobs may keep the event loop from its other work.
_LATE_REPORT_INTERVAL_S: Final = 2.0
_CANCEL_RECHECK_MS: Final = 1_000
_COMMIT_RECHECK_S: Final = 0.002
_MAX_COMMIT_WAIT_S: Final = 1.0
_MAX_LOCALS_WAIT_S: Final = 1.0
_LOCALS_RECHECK_S: Final = 0.005
_ASSUME_BUSY_S: Final = 0.0002
"""For this long, a thread is assumed to use the CPU throughout. Reading its CPU clock is a system call, and two of them
would add 4% to a job that does nothing."""


class _CpuReading(local):
    """The current thread's CPU time when it was last read before a job, and the monotonic time of that reading."""

    latest = (0.0, -math.inf)


_CPU_READING: Final = _CpuReading()


class JobOwner(Protocol):
    """Supplies an executor with jobs, and carries out the effects that concern more than one job."""

    def limit_wait(self) -> None:
        """Make sure that a job which has joined `Executor.awaiting_process` does not stay there for long."""

    def dequeue(self, job: ActiveJob) -> None:
        """Forget a job or batch that was stopped while it waited."""

    def acknowledge(self, job: ActiveJob, action: AckAction) -> None:
        """Report the outcome of a job. Called at most once per job, and never for a batch."""

    def free_slot(self, job: ActiveJob) -> None:
        """Take back the slot of a job or batch that has left `Executor.running`."""


class Executor:
    """Runs the jobs of one queue. Must be used from the event loop.

    Jobs inherit the context variables that were set when the executor was created. With `keeps_locals`, the
    exception of a failed job keeps its local variables, for a debugger. Otherwise a `FailedCall` clears them.

    Attributes:
        running: The jobs and batches that occupy a slot, as an ordered set.
        stuck: The running jobs whose handler did not stop in time.
        awaiting_process: The running jobs that are waiting for a task process or a turn which other jobs have.
        preparing: The running jobs whose task may not be known yet.
        jobs_since_wait: How many jobs have been prepared since the last one that may have had to wait for a process.
        on_prepared: If set, it is called whenever a job has left `preparing`.
        features: The entry points of the features that a running job can use.
        preparer: Decodes the jobs.
        allocator: Gives each sync job a task process or a thread.
        actions: Chooses the action for each outcome.
        callbacks: Runs decoding and the choice of an action in a thread, if they involve the application's code.
        hooks: The hooks for outcomes, which are dispatched after a job has been acknowledged.
    """

    def __init__(
        self,
        resources: WorkerResources,
        queue: QueueResources,
        features: AttemptFeatures,
        owner: JobOwner,
        observers: Sequence[Feature] = (),
        *,
        keeps_locals: bool = False,
    ) -> None:
        self.running: dict[ActiveJob, None] = {}
        self.stuck: set[ActiveJob] = set()
        self.awaiting_process: set[ActiveJob] = set()
        self.actions = ActionChooser(resources.options, resources.rng)
        self.callbacks = CallbackRunner(resources.middleware, resources.callback_threads or resources.threads)
        events = ProcessEvents(self.awaiting_process.discard, self._confirm_start, self._on_process_done)
        self.allocator = Allocator(resources, queue.keys.queue, features.processes, events)
        self.preparer = JobPreparer(resources, queue, features, self.actions, self.callbacks, self.allocator)
        self.features = features
        self._backend = features.backend
        self.hooks = OutcomeHooks(
            resources.middleware,
            self._backend,
            resources.hook_threads or resources.threads,
            may_receive_ctrl_c=resources.on_interrupt is not None,
        )
        self._resources = resources
        self.resolver = resources.resolver
        self._queue = queue
        self._metrics = resources.metrics.get(queue.keys.queue)
        self._owner = owner
        self._observers = observers
        self._keeps_locals = keeps_locals
        self._failed_batches: WeakValueDictionary[JobId, FailedCall] = WeakValueDictionary()  # By the id of each job.
        self._loop = asyncio.get_running_loop()
        self._context_vars = copy_context()
        self._may_be_idle = asyncio.Event()
        self._start_lock = Lock()  # A thread may start a job while the event loop stops it. One must come first.
        self.preparing: set[ActiveJob] = set()
        # Jobs that were stopped before they started, and whose retry strategy is running in a thread. They have no
        # slot.
        self._awaiting_strategy: set[ActiveJob] = set()
        self.jobs_since_wait = 0
        self.on_prepared: Callable[[], None] | None = None
        self._new_jobs: list[ActiveJob] = []
        self._time_slice_end: float | None = None
        self._late_report_timer: asyncio.TimerHandle | None = None
        self._middleware = MiddlewareChain(resources.middleware)
        # Four deadlines: the job's `timeout`, the time to obey a cancellation, the time to exit after the timeout, and
        # the time after which an interrupted task process is killed.
        self._timeouts = TimeoutTracker(self._handle_timeout)
        self._cancel_timeouts = TimeoutTracker(self._handle_cancel_timeout)
        self._hard_timeouts = TimeoutTracker(lambda job, _: self._apply(job, Event.HARD_TIMEOUT))
        self._kill_timeouts = TimeoutTracker(lambda job, _: self._kill_process(job))
        self._effects: dict[Effect, Callable[[ActiveJob], None]] = {
            Effect.DEQUEUE: owner.dequeue,
            Effect.INTERRUPT: self._interrupt,
            Effect.START_CANCEL_TIMER: self._start_cancel_timer,
            Effect.FORCE_CANCEL: self._force_cancel,
            Effect.FORCE_TIMEOUT: partial(self._force, may_replace_process=True),
            Effect.CLEAN_UP: self._clean_up,
            Effect.ACKNOWLEDGE: self._acknowledge,
            Effect.FREE_SLOT: self._free_slot,
        }
        resources.isolation.add_queue(self.running, queue.active)

    def start(self, job: ActiveJob) -> None:
        """Run a job or batch for which the caller has acquired a slot. No user code runs before this returns."""
        job.apply(_ASSIGN_SLOT)
        self.running[job] = None
        self.preparing.add(job)
        # Jobs start one loop iteration later. That lets the connection flush the next fetch first, so the server
        # processes it while they run.
        if not self._new_jobs:
            self._loop.call_soon(self._start_new_jobs, context=self._context_vars)
        self._new_jobs.append(job)

    def stop(self, job: ActiveJob, event: Event, message: str = "") -> None:
        """Stop a job, or each job of a batch, in whatever phase it is. `message` becomes `Context.cancelled`."""
        for member in job.members or (job,):
            self._apply(member, event, message)
        if (reason := job.stop_reason) is None or reason.event is not Event.CANCEL or event is Event.CANCEL:
            return
        if job.is_cooperative:
            return
        # The job was already cancelled, and now has a second reason to stop. A cancellation waits for a running step,
        # but a timeout or a shutdown does not.
        if event is Event.RELEASE and job.is_spared:
            # A shutdown does not wait for a stuck handler, so the time to clean up has to start now.
            self._cancel_timeouts.discard(job, self._cancel_timeout_ms(job))
            self._cancel_timeouts.discard(job, _CANCEL_RECHECK_MS)
            self._start_cancel_timer(job)
            self._interrupt_handler(job, reason)
        elif job.resists_cancellation:
            self._apply(job, Event.CANCEL_TIMEOUT)

    def fail(self, job: ActiveJob, error: BaseException) -> None:
        """End a job whose preparation or handler has raised. Does nothing if it has already finished."""
        self.awaiting_process.discard(job)
        if job.phase is not Phase.FINISHED:
            choose = partial(self.actions.for_exception, job, error)
            self._choose(job, choose, self._exit_or_hold, in_thread=failure_has_callbacks(job, error))

    def release_now(self, job: ActiveJob, message: str) -> None:
        """Release a running job, and interrupt its handler even if that is cooperative."""
        self.stop(job, Event.RELEASE, message)
        if job.stop_reason is not None and job.is_cooperative and (job.process or job.interrupt):
            self._interrupt_handler(job, job.stop_reason)

    def announce_shutdown(self, *, is_requested: bool) -> None:
        """Let the jobs' steps know of the shutdown. If the shutdown was requested, also set `Context.stopping`."""
        self._queue.is_stopping = True
        self._queue.is_asked_to_stop |= is_requested
        if self.allocator.pool is not None:
            self.allocator.pool.announce_shutdown(is_requested=is_requested)
        for job in list(self.awaiting_process) if is_requested else ():
            self.stop(job, Event.RELEASE, "the job was released")

    async def wait_idle(self, *, ignore_stuck: bool = False) -> None:
        """Wait until no job is running, or with `ignore_stuck` until all that are running are stuck."""
        while self._awaiting_strategy or len(self.running) > (len(self.stuck) if ignore_stuck else 0):
            self._may_be_idle.clear()
            await self._may_be_idle.wait()

    async def wait_for_healthy_jobs(self) -> None:
        """Wait like `wait_idle(ignore_stuck=True)`, and also for the cancelled threads that have not timed out.

        Such a thread is `interruptible` and in `stuck`, but may only be blocked in a call or cleaning up.
        """
        await self.wait_idle(ignore_stuck=True)
        while any(job.asyncio_task is None and not job.has_timed_out for job in self.stuck):
            self._may_be_idle.clear()
            await self._may_be_idle.wait()

    def interrupt_before_exit(self, grace_s: float) -> bool:
        """Interrupt the cooperative handlers that the exit would kill, so that they clean up. Return if any do."""
        has_handlers = False
        for job in self.running:
            # Any other handler, and one that has timed out, has already had its time.
            if job.stop_reason is None or job.has_timed_out or not job.is_cooperative:
                continue
            if job.process is not None:
                job.has_seen_stop = has_handlers = True
                job.process.interrupt(job.stop_reason)
            elif job.thread_id and job.interrupt and self._resources.ends_process:
                job.interrupt_thread(job.stop_reason, grace_s)
                has_handlers = True
        return has_handlers

    def has_interrupted_processes(self) -> bool:
        """Return whether a task process is running a job that is not cooperative."""
        return any(job.process is not None and not job.is_cooperative for job in self.running)

    async def wait_for_processes(self) -> None:
        """Wait until `has_interrupted_processes` is false."""
        while self.has_interrupted_processes():
            self._may_be_idle.clear()
            await self._may_be_idle.wait()

    async def kill_processes(self, *, spares_cooperative: bool = False) -> None:
        """Kill the task processes that are still running a job. That can take until the end of a database commit."""
        started = [job for job in self.running if job.process is not None and job.has_started]
        jobs = [job for job in started if not (spares_cooperative and job.is_cooperative)]
        for job in jobs:
            self._kill_process(job)
        while any(job.process is not None for job in jobs):
            self._may_be_idle.clear()
            await self._may_be_idle.wait()

    def close(self) -> None:
        """Cancel timers and requests, and forget the handlers that are still running."""
        self._timeouts.close()
        self._cancel_timeouts.close()
        self._hard_timeouts.close()
        self._kill_timeouts.close()
        if self._late_report_timer is not None:
            self._late_report_timer.cancel()
        self.preparer.close()
        self.hooks.close()
        if self._metrics is not None:
            for job in self.running:
                for member in job.members:
                    self._metrics.record_worker_time(member)
        self.running.clear()

    # From the slot to the handler

    def _start_new_jobs(self) -> None:
        jobs, self._new_jobs = self._new_jobs, []
        if self._late_report_timer is None:
            self._report_late_starts(set())
        time_slice_end = SYSTEM_CLOCK.monotonic() + _TIME_SLICE_S  # Decoding can be slow.
        isolation = self._resources.isolation
        for job in jobs:
            # A suspect is a job that may have crashed a worker, and has to run alone. While there is one, only the
            # suspect's own batch may start.
            if isolation.is_blocking and (isolation.suspect is None or isolation.suspect.batch is not job):
                self.stop(job, Event.RELEASE, "another job has to run alone")
            elif job in self.running:
                self._context_vars.copy().run(self._start_job, job, SYSTEM_CLOCK.monotonic() < time_slice_end)
        if with_tasks := [job for job in jobs if job.asyncio_task is not None]:
            self._loop.call_soon(self._watch_unstarted, with_tasks)
        # Without a backlog, starting this sync job is more urgent than the next fetch. Let its thread run first.
        elif len(jobs) == 1 and self._queue.fetch.is_idle and jobs[0].process is None:
            self._resources.threads.hand_over()

    def _start_job(self, job: ActiveJob, may_decode: bool) -> None:  # noqa: FBT001 - a callback
        """Pass a sync job to a thread or a process if it can be prepared without waiting. Or else create its task.

        `may_decode` is False once the time slice is used up. The job is then prepared in its task, which can yield.
        A batch, whose jobs have already been decoded, is always prepared in its task.
        """
        CURRENT_JOB.set(job)
        copy_decimal_context()
        try:
            invoker = self.preparer.try_prepare(job) if may_decode and job.request is None else None
            if invoker and not invoker.is_async:
                self._acquire(job, invoker)
            else:
                job.asyncio_task = create_lazy_task(self._loop, self._run(job, invoker), _TASK_NAME)
        except BaseException as error:
            self._fail_on_loop(job, error)

    def _watch_unstarted(self, jobs: list[ActiveJob]) -> None:
        """Make sure that jobs free their slots even if other code cancels their tasks before `_run` is entered."""
        for job in jobs:
            if job.asyncio_task is not None and job in self.preparing:
                job.asyncio_task.add_done_callback(partial(self._release_unstarted, job))

    def _release_unstarted(self, job: ActiveJob, task: asyncio.Task[None]) -> None:
        if job.asyncio_task is task:
            self.stop(job, Event.RELEASE)

    async def _run(self, job: ActiveJob, invoker: Invoker | None) -> None:  # noqa: C901 - runs for every job
        """The body of a job's asyncio task. `invoker` is None if the job has yet to be prepared."""
        try:
            while (invoker is None or invoker.is_async) and self._should_yield():  # noqa: ASYNC110 - one iteration
                await asyncio.sleep(0)
            if type(job) is ActiveBatch:
                invoker = await self._prepare_batch(job)
            else:
                # A job that counts as preparing can hold back the next fetch (see `ProcessDemand`).
                invoker = invoker or await self.preparer.prepare(job, on_slow_decode=self._end_preparation)
                if invoker.is_async and self.preparer.must_report_start(job):
                    await self.preparer.report_start(job)
            if invoker.is_async:
                if (request := job.request) is not None and request.arguments is UNDECODED:
                    self.preparer.decode_late(job, request)
                self._end_preparation(job)
                self._start_timer(job)
                job.start()
                if SDK_MODULE in sys.modules:
                    enter_scope(job)
                context = Context(job, self._backend)
                try:
                    if self._middleware.has_async_hooks:
                        encode = partial(self._encode_result, job, invoker)
                        action = await self._middleware.call_async(invoker, job, context, self._backend, encode)
                    else:
                        value = await invoker.call_async(job, context, self._backend)
                        action = await self._encode_result(job, invoker, value)
                except BaseException as error:
                    self._fail_on_loop(job, await self._backend.aconclude(job, error))
                    return
                finally:
                    job.request = request  # Frees the arguments that were decoded late.
            else:
                job.asyncio_task = None
                self._acquire(job, invoker)
                return
        except BaseException as error:
            (self._fail_on_loop if invoker is None or invoker.is_async else self.fail)(job, error)
        else:
            self._exit(job, action)

    async def _encode_result(self, job: ActiveJob, invoker: Invoker, value: object) -> AckAction:
        """Return the action for an async handler's result, which is encoded in a thread if it has callbacks."""
        if value is None or not self._result_has_callbacks(job, invoker, value):
            return self.actions.for_result(job, invoker, value)
        task = job.asyncio_task
        self._disarm(job)
        try:
            return await self.callbacks.run(job, partial(self.actions.for_result, job, invoker, value))
        finally:  # Time the job again, because the middleware's `around` hooks have yet to exit, and could hang.
            job.asyncio_task, job.is_disarmed = task, False
            if job.timeout_ms is not None and job in self.running:
                self._start_timeout(job, job.timeout_ms, SYSTEM_CLOCK.monotonic(), needs_loop=True)

    def _result_has_callbacks(self, job: ActiveJob, invoker: Invoker, value: object) -> bool:
        callbacks = self._resources.resolver.callbacks.get(job.task_name)
        return callbacks is not None and invoker.stores_result(job) and callbacks.in_result(value)

    def _fail_on_loop(self, job: ActiveJob, error: BaseException) -> None:
        # The attempt fails even if this was Ctrl-C. Otherwise a job that always raises KeyboardInterrupt would stop
        # one worker after another.
        if self._resources.on_interrupt is not None and issubclass(type(error), KeyboardInterrupt):
            self._resources.on_interrupt(cast("KeyboardInterrupt", error))
        self.fail(job, error)

    def _should_yield(self) -> bool:
        """Return whether the jobs started in this event loop iteration have used up its time slice.

        Otherwise many async jobs that block would delay acknowledgements and shutdown until the last one returns.
        """
        if self._time_slice_end is not None:
            return SYSTEM_CLOCK.monotonic() > self._time_slice_end
        if len(self.running) > 1:
            self._time_slice_end = SYSTEM_CLOCK.monotonic() + _TIME_SLICE_S
            self._loop.call_soon(self._reset_time_slice)
        return False

    def _reset_time_slice(self) -> None:
        self._time_slice_end = None

    def _report_late_starts(self, previous: set[ActiveJob]) -> None:
        """Tell the server of jobs that have run since the previous check, so that a crash now counts against them.

        A claim is provisional until its start is reported, and a provisional claim uses no attempt if its lease
        expires. Short jobs end before the second check, and so never pay for the report.
        """
        started = {job for unit in self.running for job in unit.members if job.has_started and job.lease.is_provisional}
        self.preparer.report_late_starts(started & previous)
        self._late_report_timer = None
        if self.running:
            self._late_report_timer = self._loop.call_later(
                _LATE_REPORT_INTERVAL_S, self._report_late_starts, started, context=self._context_vars
            )

    async def _prepare_batch(self, batch: ActiveBatch) -> Invoker:
        """Drop the jobs of a batch that have expired, and create the items of the others."""
        assert batch.request is not None
        invoker = self._resources.resolver.batch_invokers[batch.task_name]
        if self._failed_batches:
            await self._wait_for_locals(batch)
        if any(map(self.preparer.must_report_start, batch.jobs)):
            await self.preparer.report_start(batch)
        for job in batch.members:
            if (deadline := job.missed_deadline) is not None:
                self._exit(job, deadline.action("its batch did not start in time"))
                continue
            assert job.request is not None
            job.apply(_ASSIGN_SLOT)
            job.started_at = SYSTEM_CLOCK.monotonic()
            batch.jobs[job] = create_item(job, job.request.arguments, self._backend)
        if not batch.jobs:
            raise EndAttempt(ReleaseAction())
        batch.seal()
        return invoker

    async def _wait_for_locals(self, batch: ActiveBatch) -> None:
        """Let the retry of a failed batch wait briefly until the failed call's local variables have been cleared.

        The exception keeps those variables alive until its hooks have run, and they may fill the memory that the retry
        needs.
        """
        calls = {call for job in batch.members if (call := self._failed_batches.get(job.job_id)) is not None}
        deadline = self._loop.time() + _MAX_LOCALS_WAIT_S
        while any(call.errors for call in calls) and self._loop.time() < deadline:  # noqa: ASYNC110 - a log thread may end it
            await asyncio.sleep(_LOCALS_RECHECK_S)

    def _end_preparation(self, job: ActiveJob, *, may_wait: bool = False) -> None:
        self.preparing.discard(job)
        self.jobs_since_wait = 0 if may_wait else self.jobs_since_wait + 1
        if self.on_prepared is not None:
            self.on_prepared()

    def _start_timer(self, job: ActiveJob, *, needs_loop: bool = True) -> None:
        """Record that a job starts now, start its timeout, and notify the features that observe jobs."""
        job.started_at = SYSTEM_CLOCK.monotonic()
        if job.timeout_ms is not None:
            self._start_timeout(job, job.timeout_ms, job.started_at, needs_loop=needs_loop)
        # The token counts the job's claims. A single job on its first claim has no members to update and no earlier
        # output.
        if job.token > 1 or type(job) is ActiveBatch:
            members = job.members
            for member in members:
                member.started_at, member.batch_size = job.started_at, len(members)
                if (parts := member.earlier.output_parts) is not None:
                    self.features.resume_output(member, parts)
        for observer in self._observers:
            for member in job.members:
                observer.job_started(member)

    def _start_timeout(self, job: ActiveJob, timeout_ms: int, now: float, *, needs_loop: bool) -> None:
        self._timeouts.add(job, timeout_ms)
        # Publish when the supervisor has to step in, in case this process is unable to stop the job itself.
        job.set_hard_deadline(int(now * 1000) + timeout_ms + self._grace_ms(job), needs_loop=needs_loop)

    def _stop_timeout(self, job: ActiveJob) -> None:
        # If the timeout has already fired, the hard timeout is pending instead.
        if job.timeout_ms is not None and not self._timeouts.discard(job, job.timeout_ms):
            self._hard_timeouts.discard(job, self._grace_ms(job))
        if job not in self.stuck:  # A stuck job keeps its deadline, since a supervisor may have to recover it.
            job.set_hard_deadline(0)

    # The steps of a prepared sync job. Each step calls the next, possibly after a wait.

    def _acquire(self, job: ActiveJob, invoker: Invoker) -> None:
        """Wait for a task process or a thread."""
        self.awaiting_process.add(job)
        may_wait = self.allocator.acquire(job, invoker)
        self._end_preparation(job, may_wait=may_wait)  # Not sooner, or the fetchers would count the job nowhere.
        if job in self.awaiting_process:
            self._owner.limit_wait()

    def _confirm_start(self, job: ActiveJob, invoker: Invoker) -> None:
        """Report the start to the server, if the job must not start without that."""
        self.awaiting_process.discard(job)
        if not self.preparer.must_report_start(job):
            self._call(job, invoker)
            return

        async def report() -> None:
            await self.preparer.report_start(job)
            if job.asyncio_task is task:
                job.asyncio_task = None
                self._call(job, invoker)

        def check(_task: object) -> None:
            error = asyncio.CancelledError() if task.cancelled() else task.exception()
            if error is not None and job.asyncio_task is task:
                job.asyncio_task = None
                self._abort(job, error)

        context = copy_context() if job.process is None else job.process.context.copy()
        job.asyncio_task = task = context.run(create_lazy_task, self._loop, report(), _TASK_NAME)
        task.add_done_callback(check, context=context)

    def _call(self, job: ActiveJob, invoker: Invoker) -> None:
        """Start the timeout and the handler. The attempt goes on in `_on_thread_done` or `_on_process_done`."""
        try:
            if job.process is None:
                self._start_timer(job, needs_loop=False)
                self._resources.threads.submit(partial(self._run_in_thread, invoker), job, self._on_thread_done)
            else:
                job.start(_IN_TASK_PROCESS)
                self._start_timer(job)
                job.process.send()
        except BaseException as error:
            self._abort(job, error)

    def _abort(self, job: ActiveJob, error: BaseException) -> None:
        if job.process is None:
            self.fail(job, error)
        else:
            job.process.abort(error)

    def _run_in_thread(self, invoker: Invoker, job: ActiveJob) -> AckAction:
        """Call a sync handler and encode its result or error."""
        if SDK_MODULE in sys.modules:
            enter_scope(job)
        job.thread_id, called_at = get_ident(), SYSTEM_CLOCK.monotonic()
        # If this thread has only just read its CPU clock, extrapolate from that reading to save a system call.
        cpu_before, read_at = _CPU_READING.latest
        if 0 <= called_at - read_at < _ASSUME_BUSY_S:
            cpu_before += called_at - read_at
        else:
            _CPU_READING.latest = (cpu_before := thread_time()), called_at
        request = job.request
        try:
            if request is not None and request.arguments is UNDECODED:
                self.preparer.decode_late(job, request)
            may_interrupt = job.timeout_ms or job.is_interruptible or self._resources.ends_process
            with job.allow_interrupt() if may_interrupt else _UNINTERRUPTED:
                with self._start_lock:
                    job.start()
                context = Context(job, self._backend)
                if self._middleware.has_sync_hooks:
                    encode = partial(self.actions.for_result, job, invoker)
                    action = self._middleware.call_sync(invoker, job, context, encode)
                else:
                    action = self.actions.for_result(job, invoker, invoker.call_sync(job, context))
        except BaseException as error:
            if not job.has_started:
                raise
            action = self.actions.for_exception(job, self._backend.conclude(job, error))
        finally:
            job.request = request  # Frees the arguments that were decoded late.
            job.thread_id, elapsed = 0, SYSTEM_CLOCK.monotonic() - called_at
            job.cpu_time = elapsed if elapsed < _ASSUME_BUSY_S else max(thread_time() - cpu_before, 0.0)
            # An interrupt may have left a thread-local transaction half open, so later jobs must get a new thread.
            if job.interrupt is not None and job.interrupt.has_raised:
                self._resources.threads.replace_current_thread()
            if job.timeout_ms is not None and job not in self.stuck:
                # Clear the deadline from this thread. Another job may block the event loop until after the deadline,
                # and the supervisor would take this job for stuck.
                job.set_hard_deadline(0)
        job.record_exit(action)
        return action

    def _on_thread_done(self, job: ActiveJob, result: AckAction | BaseException) -> None:
        if isinstance(result, BaseException):
            self.fail(job, result)
        elif job.error is None:
            self._exit(job, result)
        else:
            self._exit_or_hold(job, result)

    def _on_process_done(self, job: ActiveJob, invoker: Invoker, result: bytes | BaseException | None) -> None:
        job.process = job.asyncio_task = None
        if job.stop_reason is not None:
            self._may_be_idle.set()
        if isinstance(result, BaseException):
            self.fail(job, result)
        else:
            job.result = EncodedResult(result)
            stored = result if invoker.stores_result(job) else None
            self._exit(job, Completion(job.job_id, job.token, stored, invoker.result_ttl_ms))

    # From the handler to the acknowledgement

    def _apply(self, job: ActiveJob, event: Event, message: str = "") -> None:
        """Pass an event to the job's state machine, and carry out the resulting effects."""
        with self._start_lock:
            effects = job.apply(event, message)
        for effect in effects:
            self._effects[effect](job)

    def _choose[T](
        self, job: ActiveJob, choose: Callable[[], T], then: Callable[[ActiveJob, T], None], *, in_thread: bool
    ) -> None:
        """Call `choose` for a job whose handler has exited, and pass the result to `then` on the event loop."""
        if in_thread and job.has_started:
            self._disarm(job)
            self.callbacks.submit(job, choose, then)
        else:
            then(job, choose())

    def _disarm(self, job: ActiveJob) -> None:
        """Stop timing and interrupting a job whose handler has exited, and whose action needs a callback thread.

        The job keeps its slot and its lease. A stop is only recorded, and `_finish` applies it.
        """
        job.asyncio_task = None
        job.is_interruptible = job.is_spared = False
        job.is_disarmed = True
        self._stop_timeout(job)

    def _exit_or_hold(self, job: ActiveJob, action: AckAction) -> None:
        """Like `_exit`, but release a job that failed because the shutdown signal has ended its external program.

        A platform may signal every process, including a program such as ffmpeg that the task has started. That program
        can die before the worker gets its own signal, so the failure is held back briefly (`programs.py`).
        """
        error, started_at = job.error, job.started_at or 0.0
        if error is None or job.phase is not Phase.RUNNING or not PROGRAMS.may_explain(error, since=started_at):
            self._exit(job, action)
            return

        async def hold() -> None:
            if await PROGRAMS.was_ended_by_shutdown(error):
                self.stop(job, Event.RELEASE, "the shutdown signal has ended its program")

        def end_hold(_task: object) -> None:
            if job.stopped_by is Event.RELEASE:
                self._exit(job, ReleaseAction())
            elif job.stop_reason is None:
                self._exit(job, action)
            else:
                choose = partial(self.actions.for_error, job, error)
                self._choose(job, choose, self._exit, in_thread=failure_has_callbacks(job, error))

        job.asyncio_task = self._loop.create_task(hold())  # Any stop cancels it, like a handler.
        job.asyncio_task.add_done_callback(end_hold)

    def _exit(self, job: ActiveJob, action: AckAction) -> None:
        """End a job whose handler has exited with `action`, or whose preparation has failed."""
        if job in self.stuck:
            self._exit_stuck(job, action)
        elif type(job) is ActiveBatch:
            self._exit_batch(job, action)
        else:
            self._finish(job, action)

    def _finish(self, job: ActiveJob, action: AckAction) -> None:
        """Adjust the action for a stop, an expiry or a retry that the task has enqueued itself, and end the job."""
        if (job.stop_reason is not None or job.has_seen_shutdown) and type(job) is not ActiveBatch:
            action = self.actions.apply_stop(job, action)
        # Shorten a retry delay that would outlast the job's expiry. A finished durable step lifts that expiry.
        if job.start_deadline is not None and not job.may_need_cleanup:
            action = job.start_deadline.limit_delay(action)
        if job.has_started:
            job.record_exit(action)
        job.action = action
        if job.recorded_retry is not None:
            in_thread = job.batch is None and error_has_callbacks(job.recorded_retry[0])
            revise = partial(self.actions.apply_recorded_retry, job)
            self._choose(job, revise, lambda *_: self._apply(job, _EXIT), in_thread=in_thread)
            return
        for effect in job.apply(_EXIT):  # Unlike `_apply`, this needs no lock: no thread can still start the job.
            self._effects[effect](job)

    def _exit_stuck(self, job: ActiveJob, action: AckAction) -> None:
        if job in self.running and job.stopped_by is not Event.CANCEL:  # A cancellation has its own log line.
            log_job_event(logging.WARNING, "unstuck", job, "Stuck job returned; its result is discarded")
        then = self._exit_batch if type(job) is ActiveBatch else self._finish
        self._choose(job, partial(self.actions.for_stuck, job, action), then, in_thread=failure_has_callbacks(job))

    def _exit_batch(self, batch: ActiveJob, action: AckAction) -> None:
        """End a batch whose call has exited. Choose a separate action for each of its jobs, and end those first."""
        assert isinstance(batch, ActiveBatch)
        invoker = self._resources.resolver.batch_invokers[batch.task_name]
        items = {job: item for job, item in batch.jobs.items() if item is not None and job.phase is not Phase.FINISHED}

        def has_callbacks(job: ActiveJob, item: BatchItem[object, object]) -> bool:
            error = batch.error if item.error is None else item.error
            if (error is not None or job.has_timed_out) and failure_has_callbacks(job, error):
                return True
            is_encoded = item.result is None or type(item.result) is EncodedResult
            return not is_encoded and self._result_has_callbacks(job, invoker, item.result)

        def choose() -> dict[ActiveJob, AckAction]:
            return {job: self.actions.for_item(job, item, batch, invoker, action) for job, item in items.items()}

        def finish(_batch: ActiveJob, actions: dict[ActiveJob, AckAction]) -> None:
            self._collect_errors(batch)
            for job in batch.members:
                if job.phase is not Phase.FINISHED:
                    job.cpu_time = batch.cpu_time
                    if batch.failed_call is not None:
                        job.failed_call = self._failed_batches[job.job_id] = batch.failed_call
                    self._exit(job, actions.get(job, action))
            self._finish(batch, action)

        self._choose(batch, choose, finish, in_thread=any(starmap(has_callbacks, items.items())))

    def _collect_errors(self, job: ActiveJob) -> None:
        """Create the `FailedCall` of a job or batch whose handler has exited, if it has left any exception behind."""
        if not self._keeps_locals and (errors := job.take_errors()) and job.has_started:
            job.failed_call = FailedCall(errors, holders={job})

    def _handle_timeout(self, job: ActiveJob, timeout_ms: int) -> None:
        if job in self.running and not job.is_disarmed:
            for each in (job, *job.members):
                each.has_timed_out = True
            self._hard_timeouts.add(job, self._grace_ms(job))
            reason = StopReason(Event.TIME_OUT, describe_timeout(timeout_ms))
            self.stop(job, *reason)
            # A timeout always interrupts the handler. `stop` has not done so for a cooperative handler, or for a
            # handler that an earlier stop of higher precedence has spared.
            if job.interrupt is not None or job.is_spared or (job.process is not None and job.is_cooperative):
                self._interrupt_handler(job, reason)

    def _handle_cancel_timeout(self, job: ActiveJob, _timeout_ms: int) -> None:
        """Treat a cancelled handler as too slow. If it may run on or has exited, check again later instead."""
        if job in self.running and (job.resists_cancellation or job.is_disarmed):
            self._cancel_timeouts.add(job, _CANCEL_RECHECK_MS)
        elif job in self.running and job.is_cooperative:  # Most sync tasks never check, so this is no cause for alarm.
            message = "Job was cancelled, and runs on until it stops itself. To interrupt it, set interruptible=True"
            log_job_event(logging.INFO, "cancelling", job, message)
        else:
            self._apply(job, Event.CANCEL_TIMEOUT)

    def _cancel_timeout_ms(self, job: ActiveJob) -> int:
        """Return how long a job's handler may take to exit after it was asked to stop."""
        own_ms = None if job.request is None else job.request.definition.cancel_timeout_ms
        return self._resources.options.cancel_timeout_ms if own_ms is None else own_ms

    def _grace_ms(self, job: ActiveJob) -> int:
        """Return the time between a job's timeout and its hard timeout."""
        grace_ms = None if job.request is None else job.request.grace_ms
        return grace_ms or self._cancel_timeout_ms(job)  # Every handler gets time to unwind.

    # The effects, which `Effect` describes

    def _interrupt(self, job: ActiveJob) -> None:
        assert job.stop_reason is not None
        event, message = job.stop_reason
        outlives_lease = job.request is not None and job.request.definition.outlives_lease
        outlives_loss = event is Event.LOSE_LEASE and job.has_started and outlives_lease
        process = (job.batch or job).process
        if process is not None and job.has_started and event is not Event.TIME_OUT:
            process.notify(job)
        if (batch := job.batch) is not None:
            # Interrupt the batch only once all of its jobs have been stopped. A lost lease counts as a release for the
            # batch, which has no lease of its own, and whose other jobs are still acknowledged when it exits.
            event = Event.RELEASE if event is Event.LOSE_LEASE else event
            if event is not batch.stopped_by and all(member.stop_reason for member in reversed(batch.jobs)):
                self._apply(batch, event, message)
        elif job.is_cooperative or (job.asyncio_task is None and (job.is_disarmed or not job.has_started)):
            return  # A cooperative handler is left to a timeout or the end of a shutdown. The others are not running.
        elif outlives_loss or (event is Event.CANCEL and job.resists_cancellation):
            job.is_spared = True
        else:
            self._interrupt_handler(job, job.stop_reason)

    def _interrupt_handler(self, job: ActiveJob, reason: StopReason) -> None:
        """Raise an exception in a thread, a coroutine or a task process, even if it has been spared so far."""
        job.is_spared = False
        if job.asyncio_task is not None:
            self._cancel_after_commits(job)
        elif job.process is None:
            grace_ms = self._grace_ms(job) if reason.event is Event.TIME_OUT else self._cancel_timeout_ms(job)
            job.interrupt_thread(reason, grace_ms / 1000)
        elif reason.event is not Event.TIME_OUT:
            job.has_seen_stop = True
            job.process.interrupt(reason)
            self._kill_timeouts.add(job, self._cancel_timeout_ms(job))
        # Without a grace period, the process is about to be killed. An interrupt would only start a cleanup that the
        # kill cuts off.
        elif self._grace_ms(job):
            job.process.interrupt(reason)

    def _cancel_after_commits(self, job: ActiveJob) -> None:
        """Cancel an async handler, but not between a database commit and the sending of the jobs that it enqueued."""
        if job.asyncio_task is None:  # The handler has exited in the meantime.
            return
        if job.open_commits and job not in self.stuck:
            self._loop.call_later(_COMMIT_RECHECK_S, self._cancel_after_commits, job)
        else:
            job.has_seen_stop = True
            job.asyncio_task.cancel(job.stop_message)

    def _kill_process(self, job: ActiveJob, latest: float | None = None) -> None:
        """Kill the job's task process, if it still has one. The job then exits. A database commit gets a moment."""
        latest = latest or self._loop.time() + _MAX_COMMIT_WAIT_S
        if job.process is not None and job.process.is_committing and self._loop.time() < latest:
            self._loop.call_later(_COMMIT_RECHECK_S, self._kill_process, job, latest)
        elif job.process is not None and job.has_started:
            message = "Job has not stopped in time (%s); killing its subprocess, which cuts off any cleanup"
            log_job_event(logging.WARNING, "stuck", job, message, job.stop_message)
            job.process.abort(asyncio.CancelledError())

    def _start_cancel_timer(self, job: ActiveJob) -> None:
        if job in self.running:
            self._cancel_timeouts.add(job, self._cancel_timeout_ms(job))

    def _force_cancel(self, job: ActiveJob) -> None:
        assert job.stop_reason is not None
        if job.is_spared:
            self._interrupt_handler(job, job.stop_reason)
        else:
            self._force(job, may_replace_process=False)

    def _force(self, job: ActiveJob, *, may_replace_process: bool) -> None:
        """Deal with a handler that has not stopped in time. Only a task process can really be forced to."""
        if job.process is not None:
            self._kill_process(job)
            return
        is_thread = job.asyncio_task is None
        # A coroutine that was already stuck after a cancellation is in the statistics. A cancelled thread is not.
        is_counted = job in self.stuck and not is_thread
        self.stuck.add(job)
        self._may_be_idle.set()
        if is_thread and not may_replace_process:
            message = "Job was cancelled, and stays active until its function returns. It is blocked or cleaning up"
            log_job_event(logging.INFO, "cancelling", job, message)
            return
        self._resources.stats.stuck += not is_counted
        replace = self._resources.on_stuck if may_replace_process else None
        effect = (
            "its worker process will be replaced" if replace else "it keeps its slot and its lease until it returns"
        )
        reason, stack = job.stop_reason and job.stop_reason.message, format_thread_stack(job.thread_id)
        log_job_event(logging.WARNING, "stuck", job, "Job is stuck (%s); %s", reason, effect, details=stack)
        if replace is not None:
            for member in job.members:
                member.forced_replacement = True
                # If the job is running alone as a suspect, its locks would keep the new process from running jobs.
                self._resources.isolation.release(member)
            replace()

    def _clean_up(self, job: ActiveJob) -> None:  # noqa: C901 - runs for every job
        self.running.pop(job, None)
        job.finished_at = SYSTEM_CLOCK.monotonic()
        if job.lane is not None and self._metrics is not None and type(job) is not ActiveBatch:
            self._metrics.record_worker_time(job)
        job.asyncio_task = None  # Break the reference cycle through CURRENT_JOB.
        if job.failed_call is None and (job.raised is not None or job.attachments):
            self._collect_errors(job)
        if job.timeout_ms is not None:
            self._stop_timeout(job)
        if job.stop_reason is not None:
            self._cancel_timeouts.discard(job, self._cancel_timeout_ms(job))
            self._kill_timeouts.discard(job, self._cancel_timeout_ms(job))
            self.stuck.discard(job)
            self.awaiting_process.discard(job)
            if job.process is not None:  # The job was stopped while it waited for a task process.
                job.process.abort(asyncio.CancelledError())
            # If this attempt had lost its lease, the job's next attempt in this worker may be waiting for it to exit.
            if job.has_started and (exited := self._queue.lost_handlers.pop(job.job_id, None)) is not None:
                exited.set()
        if job.on_clean_up is not None:
            job.on_clean_up(job)
        if job in self.preparing:
            self._end_preparation(job)
        if job.token > 1:
            self._resources.isolation.release(job)
        if len(self.running) == len(self.stuck):
            self._may_be_idle.set()

    def _acknowledge(self, job: ActiveJob) -> None:
        # The handler is still running. If this worker claims the job again, the new attempt has to wait for this event.
        if job.stop_reason is not None and job.phase is Phase.ABANDONED:
            self._queue.lost_handlers[job.job_id] = asyncio.Event()
        # A job has no action yet if it was stopped before its handler was called.
        if job.action is None and failure_has_callbacks(job):
            self._awaiting_strategy.add(job)
            self.callbacks.submit(job, partial(self.actions.for_stop, job), self._acknowledge_unstarted)
        else:
            self._owner.acknowledge(job, self.actions.for_stop(job) if job.action is None else job.action)

    def _acknowledge_unstarted(self, job: ActiveJob, action: AckAction) -> None:
        self._awaiting_strategy.remove(job)
        self._may_be_idle.set()
        self._owner.acknowledge(job, action)

    def _free_slot(self, job: ActiveJob) -> None:
        # A job in a batch has no slot of its own.
        if job.batch is None:
            if job.failed_call is not None:
                job.failed_call.release(job)
            self._owner.free_slot(job)
        job.batch = None
