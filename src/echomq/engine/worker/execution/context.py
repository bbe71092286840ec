"""The `Context` backends, which deliver a job's progress, output and steps to the server."""

import asyncio
import logging
import mmap
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.log_throttle import LogThrottle
from echomq._utils.redaction import REDACTED
from echomq.engine.tasks.context import encode_progress
from echomq.engine.tasks.definition import DEFAULT_RESULT_TTL_MS
from echomq.engine.tasks.retry import Backoff, RetryPolicy
from echomq.engine.worker.attempt.state import Event
from echomq.engine.worker.job import ActiveJob, QueueResources
from echomq.engine.worker.log import log_job_event
from echomq.engine.worker.stats import WorkerStats
from echomq.errors import ConnectionFailedError, EchoMQError, OutcomeUnknownError, ServerError
from echomq.output.chunks import encode_chunk_value
from echomq.output.writer import OutputChange, OutputWriter
from echomq.processes.ipc import SharedFlag, UpdateReply, UpdateRequest
from echomq.protocol import Gone, Stale
from echomq.protocol.attempt.calls import update_progress
from echomq.protocol.output.records import LOG
from echomq.protocol.sizes import check_size
from echomq.protocol.steps.records import Journal, NewRecord
from echomq.protocol.validation import MAX_PROGRESS_BYTES
from echomq.serialization.tags import TypeRegistry
from echomq.steps import aio as async_steps
from echomq.steps import sync as sync_steps
from echomq.steps.replay import JournalReply, Replay, may_finish_steps
from echomq.workflows.handle import WorkflowBackend

_SLOW_FAILURE_S: Final = 1.0
_NO_TYPES: Final = TypeRegistry()


class _StepBackend(ABC):
    """Creates the step runners. Subclasses decide how their requests reach the server."""

    _always_loads_journal = False

    def __init__(self, workflow_backend: WorkflowBackend, shard: int, backoff: Backoff) -> None:
        self._backoff = backoff
        self._workflow_backend = workflow_backend
        self._shard = shard
        self._lock = threading.Lock()

    @property
    @abstractmethod
    def stopping(self) -> bool:
        """Whether the worker is shutting down."""

    def steps(self, job: ActiveJob) -> sync_steps.SyncStepRunner:
        """Return the synchronous runner of a job's steps."""
        children = partial(self._workflow_backend.children, job.queue, self._shard, job.job_id)
        request = partial(self._request_journal, job)
        return sync_steps.SyncStepRunner(self._replay(job), request, children, lambda: self.stopping)

    def asteps(self, job: ActiveJob) -> async_steps.AsyncStepRunner:
        """Return the asynchronous runner of a job's steps."""
        children = partial(self._workflow_backend.achildren, job.queue, self._shard, job.job_id)
        request = partial(self._arequest_journal, job)
        return async_steps.AsyncStepRunner(self._replay(job), request, children, lambda: self.stopping)

    def conclude(self, job: ActiveJob, error: BaseException) -> BaseException:
        """Return the exception that decides the outcome of an attempt whose handler has raised `error`."""
        return error if job.replay is None and job.ending is None else self.steps(job).conclude(error)

    async def aconclude(self, job: ActiveJob, error: BaseException) -> BaseException:
        """Asynchronous version of `conclude`."""
        return error if job.replay is None and job.ending is None else await self.asteps(job).conclude(error)

    def _replay(self, job: ActiveJob) -> Replay:
        with self._lock:
            if job.replay is None:
                types, policy = _NO_TYPES, RetryPolicy()
                if job.request is not None:
                    types, policy = job.request.definition.schema.types, job.request.definition.policy
                policy = replace(policy, max_attempts=job.max_attempts, backoff=policy.backoff or self._backoff)
                backend, change_output = self._workflow_backend, partial(self._change_output, job)
                job.replay = Replay(
                    job, backend.with_handles(types), policy, backend.middleware.transactions, change_output
                )
                if job.token == 1 and not self._always_loads_journal:
                    job.replay.journal = Journal()  # A first attempt has no stored steps.
            return job.replay

    def _chunk(self, job: ActiveJob, type_name: str, value: object) -> OutputChange:
        if type_name == LOG:
            value = job.secrets.hide(value)
        data = encode_chunk_value(value, _NO_TYPES if job.request is None else job.request.definition.schema.types)
        replay = job.replay
        return OutputChange("emit", "", data, type_name) if replay is None else replay.output.chunk(type_name, data)

    @abstractmethod
    def _change_output(self, job: ActiveJob, change: OutputChange) -> None: ...

    @abstractmethod
    def _request_journal(self, job: ActiveJob, record: NewRecord | None) -> JournalReply: ...

    @abstractmethod
    async def _arequest_journal(self, job: ActiveJob, record: NewRecord | None) -> JournalReply: ...


class LocalContextBackend(_StepBackend):
    """The backend for jobs in the worker process. It sends updates directly to the server."""

    def __init__(
        self, queue: QueueResources, lifespan_resources: Mapping[type, object], stats: WorkerStats, backoff: Backoff
    ) -> None:
        super().__init__(queue.workflow_backend, queue.keys.shard, backoff)
        self.lifespan_resources = lifespan_resources
        self._queue = queue
        self._stats = stats
        self._log_throttle = LogThrottle(initial=10, maximum=60)
        self._retry_at = 0.0
        self._loop = asyncio.get_running_loop()

    @property
    def stopping(self) -> bool:
        """Whether the worker is shutting down."""
        return self._queue.is_stopping

    def update(self, job: ActiveJob, data: bytes) -> None:
        """Send progress for a job, or for each job of a batch. A rejected fencing token marks a job as lost."""
        data = _hide_secrets(job, data)
        for member in job.members:
            if not self._is_backing_off():
                check_size("progress", data, self._queue.max_payload_bytes)
                with self._drop_on_outage(member):
                    _check_lease(member, self._queue.run_sync(update_progress, member.job_id, data, token=member.token))

    async def aupdate(self, job: ActiveJob, data: bytes) -> None:
        """Asynchronous version of `update`."""
        data = _hide_secrets(job, data)
        await asyncio.gather(*(self._aupdate_one(member, data) for member in job.members))

    async def _aupdate_one(self, job: ActiveJob, data: bytes) -> None:
        if not self._is_backing_off():
            check_size("progress", data, self._queue.max_payload_bytes)
            with self._drop_on_outage(job):
                _check_lease(job, await self._queue.run(update_progress, job.job_id, data, token=job.token))

    def emit(self, job: ActiveJob, type_name: str, value: object) -> None:
        """Buffer a chunk for a job, or for each job of a batch, and wait while a buffer is full."""
        self._change_output(job, self._chunk(job, type_name, value))
        for member in job.members:
            if member.output is not None:
                member.output.make_room()

    async def aemit(self, job: ActiveJob, type_name: str, value: object) -> None:
        """Asynchronous version of `emit`."""
        await self._aapply(job, self._chunk(job, type_name, value))

    def resume_output(self, job: ActiveJob) -> None:
        """Supersede what earlier attempts have emitted outside of steps, even if this one emits nothing."""
        for member in job.members:
            if (parts := member.earlier.output_parts) is not None:
                self._writer(member).resume(parts, member.checkpoint_data)

    async def _aapply(self, job: ActiveJob, change: OutputChange) -> None:
        self._change_output(job, change)
        for member in job.members:
            if member.output is not None and member.output.is_full:
                await member.output.amake_room()

    def _change_output(self, job: ActiveJob, change: OutputChange) -> None:
        for member in job.members:
            if member.output is not None or change.action == "emit":
                # The hook of an attempt that this process has not run does not know its parts.
                writer = member.output or self._writer(member)
                writer.apply(change, is_final=member.started_at is None)

    def _writer(self, job: ActiveJob) -> OutputWriter:
        with self._lock:
            if job.output is None:
                keep_ms = (job.request and job.request.definition.result_ttl_ms) or DEFAULT_RESULT_TTL_MS
                # A copy, because a reference cycle would leave every job that logs to the garbage collector.
                attempt = ActiveJob(job.job_id, job.token, None, job.lane, job.queue, job.lease)
                attempt.task_name, attempt.earlier = job.task_name, job.earlier
                job.output = OutputWriter(attempt, self._queue.output, self._loop, keep_ms=keep_ms, backend=self)
            return job.output

    async def forward_update(self, job: ActiveJob, request: UpdateRequest) -> UpdateReply:
        """Send an update on behalf of a task process."""
        journal: JournalReply = "lost"
        try:
            if request.kind == "journal":
                journal = await self._arequest_journal(job, request.record)
            elif request.change is not None:
                await self._aapply(job, request.change)
            else:
                await self.aupdate(job, request.data)
        except EchoMQError as error:
            return UpdateReply(error=str(error))
        return UpdateReply(stop_message=job.stop_message, journal=journal)

    def _request_journal(self, job: ActiveJob, record: NewRecord | None) -> JournalReply:
        reply: JournalReply = "lost"
        for member in job.members:  # The checkpoint of a batch is that of each of its jobs.
            if member.output is not None and record is not None:  # The code that has emitted it will not run again.
                member.output.flush(partial(_is_stopped, member))
            reply = sync_steps.request_journal(
                self._queue.sync_runner, self._queue.keys, member, record, max_bytes=self._queue.max_payload_bytes
            )
            _check_lease(member, reply)
            member.record_journal(record, reply)
        return reply

    async def _arequest_journal(self, job: ActiveJob, record: NewRecord | None) -> JournalReply:
        reply: JournalReply = "lost"
        for member in job.members:
            if member.output is not None and record is not None:
                await member.output.aflush(partial(_is_stopped, member))
            reply = await async_steps.request_journal(
                self._queue.runner, self._queue.keys, member, record, max_bytes=self._queue.max_payload_bytes
            )
            _check_lease(member, reply)
            member.record_journal(record, reply)
        return reply

    def _is_backing_off(self) -> bool:
        """Count an update as dropped if the last one has only just failed."""
        if SYSTEM_CLOCK.monotonic() >= self._retry_at:
            return False
        with self._lock:
            self._stats.dropped_updates += 1
        return True

    @contextmanager
    def _drop_on_outage(self, job: ActiveJob) -> Iterator[None]:
        """Progress is not worth failing a job for."""
        started_at = SYSTEM_CLOCK.monotonic()
        try:
            yield
        except (ConnectionFailedError, ServerError, OutcomeUnknownError) as error:
            now = SYSTEM_CLOCK.monotonic()
            if now - started_at > _SLOW_FAILURE_S:  # Otherwise a task would wait out a timeout for every line.
                self._retry_at = now + (now - started_at)
            self.record_dropped(job, 1, error)

    def record_dropped(self, job: ActiveJob, count: int, error: EchoMQError) -> None:
        """Count and log progress reports or chunks that did not reach the server."""
        with self._lock:
            self._stats.errors += 1
            self._stats.dropped_updates += count
            should_log = self._log_throttle.should_log(now=int(SYSTEM_CLOCK.monotonic()))
        if should_log:
            message = "Dropping job progress and output (%d so far): %s"
            log_job_event(logging.WARNING, "update_dropped", job, message, self._stats.dropped_updates, error)


class IpcContextBackend(_StepBackend):
    """The backend for one job in a task process. It sends updates through the worker.

    The asynchronous methods are for a task that runs its own event loop, which they block until the worker replies.
    Only child workflows use this process's own connection.
    """

    _always_loads_journal = True  # That is how the worker learns that a cancellation has to wait for a step.

    def __init__(
        self,
        run_id: int,
        send: Callable[[UpdateRequest], UpdateReply],
        workflow_backend: WorkflowBackend,
        shard: int,
        backoff: Backoff,
        flags: mmap.mmap,
    ) -> None:
        super().__init__(workflow_backend, shard, backoff)
        self.lifespan_resources: Mapping[type, object] = {}  # They exist only in the worker process.
        self._run_id = run_id
        self._send = send
        self._flags = flags
        self._has_emitted = False

    @property
    def stopping(self) -> bool:
        """Whether the worker is shutting down."""
        return bool(self._flags[SharedFlag.IS_STOPPING])

    def update(self, job: ActiveJob, data: bytes) -> None:
        """Send an update and wait for the worker's reply."""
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
        self._has_emitted |= change.action == "emit"
        if self._has_emitted or job.earlier.output_parts is not None:
            self._exchange(job, UpdateRequest(self._run_id, "output", change=change))

    def _request_journal(self, job: ActiveJob, record: NewRecord | None) -> JournalReply:
        reply = self._exchange(job, UpdateRequest(self._run_id, "journal", record=record)).journal
        job.record_journal(record, reply)
        return reply

    async def _arequest_journal(self, job: ActiveJob, record: NewRecord | None) -> JournalReply:
        return self._request_journal(job, record)

    def _exchange(self, job: ActiveJob, request: UpdateRequest) -> UpdateReply:
        reply = self._send(request)
        if reply.error is not None:
            raise EchoMQError(reply.error)
        if reply.stop_message is not None and reply.stop_message != job.stop_message:
            job.record_stop(Event.CANCEL, reply.stop_message)
        return reply


def _hide_secrets(job: ActiveJob, data: bytes) -> bytes:
    """Hide declared secrets before progress is sent, because its event is shown without the job's arguments."""
    if not (secrets := job.secrets):
        return data
    report = msgspec.json.decode(data)
    hidden = msgspec.json.encode(report | {name: secrets.hide(report[name]) for name in report.keys() - {"fraction"}})
    return (
        hidden
        if len(hidden) <= max(len(data), MAX_PROGRESS_BYTES)
        else encode_progress(report.get("fraction"), REDACTED)
    )


def _is_stopped(job: ActiveJob) -> bool:
    return not may_finish_steps(job)


def _check_lease(job: ActiveJob, verdict: object) -> None:
    if isinstance(verdict, Gone | Stale) or verdict == "lost":
        job.lease.reject_update()
