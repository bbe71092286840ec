"""Build chains, groups and graphs of tasks. See docs/how-to/workflows.md."""

from echomq.errors import WorkflowFailedError
from echomq.protocol.workflows.records import NodeState, WorkflowState
from echomq.workflows.builder import Node, Workflow, chain, group
from echomq.workflows.handle import WorkflowHandle, WorkflowStatus
from echomq.workflows.inputs import NodeFailure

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
