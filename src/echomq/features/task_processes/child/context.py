"""Implements `ctx.progress`, `ctx.emit` and `ctx.step` in a task process, by sending requests to the worker.

`runner.py` answers them. The *journal* is the job's stored list of steps and signals, with one record for each.
"""

import mmap
import threading

from msgspec.structs import replace

from echomq._failures.remote import rebuild_exception
from echomq.engine.tasks.lifespans import LifespanResources
from echomq.engine.tasks.retry import Backoff
from echomq.engine.worker.execution.progress import ProgressSender, fit_progress
from echomq.engine.worker.job import ActiveJob
from echomq.engine.worker.queue_resources import QueueResources
from echomq.engine.worker.telemetry.stats import WorkerStats
from echomq.errors import EchoMQError
from echomq.features.output.writer import OutputChange, may_be_open
from echomq.features.steps.attempt import StepBackend
from echomq.features.steps.replay import JournalReply, Replay
from echomq.features.steps.sync import request_journal
from echomq.features.task_processes.child.channel import WorkerChannel
from echomq.features.task_processes.child.loading import AppParts
from echomq.features.task_processes.ipc import SharedFlag, UpdateReply, UpdateRequest
from echomq.features.workflows.handle import WorkflowBackend
from echomq.protocol.keys import QueueKeys
from echomq.protocol.steps.records import NewRecord
from echomq.protocol.validation import MAX_PROGRESS_BYTES


class _RunningSteps(set[str]):
    """The names of the running steps. Shows the worker whether there are any, since a cancellation waits for them."""

    def __init__(self, flags: mmap.mmap) -> None:
        super().__init__()
        self._flags = flags
        self._lock = threading.Lock()

    def add(self, name: str) -> None:
        with self._lock:
            super().add(name)
            self._flags[SharedFlag.IS_IN_STEP] = True

    def discard(self, name: object) -> None:
        with self._lock:
            super().discard(name)
            self._flags[SharedFlag.IS_IN_STEP] = bool(self)


class IpcContextBackend(StepBackend):
    """The backend for one job in a task process. It sends updates through the worker.

    The asynchronous methods are for a task that runs its own event loop, which they block until the worker replies.
    Only child workflows and the forks that the task makes use this process's own connection.
    With `item`, the backend is for that call of a `HookRequest`.
    """

    def __init__(
        self,
        run_id: int,
        channel: WorkerChannel,
        workflow_backend: WorkflowBackend,
        keys: QueueKeys,
        backoff: Backoff,
        lifespan_resources: LifespanResources,
        app: AppParts,
        item: int | None = None,
    ) -> None:
        super().__init__(workflow_backend, keys, backoff)
        self.lifespan_resources = lifespan_resources
        self._app = app
        self._run_id = run_id
        self._channel = channel
        self._flags = channel.flags
        self._item = item
        self._has_emitted = False
        self._open_owners: set[str] = set()  # The steps and items whose chunks from this attempt are not final.

    @property
    def stopping(self) -> bool:
        """Whether the worker has been asked to shut down or to drain."""
        return bool(self._flags[SharedFlag.IS_ASKED_TO_STOP])

    @property
    def is_draining(self) -> bool:
        """Whether the worker has stopped taking jobs for good, for whatever reason."""
        return bool(self._flags[SharedFlag.IS_STOPPING])

    def update(self, job: ActiveJob, data: bytes) -> None:
        """Leave a progress report in the shared memory if possible, and otherwise send it and wait for the reply."""
        if len(data) > MAX_PROGRESS_BYTES:  # It may not fit in a request.
            data = fit_progress(job, data)
        # The memory holds a single report, but each item of a batch has its own.
        if job.batch is not None or not self._channel.share_report(self._run_id, data):
            self._exchange(job, UpdateRequest(self._run_id, "progress", data))

    async def aupdate(self, job: ActiveJob, data: bytes) -> None:
        """Asynchronous version of `update`."""
        self.update(job, data)

    def emit(self, job: ActiveJob, type_name: str, value: object) -> None:
        """Pass a chunk to the worker, which replies as soon as it has buffered it."""
        self._change_output(job, self._chunk(job, type_name, value))

    async def aemit(self, job: ActiveJob, type_name: str, value: object) -> None:
        """Asynchronous version of `emit`."""
        self.emit(job, type_name, value)

    def _change_output(self, job: ActiveJob, change: OutputChange) -> None:
        """Forward a change to the job's output, unless no attempt has emitted anything that it could affect."""
        if change.action == "emit":
            self._has_emitted = True
            self._open_owners.add(change.owner)
        earlier = [parts for member in job.members if (parts := member.earlier.output_parts) is not None]
        if not (self._has_emitted or earlier):
            return
        # A loop restarts and keeps each of its items, which must not cost two requests for an item that emits nothing.
        if change.owner and change.action != "checkpoint":
            if change.owner not in self._open_owners and not any(may_be_open(change.owner, each) for each in earlier):
                return
            if change.action == "keep":
                self._open_owners.discard(change.owner)
        self._exchange(job, UpdateRequest(self._run_id, "output", change=change))

    def request_journal(self, job: ActiveJob, record: NewRecord | None) -> JournalReply:
        """Store a record, or load the journal if given None."""
        reply = self._exchange(job, UpdateRequest(self._run_id, "journal", record=record)).journal
        for member in job.members:
            self._record_journal(member, record, reply)
        return reply

    async def arequest_journal(self, job: ActiveJob, record: NewRecord | None) -> JournalReply:
        """Store a record, or load the journal if given None."""
        return self.request_journal(job, record)

    def _on_new_replay(self, replay: Replay) -> None:
        replay.branches.running = _RunningSteps(self._flags)

    def _exchange(self, job: ActiveJob, request: UpdateRequest) -> UpdateReply:
        if self._item is not None:
            request = replace(request, item=self._item)
        elif job.batch is not None:
            request = replace(request, item=list(job.batch.jobs).index(job))
        reply = self._channel.send_update(request)
        if reply.is_fork:
            return self._write_from_fork(job, request)
        if reply.error is not None:
            raise EchoMQError(reply.error) if isinstance(reply.error, str) else rebuild_exception(reply.error)
        if reply.stop_event is not None and reply.stop_message is not None:
            job.record_stop(reply.stop_event, reply.stop_message)
        return reply

    def _write_from_fork(self, job: ActiveJob, request: UpdateRequest) -> UpdateReply:
        """Do what the fork of a task in a thread does: write to the server, except for output, which is lost."""
        backend = self._app.backend
        runner, max_bytes = backend.sync.runner, backend.settings.max_payload_bytes
        journal: JournalReply = "lost"
        if request.kind == "progress":
            queue = QueueResources(self.keys, backend.aio.runner, runner, max_payload_bytes=max_bytes)
            ProgressSender(queue, WorkerStats()).update(job, request.data)
        for member in job.members if request.kind == "journal" else ():
            journal = request_journal(runner, self.keys, member, request.record, max_bytes=max_bytes)
        return UpdateReply(journal=journal)
