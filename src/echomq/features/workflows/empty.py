"""Workflows without nodes, such as a group over an empty query.

A workflow finds its application through its tasks, so an empty one cannot reach a server. Its handle answers locally.
"""

from typing import Any, Final, NoReturn

from echomq._utils.errors import invalid_workflow_error
from echomq.features.workflows.handle import NO_LAST_NODE, WorkflowHandle, WorkflowStatus, unstarted_status
from echomq.features.workflows.inputs import assemble, decode_output
from echomq.protocol.ids import JobId

EMPTY_WORKFLOW_ID: Final = JobId.from_snowflake(0)
"""The id of every such workflow, so that `EchoMQ.workflow_handle` accepts it if an application has saved it."""


def empty_handle(name: str = "empty", output: bytes = b"") -> WorkflowHandle[Any]:
    """Return the handle of a workflow without nodes, which counts as completed.

    `output` is the encoded shape of the workflow's result, such as `[]` for an empty group, or nested empty lists.
    """
    return WorkflowHandle(EMPTY_WORKFLOW_ID, None, _EmptyBackend(name, output))


class _EmptyBackend:
    """Answers from memory, so it is its own synchronous client."""

    def __init__(self, name: str, output: bytes) -> None:
        self.sync, self.aio = self, _AsyncEmptyClient(self)
        self._output = output
        self._status = unstarted_status(EMPTY_WORKFLOW_ID, name, "", 0)  # With 0 nodes, the state is `completed`.

    def result(self, *_: object) -> Any:
        """Return the empty list, or the nested lists of nested groups."""
        return assemble(decode_output(self._output), _unreachable)

    def status(self, *_: object) -> WorkflowStatus:
        return self._status

    def cancel(self, *_: object) -> bool:
        return False

    retry = cancel

    def output(self, *_: object) -> NoReturn:
        raise invalid_workflow_error(NO_LAST_NODE)

    aoutput = output


class _AsyncEmptyClient:
    def __init__(self, sync: _EmptyBackend) -> None:
        self._sync = sync

    async def result(self, *_: object) -> Any:
        return self._sync.result()

    async def status(self, *_: object) -> WorkflowStatus:
        return self._sync.status()

    async def cancel(self, *_: object) -> bool:
        return False

    retry = cancel


def _unreachable(index: int) -> NoReturn:
    raise AssertionError(f"a workflow without nodes needs the result of node {index}")
