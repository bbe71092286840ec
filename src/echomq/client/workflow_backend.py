"""Connect workflows and their handles, which do no I/O themselves, to the current session."""

from typing import Any

from echomq._utils.aio import BlockingCallGuard
from echomq._utils.validation import Duration, to_timeout_ms
from echomq.client._async.tasks.graphs import AsyncGraphClient
from echomq.client._sync.tasks.graphs import SyncGraphClient
from echomq.tasks.middleware import MiddlewareStack
from echomq.tasks.workflows.builder import Workflow
from echomq.tasks.workflows.children import ChildWorkflows
from echomq.tasks.workflows.handle import WorkflowHandle, WorkflowRequest, WorkflowStatus

__all__ = ["ClientWorkflowBackend"]


class ClientWorkflowBackend:
    """Implements `WorkflowBackend`.

    Attributes:
        aio: The asyncio client behind it.
        sync: The synchronous client behind it.
    """

    def __init__(self, sync: SyncGraphClient, aio: AsyncGraphClient, middleware: MiddlewareStack) -> None:
        self._middleware = middleware
        self._guard = BlockingCallGuard()
        self.sync = sync
        self.aio = aio

    def submit(self, request: WorkflowRequest) -> WorkflowHandle[Any]:
        """Submit a workflow."""
        self._guard.check("enqueue", "aenqueue")
        return WorkflowHandle(self.sync.submit(request), request.queue, self)

    async def asubmit(self, request: WorkflowRequest) -> WorkflowHandle[Any]:
        """Asynchronous version of `submit`."""
        in_thread = self._middleware.in_thread
        submit = in_thread(self.sync.submit) if in_thread else self.aio.submit
        return WorkflowHandle(await submit(request), request.queue, self)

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
        in_thread = self._middleware.in_thread
        wait_for = in_thread(self.sync.wait_for) if in_thread else self.aio.wait_for
        return await wait_for(children, workflow, queue, shard)
