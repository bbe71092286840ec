"""The `Context` backends, which deliver a job's progress, log lines and checkpoints to the server."""

import asyncio
import logging
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from time import monotonic
from typing import Any, Final

from echomq._utils.log_throttle import LogThrottle
from echomq.errors import ConnectionFailedError, EchoMQError, InvalidWorkflowError, OutcomeUnknownError, ServerError
from echomq.protocol import Gone, Stale
from echomq.tasks.context import UpdateKind
from echomq.tasks.workflows.builder import Workflow
from echomq.tasks.workflows.children import ChildWorkflows
from echomq.tasks.workflows.handle import WorkflowBackend
from echomq.worker.attempt.state import Event
from echomq.worker.execution.ipc import UpdateReply, UpdateRequest
from echomq.worker.job import ActiveBatch, ActiveJob, QueueResources
from echomq.worker.log import log_job_event
from echomq.worker.stats import WorkerStats

__all__ = ["IpcContextBackend", "LocalContextBackend"]

_SLOW_FAILURE_S: Final = 1.0


class LocalContextBackend:
    """The backend for jobs in the worker process. It sends updates directly to the server."""

    def __init__(self, queue: QueueResources, lifespan_resources: Mapping[type, object], stats: WorkerStats) -> None:
        self.lifespan_resources = lifespan_resources
        self._queue = queue
        self._stats = stats
        self._lock = threading.Lock()
        self._log_throttle = LogThrottle(initial=10, maximum=60)
        self._retry_at = 0.0

    @property
    def stopping(self) -> bool:
        """Whether the worker is shutting down."""
        return self._queue.is_stopping

    def update(self, job: ActiveJob, kind: UpdateKind, data: bytes) -> None:
        """Send an update. If the server rejects the fencing token, mark the job as lost."""
        if isinstance(job, ActiveBatch):
            for member in job.members:
                self.update(member, kind, data)
            return
        jobs = self._queue.sync_jobs().consumer
        if kind == "checkpoint":
            _check_lease(job, jobs.save_checkpoint(job.job_id, job.token, data))
            job.checkpoint_data = data
        elif not self._is_backing_off():
            send = jobs.update_progress if kind == "progress" else jobs.add_log
            with self._drop_on_outage(job):
                _check_lease(job, send(job.job_id, data, token=job.token))

    async def aupdate(self, job: ActiveJob, kind: UpdateKind, data: bytes) -> None:
        """Asynchronous version of `update`."""
        if isinstance(job, ActiveBatch):
            await asyncio.gather(*(self.aupdate(member, kind, data) for member in job.members))
            return
        jobs = self._queue.jobs.consumer
        if kind == "checkpoint":
            _check_lease(job, await jobs.save_checkpoint(job.job_id, job.token, data))
            job.checkpoint_data = data
        elif not self._is_backing_off():
            send = jobs.update_progress if kind == "progress" else jobs.add_log
            with self._drop_on_outage(job):
                _check_lease(job, await send(job.job_id, data, token=job.token))

    def wait_for(self, job: ActiveJob, workflow: Workflow[Any]) -> Any:
        """Return the result of a child workflow, or end the attempt to wait for it."""
        queue = self._queue
        return queue.workflow_backend.wait_for(_children(job), workflow, job.queue, queue.jobs.keys.shard)

    async def await_for(self, job: ActiveJob, workflow: Workflow[Any]) -> Any:
        """Asynchronous version of `wait_for`."""
        queue = self._queue
        return await queue.workflow_backend.await_for(_children(job), workflow, job.queue, queue.jobs.keys.shard)

    async def forward_update(self, job: ActiveJob, request: UpdateRequest) -> UpdateReply:
        """Send an update on behalf of a task process."""
        try:
            await self.aupdate(job, request.kind, request.data)
        except EchoMQError as error:
            return UpdateReply(error=str(error))
        return UpdateReply(stop_message=job.stop_message)

    def _is_backing_off(self) -> bool:
        """Count an update as dropped if the last one has only just failed."""
        if monotonic() >= self._retry_at:
            return False
        with self._lock:
            self._stats.dropped_updates += 1
        return True

    @contextmanager
    def _drop_on_outage(self, job: ActiveJob) -> Iterator[None]:
        """Progress and log lines are not worth failing a job for."""
        started_at = monotonic()
        try:
            yield
        except (ConnectionFailedError, ServerError, OutcomeUnknownError) as error:
            now = monotonic()
            if now - started_at > _SLOW_FAILURE_S:  # Otherwise a task would wait out a timeout for every line.
                self._retry_at = now + (now - started_at)
            with self._lock:
                self._stats.errors += 1
                self._stats.dropped_updates += 1
                should_log = self._log_throttle.should_log(now=int(now))
            if should_log:
                message = "Dropping job progress and log lines (%d so far): %s"
                log_job_event(logging.WARNING, "update_dropped", job, message, self._stats.dropped_updates, error)


class IpcContextBackend:
    """The backend for one job in a task process. It sends updates through the worker."""

    def __init__(
        self, run_id: int, send: Callable[[UpdateRequest], UpdateReply], workflow_backend: WorkflowBackend, shard: int
    ) -> None:
        # Lifespan resources and the shutdown state exist only in the worker process.
        self.lifespan_resources: Mapping[type, object] = {}
        self.stopping = False
        self._run_id = run_id
        self._send = send
        self._workflow_backend = workflow_backend
        self._shard = shard

    async def await_for(self, job: ActiveJob, workflow: Workflow[Any]) -> Any:
        """Like `wait_for`, for a task that runs its own event loop."""
        return await self._workflow_backend.await_for(_children(job), workflow, job.queue, self._shard)

    def wait_for(self, job: ActiveJob, workflow: Workflow[Any]) -> Any:
        """Return the result of a child workflow, or end the attempt. Uses this process's own connection."""
        return self._workflow_backend.wait_for(_children(job), workflow, job.queue, self._shard)

    async def aupdate(self, job: ActiveJob, kind: UpdateKind, data: bytes) -> None:
        """Send an update from a task that runs its own event loop. Blocks that loop until the worker replies."""
        self.update(job, kind, data)

    def update(self, job: ActiveJob, kind: UpdateKind, data: bytes) -> None:
        """Send an update and wait for the worker's reply."""
        reply = self._send(UpdateRequest(self._run_id, kind, data))
        if reply.error is not None:
            raise EchoMQError(reply.error)
        if reply.stop_message is not None:
            job.record_stop(Event.CANCEL, reply.stop_message)
        if kind == "checkpoint":
            job.checkpoint_data = data


def _children(job: ActiveJob) -> ChildWorkflows:
    if job.batch is not None or isinstance(job, ActiveBatch) or job.is_resolved:
        raise InvalidWorkflowError("`wait_for` cannot be used in a batch task or a hook. Enqueue the workflow instead.")
    job.children = job.children or ChildWorkflows([])
    return job.children


def _check_lease(job: ActiveJob, verdict: object) -> None:
    if isinstance(verdict, Gone | Stale) and job.lease.lost_reason is None:
        job.lease.lost_reason = "the server rejected an update because the job was removed or claimed again"
