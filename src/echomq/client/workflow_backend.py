"""Connect workflows and their handles, which do no I/O themselves, to the current session."""

from typing import Any

from echomq._utils.aio import BlockingCallGuard
from echomq.client._async.tasks.graphs import AsyncGraphClient
from echomq.client._sync.tasks.graphs import SyncGraphClient
from echomq.tasks.middleware import MiddlewareStack
from echomq.tasks.workflows.handle import WorkflowHandle, WorkflowRequest

__all__ = ["ClientWorkflowBackend"]


class ClientWorkflowBackend:
    """Implements `WorkflowBackend` and `WorkflowHandleBackend`."""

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

    def wait_for(self, *arguments: Any, continues: bool) -> Any:
        """Return the result of a job's child workflow, or raise `Suspend`. Takes the graph client's arguments."""
        self._guard.check("wait_for", "await_for")
        return self.sync.wait_for(*arguments, continues=continues)

    async def await_for(self, *arguments: Any, continues: bool) -> Any:
        """Asynchronous version of `wait_for`."""
        in_thread = self._middleware.in_thread
        wait_for = in_thread(self.sync.wait_for) if in_thread else self.aio.wait_for
        return await wait_for(*arguments, continues=continues)
