"""The worker's side of running a job in a task process.

A `ProcessAttempt` gets a process from the pool, and turns its job into a `RunRequest`. While the task runs, its calls
of `ctx.progress`, `ctx.emit` and `ctx.step` come back as `UpdateRequest` messages, which the worker carries out on the
server. Everything else happens in callbacks, so a job needs no asyncio task.
"""

import asyncio
from collections.abc import Sequence
from contextvars import copy_context

from msgspec.structs import replace

from echomq._failures.remote import capture_exception
from echomq.engine.tasks.registry import UNDECODED
from echomq.engine.worker.attempt.outcome import EndAttempt, ReleaseAction, RetryDefaults
from echomq.engine.worker.attempt.state import Event, StopReason
from echomq.engine.worker.execution.features import ProcessEvents, WorkerResources
from echomq.engine.worker.execution.hooks import EncodedResult
from echomq.engine.worker.execution.invoke import Invoker
from echomq.engine.worker.execution.programs import PROGRAMS
from echomq.engine.worker.execution.progress import ProgressSender
from echomq.engine.worker.job import ActiveBatch, ActiveJob
from echomq.engine.worker.telemetry.log import LOG
from echomq.errors import EchoMQError
from echomq.features.steps.attempt import LocalStepBackend
from echomq.features.steps.replay import JournalReply
from echomq.features.task_processes.ipc import (
    TASK_PROCESS_HOOKS,
    LoadRequest,
    ReportReader,
    RunRequest,
    RunResult,
    SharedFlag,
    UpdateReply,
    UpdateRequest,
    append_notice,
)
from echomq.features.task_processes.process_pool import ProcessPool, defer_for_process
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
        self.reporting_tasks: set[str] = set()  # The tasks that have reported progress. Other jobs are not watched.
        self.needs_results = bool(resources.middleware.hooks("on_success"))
        self._retry_defaults = RetryDefaults(resources.options.max_attempts, resources.options.retry_backoff)
        self._middleware = resources.middleware.origins(*TASK_PROCESS_HOOKS)
        self._lifespans_s = resources.lifespans_s
        self._has_processes = resources.options.process_pool_size != 0
        self._loads: dict[str, LoadRequest] = {}

    def create(self, job: ActiveJob, invoker: Invoker, events: ProcessEvents) -> "ProcessAttempt":
        """Return the object that runs a prepared job in a task process."""
        if (load := self._loads.get(job.task_name)) is None:
            assert job.request is not None
            if not self._has_processes:  # A caller has routed the job to this queue.
                raise defer_for_process("the worker has --process-pool-size 0")
            load = LoadRequest.for_task(
                job.request.definition, self._retry_defaults, self._middleware, self._lifespans_s
            )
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
            return UpdateReply(error=capture_exception(error, lambda _: None))
        return UpdateReply(stop_event=job.stop_event, stop_message=job.stop_message, journal=journal)


class ProcessAttempt:
    """One attempt in a task process: the executor's `JobProcess`, the pool's `Waiter` and the process's `Receiver`."""

    __slots__ = (
        "_events",
        "_expiry",
        "_invoker",
        "_is_sent",
        "_is_watched",
        "_job",
        "_members",
        "_process",
        "_runner",
        "context",
        "load",
    )

    def __init__(
        self, runner: PoolRunner, job: ActiveJob, invoker: Invoker, load: LoadRequest, events: ProcessEvents
    ) -> None:
        self.load = load
        self.context = copy_context()
        self._runner = runner
        self._job = job
        self._members: Sequence[ActiveJob] = ()  # The jobs of a batch that were sent.
        self._invoker = invoker
        self._events = events
        self._process: TaskProcess | None = None
        self._is_sent = False
        self._is_watched = False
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
        request = self._create_request(job)
        if type(job) is ActiveBatch:
            self._members = [member for member in job.jobs if member.has_started]
            request = replace(request, items=[*map(self._create_request, self._members)])
        if job.task_name in self._runner.reporting_tasks:
            self._watch_reports(process)
        process.send(request, self)
        process.job_count += 1
        process.is_spent = not self.load.reuses_process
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
        if self._is_watched and process is not None:
            self._unwatch_reports(process)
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
        if self.load.task_name in self._runner.pool.missing_tasks:  # The job's next claim runs in the worker process.
            self.abort(EndAttempt(ReleaseAction()))
            return
        if self._expiry is not None:
            self._cancel_expiry()
        self._events.on_ready(self._job, self._invoker)

    def on_result(self, result: RunResult) -> None:
        """Free the process first, so that it runs its next job while the executor ends this one."""
        job, process, self._process = self._job, self._process, None
        assert process is not None
        if self._is_watched:
            self._unwatch_reports(process)
        if result.imported_files:
            self._runner.pool.code.add(result.imported_files)
        if not result.has_standard_streams:
            message = "Replacing task process %d after job %s: the task closed a standard stream"
            LOG.warning(message, process.pid, job.job_id)
        process.cpu_time = result.cpu_time or 0.0
        if result.kept is None:
            self._runner.pool.release(process)
        else:
            Reservation(self._runner, process, result.kept).wait_for(job.members)
        job.cpu_time, job.recorded_retry = result.cpu_time, result.recorded_retry
        if result.items is not None:
            self._record_items(result.items)
        if result.failure is None:
            self._events.on_done(job, self._invoker, result.value)
            return
        # A subprocess of the task has ended. `PROGRAMS` checks whether a shutdown signal explains the failure.
        if result.has_ended_program:
            PROGRAMS.record_end()
        self.context.copy().run(self._events.on_done, job, self._invoker, _to_exception(job, result))

    async def on_update(self, request: UpdateRequest) -> UpdateReply:
        """Carry out the task's request."""
        job = self._job if request.item is None else self._members[request.item]
        if request.kind == "progress" and self._process is not None:
            if self._is_watched:
                self._runner.progress.collect(self._job)  # A report in the shared memory is older than this one.
            else:
                self._runner.reporting_tasks.add(job.task_name)
                self._watch_reports(self._process)
        return await self._runner.forward_update(job, request)

    def _watch_reports(self, process: TaskProcess) -> None:
        """Let the task leave its progress reports in the shared memory, which saves a request for each."""
        self._is_watched = self._runner.progress.watch(self._job, ReportReader(process.flags))
        process.flags[SharedFlag.READS_REPORTS] = self._is_watched

    def _unwatch_reports(self, process: TaskProcess) -> None:
        self._is_watched = process.flags[SharedFlag.READS_REPORTS] = False
        self._runner.progress.unwatch(self._job)

    def _create_request(self, job: ActiveJob) -> RunRequest:
        return RunRequest(
            task_name=job.task_name,
            queue=job.queue,
            job_id=str(job.job_id),
            lane=job.lane,
            token=int(job.token),
            claim_id=job.token.claim_id,
            payload=job.payload,
            is_forwarded=job.request is not None and job.request.arguments is UNDECODED,
            checkpoint=job.checkpoint_data,
            earlier=job.earlier,
            tick=job.tick,
            max_attempts=job.max_attempts,
            key_prefix=self._runner.steps.keys.base,
            needs_result=self._runner.needs_results,
        )

    def _record_items(self, results: list[RunResult]) -> None:
        """Report each outcome on its item, where `ActionChooser.for_item` finds it."""
        assert isinstance(self._job, ActiveBatch)
        for job, result in zip(self._members, results, strict=True):
            job.recorded_retry = result.recorded_retry
            if (item := self._job.jobs.get(job)) is not None:
                if result.failure is None:
                    item.complete(EncodedResult(result.value))
                else:
                    item.set_exception(_to_exception(job, result))

    def _cancel_expiry(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()


def _to_exception(job: ActiveJob, result: RunResult) -> EndAttempt:
    assert result.failure is not None
    is_release = type(result.failure) is ReleaseAction and not result.failure.unread
    if is_release and result.error is None and job.stopped_by in (None, Event.TIME_OUT):
        job.observe_shutdown()  # Nothing else explains the release.
    return EndAttempt(result.failure, result.error)
