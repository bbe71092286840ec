"""Connects the durable steps of an attempt to its job, to its output and to the server.

`Context` gets a step runner (`aio.py`) from a `StepBackend` whenever a task makes a durable call, such as `ctx.step`.
The runners read and write the job's *journal*, the outcomes of its steps that the server stores as *records*. All
runners of an attempt share one `Replay`, which is their state in memory.

`ctx.emit` passes through here too, because a retry must replace only the output of the code that runs again. Each chunk
of output therefore has an *owner*: the running step, the current item of `ctx.iterate`, or else the task.
"""

import asyncio
import logging
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from msgspec.structs import replace

from echomq.engine.tasks.retry import Backoff, RetryPolicy
from echomq.engine.worker.ack.history import RecordedSteps
from echomq.engine.worker.attempt.outcome import (
    DeferAction,
    EndAttempt,
)
from echomq.engine.worker.attempt.state import Event
from echomq.engine.worker.job import ActiveBatch, ActiveJob
from echomq.engine.worker.queue_resources import QueueResources
from echomq.engine.worker.telemetry.log import hide_for_storage
from echomq.errors import EchoMQError
from echomq.features.output.chunks import cut_log_line, encode_chunk_value
from echomq.features.output.writer import OutputChange, OutputChannel, OutputWriter
from echomq.features.steps import aio as async_steps
from echomq.features.steps import sync as sync_steps
from echomq.features.steps.aio import MAX_WORKFLOW_WAIT_MS
from echomq.features.steps.replay import JournalReply, Replay, build_checkpoint, may_finish_steps
from echomq.features.workflows.handle import WorkflowBackend
from echomq.features.workflows.queue_aio import AsyncWorkflows
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.output.records import LOG
from echomq.protocol.steps.calls import load_journal, save_step
from echomq.protocol.steps.records import Journal, JournalFull, NewRecord, Record, RecordKind, Suspension
from echomq.protocol.workflows.records import WorkflowState
from echomq.serialization.durable import OVERSIZED_RESULT
from echomq.serialization.tags import TypeRegistry

_NO_TYPES: Final = TypeRegistry()
_SUCCESSES: Final = (RecordKind.RESULT, RecordKind.CURSOR, RecordKind.KEYS)
"""The records of a step, an undo or an item that has succeeded."""

_log: Final = logging.getLogger("echomq.worker")


class _StepState(RecordedSteps):
    """The steps of one attempt, attached to its job so that the worker calls the methods below.

    A handler can run in a task process, which reaches the server through its worker process. In that case, only the
    task process has the `replay`, and the worker process only sees the records.
    """

    replay: Replay | None = None
    sync_runner: sync_steps.SyncStepRunner | None = None
    async_runner: async_steps.AsyncStepRunner | None = None
    last_outcome: Record | None = None
    """The latest outcome that this attempt has stored."""

    def __init__(self) -> None:
        self.pending_writes: dict[str, Callable[[], Awaitable[None]]] = {}
        """By the name of the record, a function that stores each success whose write has not had a reply."""

    @property
    def delays_ack(self) -> bool:  # type: ignore[override]
        return bool(self.pending_writes)

    async def before_ack(self) -> bool:
        """Store the steps that had succeeded when the task was stopped, such as by a timeout during an outage."""
        for name, write in self.pending_writes.copy().items():
            try:
                await write()
            except EchoMQError as error:
                _log.debug("Failed to store the step %r before its job's acknowledgement: %s", name, error)
                # Only a transient error postpones the acknowledgement. A permanent error could hold the job forever,
                # because the worker keeps renewing the job's lease.
                if error.is_transient:
                    return False
            else:
                self.pending_writes.pop(name, None)
        return True

    def resists_cancellation(self) -> bool:
        """Return whether a cancellation has to wait for a running step."""
        return self.records is not None if self.replay is None else bool(self.replay.branches.running)

    def needs_cleanup(self) -> bool:
        return self.records is not None

    def is_resumable(self) -> bool:
        return self.replay is not None

    def check_return(self, job: ActiveJob) -> None:
        # The task has returned. If it has swallowed the exception that was to end the attempt, raise that again.
        if self.replay is not None and self.replay.interruption is not None and job.is_leased:
            raise self.replay.interruption
        # The task has seen a stop and left a loop. Only an exception leads to the write of the loop's position.
        if self.replay is not None and self.replay.unsaved and job.has_seen_stop:
            raise asyncio.CancelledError(job.stop_message)

    def take_errors(self) -> list[BaseException]:
        return [] if self.replay is None else self.replay.take_errors()


class StepBackend(ABC):
    """Creates the step runners. Subclasses decide how their requests reach the server."""

    def __init__(self, workflow_backend: WorkflowBackend, keys: QueueKeys, backoff: Backoff) -> None:
        self._backoff = backoff
        self._workflow_backend = workflow_backend
        self.keys = keys
        self._lock = threading.Lock()

    @property
    def stopping(self) -> bool:
        """Whether the job has a worker that has been asked to shut down or to drain."""
        return False

    @property
    def is_draining(self) -> bool:
        """Whether the job has a worker that has stopped taking jobs for good, for whatever reason."""
        return False

    def steps(self, job: ActiveJob) -> sync_steps.SyncStepRunner:
        """Return the synchronous runner of a job's steps."""
        if (state := self._state(job)).sync_runner is None:
            children = partial(self._workflow_backend.children, self.keys, job.job_id)
            request = partial(self.request_journal, job)
            state.sync_runner = sync_steps.SyncStepRunner(
                self._replay(job), request, children, lambda: self.is_draining, lambda: self.stopping
            )
        return state.sync_runner

    def asteps(self, job: ActiveJob) -> async_steps.AsyncStepRunner:
        """Return the asynchronous runner of a job's steps."""
        if (state := self._state(job)).async_runner is None:
            children = partial(self._workflow_backend.achildren, self.keys, job.job_id)
            request = partial(self.arequest_journal, job)
            state.async_runner = async_steps.AsyncStepRunner(
                self._replay(job), request, children, lambda: self.is_draining, lambda: self.stopping
            )
        return state.async_runner

    def checkpoint(self, job: ActiveJob, data: bytes) -> None:
        """Replace the checkpoint, and stop a cancelled job there. A lost lease only shows in `Context.cancelled`."""
        record, owner = self._begin_checkpoint(job, data)
        self.request_journal(job, record)
        self._end_checkpoint(job, record, owner)

    async def acheckpoint(self, job: ActiveJob, data: bytes) -> None:
        """Asynchronous version of `checkpoint`."""
        record, owner = self._begin_checkpoint(job, data)
        await self.arequest_journal(job, record)
        self._end_checkpoint(job, record, owner)

    def _begin_checkpoint(self, job: ActiveJob, data: bytes) -> tuple[NewRecord, str]:
        """Return the checkpoint's record, and the owner whose output becomes final once the record is stored.

        This avoids creating a `Replay` where possible, because that would slow down a short job.
        """
        if self._workflow_backend.middleware.transactions.list_open():
            self._replay(job).check_committed("checkpoint")
        record, replay = build_checkpoint(job, data), _find_replay(job)
        owner = "" if replay is None else replay.output.find_checkpoint_owner()
        self._change_output(job, OutputChange("checkpoint", owner, record.value))
        return record, owner

    def _end_checkpoint(self, job: ActiveJob, record: NewRecord, owner: str) -> None:
        job.checkpoint_data, job.has_saved_checkpoint = record.value, True
        self._change_output(job, OutputChange("keep", owner))
        # A handler that has seen the stop is saving its work. A running step finishes, and so do the other jobs of a
        # batch. A handler that is not cooperative gets its exception from the worker.
        may_stop = job.is_cooperative and job.is_leased and job.batch is None and not job.resists_cancellation
        if may_stop and job.stop_event is Event.CANCEL and not job.has_seen_stop:
            raise asyncio.CancelledError(job.observe_abort())

    def conclude(self, job: ActiveJob, error: BaseException) -> BaseException:
        """Return the exception that decides the outcome of an attempt whose handler has raised `error`."""
        return self.steps(job).conclude(error) if _uses_steps(job) else error

    async def aconclude(self, job: ActiveJob, error: BaseException) -> BaseException:
        """Asynchronous version of `conclude`."""
        return await self.asteps(job).conclude(error) if _uses_steps(job) else error

    def _state(self, job: ActiveJob) -> _StepState:
        if (state := job.find(_StepState)) is not None:
            return state
        with self._lock:
            if (state := job.find(_StepState)) is None:
                job.attachments.append(state := _StepState())
            return state

    def _record_journal(self, job: ActiveJob, written: NewRecord | None, reply: JournalReply) -> None:
        """Keep the records of a reply on the job, and update the job's counters as the server has.

        After a write that is progress, the job's earlier attempts and crashes no longer count toward its limits.
        """
        if not isinstance(reply, Journal):
            return
        if written is not None and written.is_progress and (job.retries or job.earlier.crashes):
            job.earlier = job.earlier._replace(uncounted=job.token - 1, crashes=0)
        if written is not None and written.kind is RecordKind.CHECKPOINT:
            # The history shows whether a job had a checkpoint, so the worker process needs this for a task process too.
            job.checkpoint_data = written.value
        else:
            if written is not None and written.is_progress and job.earlier.rate_limits:
                job.earlier = job.earlier._replace(rate_limits=0)
            if (state := self._state(job)).records is None:
                state.records = {}
            for record in (*reply.steps, *reply.signals):
                state.records[record.kind is RecordKind.SIGNAL, record.name] = record
                if written is not None and record.kind.is_outcome:
                    state.last_outcome = record

    def _replay(self, job: ActiveJob) -> Replay:
        state = self._state(job)
        with self._lock:
            if state.replay is None:
                types, policy = _NO_TYPES, RetryPolicy()
                if job.request is not None:
                    types, policy = job.request.definition.schema.types, job.request.definition.policy
                policy = replace(policy, max_attempts=job.max_attempts, backoff=policy.backoff or self._backoff)
                backend, change_output = self._workflow_backend, partial(self._change_output, job)
                state.replay = Replay(
                    job, backend.with_handles(types), policy, backend.middleware.transactions, change_output
                )
                if job.token == 1 and not self._always_loads_journal():
                    state.replay.journal = Journal()  # A first attempt has no stored steps.
                self._on_new_replay(state.replay)
            return state.replay

    def _always_loads_journal(self) -> bool:
        """Return whether even a first attempt asks for the journal."""
        return False

    def _on_new_replay(self, replay: Replay) -> None:  # noqa: B027 - optional
        """Adjust the state of an attempt's steps before the first one runs."""

    def _chunk(self, job: ActiveJob, type_name: str, value: object) -> OutputChange:
        if type_name == LOG:
            # Hide first, because a secret that has been cut in two would not be found.
            value = cut_log_line(hide_for_storage(job, str(value)))
        data = encode_chunk_value(value, _NO_TYPES if job.request is None else job.request.definition.schema.types)
        replay = _find_replay(job)
        return OutputChange("emit", "", data, type_name) if replay is None else replay.output.chunk(type_name, data)

    @abstractmethod
    def _change_output(self, job: ActiveJob, change: OutputChange) -> None: ...

    @abstractmethod
    def request_journal(self, job: ActiveJob, record: NewRecord | None) -> JournalReply:
        """Store a record, or load the journal if given None."""

    @abstractmethod
    async def arequest_journal(self, job: ActiveJob, record: NewRecord | None) -> JournalReply:
        """Store a record, or load the journal if given None."""


class LocalStepBackend(StepBackend):
    """The backend for handlers that run in the worker process, which sends their requests straight to the server."""

    def __init__(
        self, queue: QueueResources, output: OutputChannel, workflow_backend: WorkflowBackend, backoff: Backoff
    ) -> None:
        super().__init__(workflow_backend, queue.keys, backoff)
        self._queue = queue
        self._output = output

    @property
    def stopping(self) -> bool:
        """Whether the worker has been asked to shut down or to drain."""
        return self._queue.is_asked_to_stop

    @property
    def is_draining(self) -> bool:
        """Whether the worker has stopped taking jobs for good, for whatever reason."""
        return self._queue.is_stopping

    def emit(self, job: ActiveJob, type_name: str, value: object) -> None:
        """Buffer a chunk for a job, or for each job of a batch, and wait while a buffer is full."""
        for writer in self._output.apply(job, self._chunk(job, type_name, value)):
            writer.make_room()

    async def aemit(self, job: ActiveJob, type_name: str, value: object) -> None:
        """Asynchronous version of `emit`."""
        await self.achange_output(job, self._chunk(job, type_name, value))

    async def achange_output(self, job: ActiveJob, change: OutputChange) -> None:
        """Buffer a change, and wait while a buffer is full."""
        for writer in self._output.apply(job, change):
            if writer.is_full:
                await writer.amake_room()

    def _change_output(self, job: ActiveJob, change: OutputChange) -> None:
        if job.attachments or isinstance(job, ActiveBatch):  # A job without attachments has no `OutputWriter`.
            self._output.apply(job, change)

    def request_journal(self, job: ActiveJob, record: NewRecord | None) -> JournalReply:
        """Store a record, or load the journal if given None."""
        queue = self._queue
        reply: JournalReply = "lost"
        # A batch stores its checkpoint in each of its jobs. Any other job is its own only member.
        for member in job.members:
            state = self._begin_request(member, record)
            if record is not None and (output := member.find(OutputWriter)):
                # Store the output first, because a stored step never runs again to emit it.
                output.flush(partial(_is_stopped, member))
            request = _after_last_outcome(state, record)
            reply = sync_steps.request_journal(
                queue.sync_runner, queue.keys, member, request, max_bytes=queue.max_payload_bytes
            )
            self._end_request(member, state, record, reply)
        return reply

    async def arequest_journal(self, job: ActiveJob, record: NewRecord | None) -> JournalReply:
        """Store a record, or load the journal if given None."""
        queue = self._queue
        reply: JournalReply = "lost"
        for member in job.members:
            state = self._begin_request(member, record)
            if record is not None and (output := member.find(OutputWriter)):
                await output.aflush(partial(_is_stopped, member))
            request = _after_last_outcome(state, record)
            reply = await async_steps.request_journal(
                queue.runner, queue.keys, member, request, max_bytes=queue.max_payload_bytes
            )
            self._end_request(member, state, record, reply)
        return reply

    def _begin_request(self, job: ActiveJob, record: NewRecord | None) -> _StepState | None:
        """Remember the write of a successful step until `_end_request`, and return the job's steps if it has any.

        If the attempt ends without a reply, `_StepState.before_ack` repeats the write. The write is noted before it is
        sent, because a concurrent thread or asyncio task may still be waiting for it when the job is acknowledged.
        """
        if record is None or not _is_success(record):
            return job.find(_StepState)
        state = self._state(job)
        state.pending_writes[record.name] = partial(self._store_before_ack, job, record)
        return state

    def _end_request(
        self, job: ActiveJob, state: _StepState | None, record: NewRecord | None, reply: JournalReply
    ) -> None:
        if state is not None and record is not None and _is_success(record):
            state.pending_writes.pop(record.name, None)
        if reply == "lost":
            job.lease.reject_update()
        self._record_journal(job, record, reply)

    async def _store_before_ack(self, job: ActiveJob, record: NewRecord) -> None:
        """Try once to store a record after its output. The acknowledgement that follows confirms the write."""
        queue = self._queue
        if output := job.find(OutputWriter):
            await output.aflush(partial(_is_stopped, job))
        request = replace(record, after=self._state(job).last_outcome)
        call = save_step(queue.keys, job.job_id, job.token, request, queue.max_payload_bytes)
        # An exempt call does not wait for the disk or the replicas.
        verdict = await queue.runner.run(call.exempt())
        if isinstance(verdict, Journal):
            self._record_journal(job, record, verdict)
        elif isinstance(verdict, JournalFull) and record.kind is RecordKind.RESULT and record.value != OVERSIZED_RESULT:
            await self._store_before_ack(job, replace(record, value=OVERSIZED_RESULT))


async def end_steps(queue: QueueResources, workflows: AsyncWorkflows, job: ActiveJob) -> bool:
    """Cancel the workflows of a job that is ending, and return whether it has undos to run.

    The worker calls this before the attempt of a job that has failed for good or was cancelled. The workflows are those
    that the job has started with `ctx.wait_for`. An undo is a function that reverses a finished step.

    Raises:
        EndAttempt: The job has to wait until a workflow has stopped.
    """
    journal = await queue.runner.run(load_journal(queue.keys, job.job_id).from_primary())
    for step in journal.steps:
        if step.kind is not RecordKind.WORKFLOW:
            continue
        workflow_id = JobId.from_server(step.value)
        if (info := await workflows.get(workflow_id)) is not None and info.state is WorkflowState.RUNNING:
            mark = NewRecord(step.name, step.kind, step.value, revival=journal.revivals + 1, is_progress=False)
            # Mark the step, so that an explicit retry of this job continues the cancelled workflow.
            await queue.run(save_step, job.job_id, job.token, mark, queue.max_payload_bytes)
            await workflows.cancel(workflow_id)
            due_ms = journal.now_ms + MAX_WORKFLOW_WAIT_MS
            wait = Suspension(step.name, due_ms, workflows=(str(workflow_id),), is_cleanup=True)
            raise EndAttempt(DeferAction(MAX_WORKFLOW_WAIT_MS, wait=wait))
    return bool(journal.outstanding or journal.unsettled)


def _is_success(record: NewRecord) -> bool:
    return record.is_progress and record.kind in _SUCCESSES


def _after_last_outcome(state: _StepState | None, record: NewRecord | None) -> NewRecord | None:
    """Make the server reject this write if a failover has lost the last outcome that the attempt stored.

    Checking the last outcome is enough, because the earlier outcomes were replicated before it.
    """
    if record is None or state is None:
        return record
    return replace(record, after=state.last_outcome)


def _find_replay(job: ActiveJob) -> Replay | None:
    return None if (state := job.find(_StepState)) is None else state.replay


def _uses_steps(job: ActiveJob) -> bool:
    return job.earlier.ending is not None or _find_replay(job) is not None


def _is_stopped(job: ActiveJob) -> bool:
    return not may_finish_steps(job)
