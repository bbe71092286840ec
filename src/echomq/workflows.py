"""Build chains, groups and graphs of tasks. See docs/how-to/workflows.md."""

from echomq.errors import WorkflowFailedError
from echomq.protocol.workflows.records import StepState, WorkflowState
from echomq.tasks.workflows.builder import Step, Workflow, chain, group
from echomq.tasks.workflows.handle import WorkflowHandle, WorkflowStatus
from echomq.tasks.workflows.inputs import StepFailure

__all__ = [
    "Step",
    "StepFailure",
    "StepState",
    "Workflow",
    "WorkflowFailedError",
    "WorkflowHandle",
    "WorkflowState",
    "WorkflowStatus",
    "chain",
    "group",
]
