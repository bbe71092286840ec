"""Build chains, groups and graphs of tasks. See docs/how-to/workflows.md."""

from typing import TYPE_CHECKING

from echomq._utils.lazy import lazy_exports
from echomq.errors import WorkflowFailedError

# Importing the modules here could deadlock with a thread that imports one of them first, and waits for this package.
if TYPE_CHECKING:
    from echomq.protocol.workflows.records import NodeState, WorkflowState
    from echomq.workflows.builder import Node, Workflow, chain, group
    from echomq.workflows.handle import WorkflowHandle, WorkflowStatus
    from echomq.workflows.inputs import NodeFailure
else:
    __getattr__, __dir__ = lazy_exports(
        __name__,
        {
            "echomq.protocol.workflows.records": ["NodeState", "WorkflowState"],
            "echomq.workflows.builder": ["Node", "Workflow", "chain", "group"],
            "echomq.workflows.handle": ["WorkflowHandle", "WorkflowStatus"],
            "echomq.workflows.inputs": ["NodeFailure"],
        },
    )

__all__ = [
    "Node",
    "NodeFailure",
    "NodeState",
    "Workflow",
    "WorkflowFailedError",
    "WorkflowHandle",
    "WorkflowState",
    "WorkflowStatus",
    "chain",
    "group",
]
