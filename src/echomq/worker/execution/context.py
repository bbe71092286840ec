"""The `Context` backends, which deliver a job's progress, log lines and checkpoints to the server."""

import logging
from collections.abc import Callable, Mapping

from echomq.errors import ConnectionFailedError, EchoMQError, OutcomeUnknownError, ServerError
from echomq.protocol.records import Gone, Stale
from echomq.tasks.context import UpdateKind
from echomq.worker.execution.ipc import UpdateReply, UpdateRequest
from echomq.worker.job import ActiveJob, QueueResources
from echomq.worker.log import log_job_event
from echomq.worker.stats import WorkerStats

__all__ = ["IpcContextBackend", "LocalContextBackend"]


class LocalContextBackend:
    """The backend for jobs in the worker process. It sends updates directly to the server."""

    def __init__(self, queue: QueueResources, lifespan_resources: Mapping[type, object], stats: WorkerStats) -> None:
        self.lifespan_resources = lifespan_resources
        self._queue = queue
        self._stats = stats

    @property
    def stopping(self) -> bool:
        """Whether the worker is shutting down."""
        return self._queue.is_stopping

    async def update(self, job: ActiveJob, kind: UpdateKind, data: bytes) -> None:
        """Send an update. If the server rejects the fencing token, mark the job as lost."""
        jobs = self._queue.jobs
        if kind == "progress":
            _check_lease(job, await jobs.update_progress(job.job_id, data, token=job.token))
        elif kind == "log":
            _check_lease(job, await jobs.add_log(job.job_id, data, token=job.token))
        else:
            _check_lease(job, await jobs.save_checkpoint(job.job_id, job.token, data))
            job.checkpoint_data = data

    def update_sync(self, job: ActiveJob, kind: UpdateKind, data: bytes) -> None:
        """Synchronous version of `update`."""
        jobs = self._queue.jobs_sync()
        if kind == "progress":
            _check_lease(job, jobs.update_progress(job.job_id, data, token=job.token))
        elif kind == "log":
            _check_lease(job, jobs.add_log(job.job_id, data, token=job.token))
        else:
            _check_lease(job, jobs.save_checkpoint(job.job_id, job.token, data))
            job.checkpoint_data = data

    async def publish_yielded(self, job: ActiveJob, progress: bytes) -> None:
        """Send progress yielded by a generator task. An outage is only logged, since the task cannot catch it."""
        try:
            await self.update(job, "progress", progress)
        except (ConnectionFailedError, ServerError, OutcomeUnknownError) as error:
            self._stats.errors += 1
            log_job_event(logging.WARNING, "progress_failed", job, "Failed to publish job progress: %s", error)

    async def forward_update(self, job: ActiveJob, request: UpdateRequest) -> UpdateReply:
        """Send an update on behalf of a task process."""
        try:
            await self.update(job, request.kind, request.data)
        except EchoMQError as error:
            return UpdateReply(error=str(error))
        return UpdateReply(abort_reason=job.lost_reason or job.abort_reason)


class IpcContextBackend:
    """The backend for one job in a task process. It sends updates through the worker."""

    def __init__(self, run_id: int, send: Callable[[UpdateRequest], UpdateReply]) -> None:
        # Lifespan resources and the shutdown state exist only in the worker process.
        self.lifespan_resources: Mapping[type, object] = {}
        self.stopping = False
        self._run_id = run_id
        self._send = send

    async def update(self, job: ActiveJob, kind: UpdateKind, data: bytes) -> None:
        """Send an update from a task that runs its own event loop. Blocks that loop until the worker replies."""
        self.update_sync(job, kind, data)

    def update_sync(self, job: ActiveJob, kind: UpdateKind, data: bytes) -> None:
        """Send an update and wait for the worker's reply."""
        reply = self._send(UpdateRequest(self._run_id, kind, data))
        if reply.error is not None:
            raise EchoMQError(reply.error)
        job.abort_reason = reply.abort_reason or job.abort_reason
        if kind == "checkpoint":
            job.checkpoint_data = data


def _check_lease(job: ActiveJob, verdict: object) -> None:
    if isinstance(verdict, Gone | Stale) and job.lost_reason is None:
        job.lost_reason = "the server rejected an update because the job was removed or claimed again"
