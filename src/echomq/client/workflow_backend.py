"""Connect workflows and their handles, which do no I/O themselves, to the current session."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import cache
from typing import Any, Protocol

from msgspec.structs import replace

from echomq._utils.aio import BlockingCallGuard
from echomq._utils.validation import Duration, to_timeout_ms
from echomq.client._async.queue.jobs import AsyncJobs
from echomq.client._async.queue.workflows import AsyncWorkflows
from echomq.client._async.tasks.graphs import AsyncGraphClient
from echomq.client._sync.queue.jobs import Jobs
from echomq.client._sync.queue.workflows import Workflows
from echomq.client._sync.tasks.graphs import SyncGraphClient
from echomq.protocol.ids import JobId
from echomq.tasks import JobHandle, TaskDefinition, TaskRegistry
from echomq.tasks.definition import define_reference
from echomq.tasks.middleware import Deferral, MiddlewareStack
from echomq.tasks.workflows.builder import Workflow
from echomq.tasks.workflows.children import ChildWorkflows
from echomq.tasks.workflows.handle import WorkflowHandle, WorkflowRequest, WorkflowStatus

__all__ = ["ClientWorkflowBackend"]


class _JobBackend(Protocol):
    """The parts of `ClientBackend` that workflows use."""

    middleware: MiddlewareStack

    @property
    def ajobs(self) -> Callable[[str], AsyncJobs]: ...
    @property
    def jobs(self) -> Callable[[str], Jobs]: ...
    @property
    def aworkflows(self) -> Callable[[str], AsyncWorkflows]: ...
    @property
    def workflows(self) -> Callable[[str], Workflows]: ...
    def handle(self, definition: TaskDefinition, job_id: JobId) -> JobHandle[Any]: ...
    async def await_finished(self, handle: JobHandle[Any], timeout_ms: int | None) -> object: ...
    def wait_finished(self, handle: JobHandle[Any], timeout_ms: int | None) -> object: ...


class ClientWorkflowBackend:
    """Implements `WorkflowBackend`.

    Attributes:
        aio: The asyncio client behind it.
        sync: The synchronous client behind it.
    """

    def __init__(
        self,
        backend: _JobBackend,
        registry: TaskRegistry,
        *,
        list_queues: Callable[[], Awaitable[list[str]]],
        list_queues_sync: Callable[[], list[str]],
        max_payload_bytes: int,
    ) -> None:
        self._guard = BlockingCallGuard()

        # A running workflow has the row of a job, so the result waiters can wait for it.
        definition = cache(lambda queue: define_reference("workflow", queue=queue, version=1, types=registry.types))

        def row(queue: str, workflow_id: JobId) -> JobHandle[Any]:
            # `is_new` skips reading the row to check its task.
            return replace(backend.handle(definition(queue), workflow_id), is_new=True)

        self.sync: SyncGraphClient = SyncGraphClient(
            cache(backend.jobs),
            backend.workflows,
            backend.middleware,
            registry,
            list_queues=list_queues_sync,
            wait=lambda queue, workflow_id, timeout_ms: backend.wait_finished(row(queue, workflow_id), timeout_ms),
            sleep=time.sleep,
            send_deferred=lambda *arguments: self.sync.send(*arguments),  # noqa: PLW0108 - not assigned yet
            apply_deferral=Deferral.apply,
            max_payload_bytes=max_payload_bytes,
        )
        self.aio = AsyncGraphClient(
            cache(backend.ajobs),
            backend.aworkflows,
            backend.middleware,
            registry,
            list_queues=list_queues,
            wait=lambda queue, workflow_id, timeout_ms: backend.await_finished(row(queue, workflow_id), timeout_ms),
            sleep=asyncio.sleep,
            send_deferred=self.sync.send,
            apply_deferral=Deferral.aapply,
            max_payload_bytes=max_payload_bytes,
        )

    def submit(self, request: WorkflowRequest) -> WorkflowHandle[Any]:
        """Submit a workflow."""
        self._guard.check("enqueue", "aenqueue")
        return WorkflowHandle(self.sync.submit(request), request.queue, self)

    async def asubmit(self, request: WorkflowRequest) -> WorkflowHandle[Any]:
        """Asynchronous version of `submit`."""
        return WorkflowHandle(await self.aio.submit(request), request.queue, self)

    def result(self, handle: WorkflowHandle[Any], timeout: Duration | None) -> Any:
        """Wait for the workflow's result."""
        self._guard.check("result", "aresult")
        return self.sync.result(handle.queue, handle.workflow_id, to_timeout_ms(timeout))

    async def aresult(self, handle: WorkflowHandle[Any], timeout: Duration | None) -> Any:  # noqa: ASYNC109
        """Asynchronous version of `result`."""
        return await self.aio.result(handle.queue, handle.workflow_id, to_timeout_ms(timeout))

    def status(self, handle: WorkflowHandle[Any]) -> WorkflowStatus:
        """Return the workflow's status."""
        return WorkflowStatus.from_info(self.sync.get(handle.queue, handle.workflow_id))

    async def astatus(self, handle: WorkflowHandle[Any]) -> WorkflowStatus:
        """Asynchronous version of `status`."""
        return WorkflowStatus.from_info(await self.aio.get(handle.queue, handle.workflow_id))

    def cancel(self, handle: WorkflowHandle[Any], reason: str) -> bool:
        """Cancel the workflow."""
        return self.sync.cancel(handle.queue, handle.workflow_id, reason)

    async def acancel(self, handle: WorkflowHandle[Any], reason: str) -> bool:
        """Asynchronous version of `cancel`."""
        return await self.aio.cancel(handle.queue, handle.workflow_id, reason)

    def retry(self, handle: WorkflowHandle[Any]) -> bool:
        """Retry the workflow."""
        return self.sync.retry(handle.queue, handle.workflow_id)

    async def aretry(self, handle: WorkflowHandle[Any]) -> bool:
        """Asynchronous version of `retry`."""
        return await self.aio.retry(handle.queue, handle.workflow_id)

    def wait_for(self, children: ChildWorkflows, workflow: Workflow[Any], queue: str, shard: int) -> Any:
        """Return the result of a job's next child workflow, or raise `AwaitWorkflow`."""
        self._guard.check("wait_for", "await_for")
        return self.sync.wait_for(children, workflow, queue, shard)

    async def await_for(self, children: ChildWorkflows, workflow: Workflow[Any], queue: str, shard: int) -> Any:
        """Asynchronous version of `wait_for`."""
        return await self.aio.wait_for(children, workflow, queue, shard)
