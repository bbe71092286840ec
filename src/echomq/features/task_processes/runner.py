"""The worker's side of running a job in a task process, a subprocess for tasks with `executor="process"`.

A `ProcessAttempt` gets a process from the pool, and turns its job into a `RunRequest`. While the task runs, its calls
of `ctx.progress`, `ctx.emit` and `ctx.step` come back as `UpdateRequest` messages, which the worker carries out on the
server. Everything else happens in callbacks, so a job needs no asyncio task.
"""

import asyncio
from contextvars import copy_context

from echomq.engine.worker.attempt.outcome import EndAttempt, ReleaseAction, RetryDefaults
from echomq.engine.worker.attempt.state import Event, StopReason
from echomq.engine.worker.execution.features import ProcessEvents, WorkerResources
from echomq.engine.worker.execution.invoke import Invoker
from echomq.engine.worker.execution.programs import PROGRAMS
from echomq.engine.worker.execution.progress import ProgressSender
from echomq.engine.worker.job import ActiveJob
from echomq.engine.worker.log import LOG
from echomq.errors import EchoMQError
from echomq.features.steps.attempt import LocalStepBackend
from echomq.features.steps.replay import JournalReply
from echomq.features.task_processes.ipc import (
    TASK_PROCESS_HOOKS,
    LoadRequest,
    RunRequest,
    RunResult,
    SharedFlag,
    UpdateReply,
    UpdateRequest,
    append_notice,
)
from echomq.features.task_processes.process_pool import ProcessPool
from echomq.features.task_processes.reservation import Reservation
from echomq.features.task_processes.task_process import TaskProcess


class PoolRunner:
    """What the process jobs of one queue share. It lives in the worker, and implements `ProcessRunner`."""

    def __init__(
        self, pool: ProcessPool, resources: WorkerResources, steps: LocalStepBackend, progress: ProgressSender
    ) -> None:
        self.pool = pool
        self.steps = steps
        self.progress = progress
        self.needs_results = bool(resources.middleware.hooks("on_success"))
        self._retry_defaults = RetryDefaults(resources.options.max_attempts, resources.options.backoff)
        self._middleware = resources.middleware.origins(*TASK_PROCESS_HOOKS)
        self._loads: dict[str, LoadRequest] = {}

    def create(self, job: ActiveJob, invoker: Invoker, events: ProcessEvents) -> "ProcessAttempt":
        """Return the object that runs a prepared job in a task process."""
        if (load := self._loads.get(job.task_name)) is None:
            assert job.request is not None
            load = LoadRequest.for_task(job.request.definition, self._retry_defaults, self._middleware)
            self._loads[job.task_name] = load
        return ProcessAttempt(self, job, invoker, load, events)

    async def forward_update(self, job: ActiveJob, request: UpdateRequest) -> UpdateReply:
        """Carry out a task's request, and tell the task in the reply whether it should stop.

        The request concerns the job's stored steps (its journal), its output or its progress.
        """
        journal: JournalReply = "lost"
        try:
            if request.kind == "journal":
                journal = await self.steps.arequest_journal(job, request.record)
            elif request.change is not None:
                await self.steps.achange_output(job, request.change)
            else:
                await self.progress.aupdate(job, request.data)
        except EchoMQError as error:
            return UpdateReply(error=str(error))
        return UpdateReply(stop_event=job.stop_event, stop_message=job.stop_message, journal=journal)


class ProcessAttempt:
    """One attempt in a task process: the executor's `JobProcess`, the pool's `Waiter` and the process's `Receiver`."""

    __slots__ = ("_events", "_expiry", "_invoker", "_is_sent", "_job", "_process", "_runner", "context", "load")

    def __init__(
        self, runner: PoolRunner, job: ActiveJob, invoker: Invoker, load: LoadRequest, events: ProcessEvents
    ) -> None:
        self.load = load
        self.context = copy_context()
        self._runner = runner
        self._job = job
        self._invoker = invoker
        self._events = events
        self._process: TaskProcess | None = None
        self._is_sent = False
        self._expiry: asyncio.TimerHandle | None = None

    # Called by the executor

    def acquire(self) -> None:
        """Ask the pool for a process."""
        if (deadline := self._job.start_deadline) is not None:
            expired = EndAttempt(deadline.action("no task process became available in time"))
            self._expiry = asyncio.get_running_loop().call_later(deadline.remaining_s(), self.abort, expired)
        self._runner.pool.acquire(self)

    def send(self) -> None:
        """Have the process call the task."""
        job, process = self._job, self._process
        assert process is not None
        request = RunRequest(
            load=None,
            task_name=job.task_name,
            queue=job.queue,
            job_id=str(job.job_id),
            lane=job.lane,
            # Only the number of the fencing token is sent. The worker makes the job's writes, with the full token.
            token=int(job.token),
            payload=job.payload,
            checkpoint=job.checkpoint_data,
            earlier=job.earlier,
            tick=job.tick,
            max_attempts=job.max_attempts,
            key_prefix=self._runner.steps.keys.base,
            needs_result=self._runner.needs_results,
        )
        process.send(request, self)
        process.job_count += 1
        self._is_sent = True

    def interrupt(self, reason: StopReason) -> None:
        """Raise the exception for a reason to stop in the running task."""
        if self._process is not None:
            self._process.interrupt(reason)

    def notify(self, job: ActiveJob) -> None:
        """Let the running task see a job's stop reason."""
        if self._process is not None:
            append_notice(self._process.flags, job)

    @property
    def is_in_step(self) -> bool:
        """Whether a durable step is running."""
        return self._is_sent and self._process is not None and bool(self._process.flags[SharedFlag.IS_IN_STEP])

    @property
    def is_committing(self) -> bool:
        """Whether the task has been interrupted, and is in a database commit."""
        return self._process is not None and bool(self._process.flags[SharedFlag.IS_COMMITTING])

    def abort(self, error: BaseException) -> None:
        """End the attempt with `error`, and kill its process if that has been sent the job."""
        process, self._process, pool = self._process, None, self._runner.pool
        self._cancel_expiry()
        if process is None:
            pool.withdraw(self)
        elif self._is_sent:
            pool.discard(process)
        else:  # Keep the process, or every job might expire while a new process starts.
            pool.release(process)
        self.context.copy().run(self._events.on_done, self._job, self._invoker, error)

    # Called by the pool and the process

    on_error = abort

    def on_loading(self) -> None:
        """Stop limiting the wait, which is no longer a wait for other jobs."""
        self._cancel_expiry()
        self._events.on_loading(self._job)

    def on_process(self, process: TaskProcess) -> None:
        """Let the executor start the job."""
        self._process = process
        if self._expiry is not None:
            self._cancel_expiry()
        self._events.on_ready(self._job)

    def on_result(self, result: RunResult) -> None:
        """Free the process first, so that it runs its next job while the executor ends this one."""
        job, process, self._process = self._job, self._process, None
        assert process is not None
        if not result.has_standard_streams:
            message = "Replacing task process %d after job %s: the task closed a standard stream"
            LOG.warning(message, process.pid, job.job_id)
        if result.kept is None:
            self._runner.pool.release(process)
        else:
            Reservation(self._runner.pool, process, result.kept, self._runner.forward_update).wait_for(job.members)
        job.cpu_time, job.recorded_retry = result.cpu_time, result.recorded_retry
        if result.failure is None:
            self._events.on_done(job, self._invoker, result.value)
            return
        if type(result.failure) is ReleaseAction and job.stopped_by in (None, Event.TIME_OUT):
            job.observe_shutdown()  # Nothing else explains the release.
        # A subprocess of the task has ended. `PROGRAMS` checks whether a shutdown signal explains the failure.
        if result.has_ended_program:
            PROGRAMS.record_end()
        self.context.copy().run(self._events.on_done, job, self._invoker, EndAttempt(result.failure, result.error))

    async def on_update(self, request: UpdateRequest) -> UpdateReply:
        """Carry out the task's request."""
        return await self._runner.forward_update(self._job, request)

    def _cancel_expiry(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
