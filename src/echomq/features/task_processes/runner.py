"""The worker's side of running a job in a task process, a subprocess for tasks with `executor="process"`.

`PoolRunner` turns a claimed job into a `RunRequest` for the pool. While the task runs, its calls of `ctx.progress`,
`ctx.emit` and `ctx.step` come back as `UpdateRequest` messages, which the worker carries out on the server.
"""

from collections.abc import Awaitable, Callable
from functools import partial

from echomq.engine.worker.attempt.outcome import ReleaseAction, RetryDefaults
from echomq.engine.worker.attempt.state import Event
from echomq.engine.worker.execution.features import WorkerResources
from echomq.engine.worker.execution.progress import ProgressSender
from echomq.engine.worker.job import ActiveJob, JobProcess
from echomq.errors import EchoMQError
from echomq.features.steps.attempt import LocalStepBackend
from echomq.features.steps.replay import JournalReply
from echomq.features.task_processes.ipc import (
    TASK_PROCESS_HOOKS,
    LoadRequest,
    RunRequest,
    RunResult,
    UpdateReply,
    UpdateRequest,
)
from echomq.features.task_processes.process_pool import ProcessPool


class PoolRunner:
    """Runs a queue's jobs with `executor="process"` in the pool. It lives in the worker, and `Executor` calls it."""

    def __init__(
        self, pool: ProcessPool, resources: WorkerResources, steps: LocalStepBackend, progress: ProgressSender
    ) -> None:
        self.pool = pool
        self._steps = steps
        self._progress = progress
        self._retry_defaults = RetryDefaults(resources.options.max_attempts, resources.options.backoff)
        self._middleware = resources.middleware.origins(*TASK_PROCESS_HOOKS)
        self._needs_results = bool(resources.middleware.hooks("on_success"))

    async def run(
        self, job: ActiveJob, *, on_acquired: Callable[[], None], on_started: Callable[[JobProcess], Awaitable[None]]
    ) -> bytes | None:
        """Return the encoded result of a prepared job. See `ProcessPool.run`."""
        assert job.request is not None
        request = RunRequest(
            load=LoadRequest.for_task(job.request.definition, self._retry_defaults, self._middleware),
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
            key_prefix=self._steps.keys.base,
            needs_result=self._needs_results,
        )

        def record(result: RunResult) -> None:
            job.cpu_time, job.recorded_retry = result.cpu_time, result.recorded_retry
            if type(result.failure) is ReleaseAction and job.stopped_by in (None, Event.TIME_OUT):
                job.observe_shutdown()  # Nothing else explains the release.

        forward = partial(self._forward_update, job)
        result = await self.pool.run(
            request,
            on_acquired=on_acquired,
            on_started=on_started,
            on_update=forward,
            on_result=record,
            start_deadline=job.start_deadline,
        )
        return result.value

    async def _forward_update(self, job: ActiveJob, request: UpdateRequest) -> UpdateReply:
        """Carry out a task's request, and tell the task in the reply whether it should stop.

        The request concerns the job's stored steps (its journal), its output or its progress.
        """
        journal: JournalReply = "lost"
        try:
            if request.kind == "journal":
                journal = await self._steps.arequest_journal(job, request.record)
            elif request.change is not None:
                await self._steps.achange_output(job, request.change)
            else:
                await self._progress.aupdate(job, request.data)
        except EchoMQError as error:
            return UpdateReply(error=str(error))
        return UpdateReply(stop_event=job.stop_event, stop_message=job.stop_message, journal=journal)
