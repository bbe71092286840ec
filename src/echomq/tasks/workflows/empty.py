"""Workflows without steps, such as a group over an empty query. They have no application, and so no server."""

from typing import Any, Final, NoReturn

from echomq._utils.validation import Duration
from echomq.protocol.ids import JobId
from echomq.tasks.workflows.handle import WorkflowHandle, WorkflowRequest, WorkflowStatus
from echomq.tasks.workflows.inputs import assemble, decode_output

__all__ = ["EMPTY_WORKFLOW_ID", "EmptyWorkflowBackend"]

EMPTY_WORKFLOW_ID: Final = JobId.from_snowflake(0)
"""The id of every such workflow, by which `EchoMQ.workflow_handle` recognizes a stored one."""


class EmptyWorkflowBackend:
    """Implements `SubmitBackend` for one workflow, which has completed. `output` describes its empty lists."""

    def __init__(self, name: str = "empty", output: bytes = b"") -> None:
        self.handle: WorkflowHandle[Any] = WorkflowHandle(EMPTY_WORKFLOW_ID, None, self)
        self._output = output
        self._status = WorkflowStatus.unstarted(EMPTY_WORKFLOW_ID, name, "", 0)

    def submit(self, request: WorkflowRequest) -> WorkflowHandle[Any]:
        """Return the handle."""
        return self.handle

    def result(self, handle: WorkflowHandle[Any], timeout: Duration | None) -> Any:
        """Return the empty list, or the nested lists of nested groups."""
        return assemble(decode_output(self._output), _unreachable)

    def status(self, handle: WorkflowHandle[Any]) -> WorkflowStatus:
        """Return the status."""
        return self._status

    def cancel(self, handle: WorkflowHandle[Any], reason: str) -> bool:
        """Return False."""
        return False

    def retry(self, handle: WorkflowHandle[Any]) -> bool:
        """Return False."""
        return False

    async def asubmit(self, request: WorkflowRequest) -> WorkflowHandle[Any]:
        """Asynchronous version of `submit`."""
        return self.handle

    async def aresult(self, handle: WorkflowHandle[Any], timeout: Duration | None) -> Any:  # noqa: ASYNC109
        """Asynchronous version of `result`."""
        return self.result(handle, timeout)

    async def astatus(self, handle: WorkflowHandle[Any]) -> WorkflowStatus:
        """Asynchronous version of `status`."""
        return self._status

    async def acancel(self, handle: WorkflowHandle[Any], reason: str) -> bool:
        """Asynchronous version of `cancel`."""
        return False

    async def aretry(self, handle: WorkflowHandle[Any]) -> bool:
        """Asynchronous version of `retry`."""
        return False


def _unreachable(index: int) -> NoReturn:
    raise AssertionError(f"a workflow without steps needs the result of step {index}")
