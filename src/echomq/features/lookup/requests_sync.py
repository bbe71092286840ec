# Generated from requests_aio.py by tools/generate_sync.py. Do not edit.
"""Answer the requests of a `LookupHandle`, by finding its job or workflow and asking the handle of that."""

from collections.abc import Callable, Generator
from contextlib import suppress
from typing import Any, Protocol

from echomq._utils.errors import InvalidIdError
from echomq.engine.session.waits import SyncWaits
from echomq.engine.tasks.handle import CancelResult, HandleBackend, JobHandle
from echomq.engine.tasks.options.on_commit import OnCommit
from echomq.engine.tasks.states import JobState
from echomq.engine.tasks.status import JobEvent, JobStatus
from echomq.errors import ResultNotFoundError, WorkflowNotFoundError
from echomq.features.events.job_stream import StreamState
from echomq.features.lookup.finder_sync import FoundJob, SyncFinder, UnsentWork
from echomq.features.lookup.handle import UNKNOWN_TASK, LookupHandle, Target, UnregisteredHandle, status_of_workflow
from echomq.features.task_api.registry import MutableTaskRegistry
from echomq.features.transactions.deferred import RowOutcome
from echomq.features.transactions.sync import find_or_send
from echomq.features.workflows.backend import ClientWorkflowBackend
from echomq.features.workflows.empty import EMPTY_WORKFLOW_ID
from echomq.features.workflows.handle import WorkflowHandle
from echomq.features.workflows.queue_sync import Workflows
from echomq.protocol import CancelRequested, Gone
from echomq.protocol.ids import JobId


class TargetBackend(HandleBackend, UnsentWork, Protocol):
    """The parts of `ClientBackend` that serve the handles which a lookup finds."""

    workflow_backend: ClientWorkflowBackend


class SyncLookupRequests:
    """The requests of `JobHandle`, which documents them.

    Args:
        finder: Searches the queues.
        backend: Serves the handles that are found.
        registry: The application's tasks.
        get_workflows: Returns the workflows client of a queue.
    """

    def __init__(
        self,
        finder: SyncFinder,
        backend: TargetBackend,
        registry: MutableTaskRegistry,
        get_workflows: Callable[[str], Workflows],
    ) -> None:
        self._finder = finder
        self._backend = backend
        self._registry = registry
        self._get_workflows = get_workflows

    def find(self, handle: JobHandle[Any]) -> Target | None:
        """Return the handle of the job or workflow, or None if there is none. A handle remembers what it has found."""
        assert isinstance(handle, LookupHandle)
        if not handle.targets and (target := self._search(str(handle.job_id))):
            handle.targets.append(target)
        return handle.targets[-1] if handle.targets else None

    def _search(self, text: str) -> Target | None:
        try:
            job_id = JobId.parse(text)
        except InvalidIdError:
            return None
        if job_id == EMPTY_WORKFLOW_ID:
            return self._backend.workflow_backend.handle(job_id, None)
        if isinstance(found := self._finder.find(job_id), FoundJob):
            return self._open_job(found)
        return found and self._backend.workflow_backend.handle(job_id, found.queue)

    def _open_job(self, job: FoundJob) -> JobHandle[Any]:
        if job.task is None or self._registry.find(job.task) is None:
            SyncWaits.for_call(self._registry.load)  # A web process does not import the discovered modules.
        # With `is_new`, the requests trust the task and the queue instead of checking both again.
        if job.task is not None and (task := self._registry.find(job.task)):
            definition = task.definition.on_queue(job.queue)
            return JobHandle(job.job_id, definition, is_new=True, backend=self._backend, routed_to=job.shard)
        reference = self._registry.reference(job.task or UNKNOWN_TASK, queue=job.queue, version=1)
        return UnregisteredHandle(
            job.job_id, reference, is_new=True, backend=self._backend, routed_to=job.shard, registry=self._registry
        )

    def result(self, handle: JobHandle[Any], timeout_ms: int | None) -> Any:
        """Wait for the result."""
        if isinstance(target := self.find(handle), JobHandle):
            return self._backend.sync.result(target, timeout_ms)
        if target is not None:
            with suppress(WorkflowNotFoundError):
                return target.backend.sync.result(target, timeout_ms)
        raise ResultNotFoundError(str(handle.job_id), UNKNOWN_TASK)

    def status(self, handle: JobHandle[Any]) -> JobStatus:
        """Return the current status."""
        if isinstance(target := self.find(handle), JobHandle):
            return self._backend.sync.status(target)
        if target is None:
            return JobStatus(job_id=handle.job_id, state=JobState.ABSENT)
        return self._read_workflow(target)

    def _read_workflow(self, workflow: WorkflowHandle[Any]) -> JobStatus:
        job_id, queue = workflow.workflow_id, workflow.queue
        if queue is None:  # It has no nodes.
            return JobStatus(job_id=job_id, state=JobState.COMPLETED)
        if unsent := self._backend.deferred_workflows.find(job_id):
            if unsent.cancel_reason is not None:
                return JobStatus(job_id=job_id, state=JobState.CANCELLED, queue=queue)
            return JobStatus(job_id=job_id, state=JobState.PENDING, queue=queue, awaits_commit=True)
        info = find_or_send(job_id, lambda: self._get_workflows(queue).get(job_id), self._backend.get_outbox())
        if isinstance(info, RowOutcome):
            return JobStatus(job_id=job_id, state=JobState.PENDING, queue=queue, awaits_relay=True)
        return JobStatus(job_id=job_id, state=JobState.ABSENT) if info is None else status_of_workflow(info)

    def cancel(self, handle: JobHandle[Any], reason: str, on_commit: OnCommit) -> CancelResult:
        """Cancel the job, or the unfinished nodes of the workflow."""
        if isinstance(target := self.find(handle), JobHandle):
            return self._backend.sync.cancel(target, reason, on_commit)
        if target is not None and target.backend.sync.cancel(target, reason, on_commit):
            return CancelRequested(handle.job_id)
        return Gone(handle.job_id)

    def signal(self, handle: JobHandle[Any], name: str, value: object, key: str | None, on_commit: OnCommit) -> Any:
        """Send a signal to the job. A workflow takes none."""
        if isinstance(target := self.find(handle), JobHandle):
            return self._backend.sync.signal(target, name, value, key, on_commit)
        return Gone(handle.job_id)

    def poll_events(self, workflow: WorkflowHandle[Any], keepalive_ms: int | None) -> Generator[JobEvent]:
        """Yield the events of a workflow, which publishes no progress."""
        stream = StreamState(keepalive_ms)
        while True:
            status = None
            with stream.tolerate_outage():
                status = self._read_workflow(workflow)
            yield from stream.advance(status, [])
            if stream.has_ended:
                return
            SyncWaits.sleep(stream.wait_s)
