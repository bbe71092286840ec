"""Connect workflows and their handles, which do no I/O themselves, to the current session."""

from dataclasses import replace
from typing import Any

from echomq._utils.aio import BlockingCallGuard
from echomq._utils.validation import Duration, to_timeout_ms
from echomq.client._async.tasks.graphs import AsyncGraphClient
from echomq.client._sync.tasks.graphs import SyncGraphClient
from echomq.client.deferred import DeferredSends
from echomq.errors import WorkflowFailedError
from echomq.protocol.workflows.records import StepState, WorkflowState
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

    def __init__(
        self,
        sync: SyncGraphClient,
        aio: AsyncGraphClient,
        middleware: MiddlewareStack,
        deferred: DeferredSends[WorkflowStatus],
    ) -> None:
        self._deferred = deferred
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
        timeout_ms = self._deferred.wait(handle.workflow_id, to_timeout_ms(timeout))
        self._check_not_cancelled(handle)
        return self.sync.result(handle.queue, handle.workflow_id, timeout_ms)

    async def aresult(self, handle: WorkflowHandle[Any], timeout: Duration | None) -> Any:  # noqa: ASYNC109
        """Asynchronous version of `result`."""
        timeout_ms = await self._deferred.await_(handle.workflow_id, to_timeout_ms(timeout))
        self._check_not_cancelled(handle)
        return await self.aio.result(handle.queue, handle.workflow_id, timeout_ms)

    def status(self, handle: WorkflowHandle[Any]) -> WorkflowStatus:
        """Return the workflow's status."""
        return self._unsent_status(handle) or WorkflowStatus.from_info(self.sync.get(handle.queue, handle.workflow_id))

    async def astatus(self, handle: WorkflowHandle[Any]) -> WorkflowStatus:
        """Asynchronous version of `status`."""
        return self._unsent_status(handle) or WorkflowStatus.from_info(
            await self.aio.get(handle.queue, handle.workflow_id)
        )

    def cancel(self, handle: WorkflowHandle[Any], reason: str) -> bool:
        """Cancel the workflow."""
        is_unsent, previous = self._deferred.swap_cancel_reason(handle.workflow_id, reason)
        if is_unsent:
            return previous is None
        self._deferred.wait(handle.workflow_id)
        return self.sync.cancel(handle.queue, handle.workflow_id, reason)

    async def acancel(self, handle: WorkflowHandle[Any], reason: str) -> bool:
        """Asynchronous version of `cancel`."""
        is_unsent, previous = self._deferred.swap_cancel_reason(handle.workflow_id, reason)
        if is_unsent:
            return previous is None
        await self._deferred.await_(handle.workflow_id)
        return await self.aio.cancel(handle.queue, handle.workflow_id, reason)

    def retry(self, handle: WorkflowHandle[Any]) -> bool:
        """Retry the workflow."""
        is_unsent, previous = self._deferred.swap_cancel_reason(handle.workflow_id, None)
        if is_unsent:
            return previous is not None
        self._deferred.wait(handle.workflow_id)
        return self.sync.retry(handle.queue, handle.workflow_id)

    async def aretry(self, handle: WorkflowHandle[Any]) -> bool:
        """Asynchronous version of `retry`."""
        is_unsent, previous = self._deferred.swap_cancel_reason(handle.workflow_id, None)
        if is_unsent:
            return previous is not None
        await self._deferred.await_(handle.workflow_id)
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

    def _unsent_status(self, handle: WorkflowHandle[Any]) -> WorkflowStatus | None:
        entry = self._deferred.find(handle.workflow_id)
        if entry is None or entry.cancel_reason is None:
            return None if entry is None else entry.status
        counts = {**dict.fromkeys(StepState, 0), StepState.CANCELLED: entry.status.total}
        return replace(entry.status, state=WorkflowState.CANCELLED, counts=counts)

    def _check_not_cancelled(self, handle: WorkflowHandle[Any]) -> None:
        if (status := self._unsent_status(handle)) and status.state is WorkflowState.CANCELLED:
            raise WorkflowFailedError(str(handle.workflow_id))
