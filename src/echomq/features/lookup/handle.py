"""The handle that `EchoMQ.handle` returns, and the status that it reports for a workflow. No I/O."""

from typing import Any, Final

import msgspec

from echomq.engine.tasks.handle import JobHandle, unguarded
from echomq.engine.tasks.states import JobState
from echomq.engine.tasks.status import JobStatus
from echomq.errors import DecodeError, UsageError
from echomq.features.task_api.registry import MutableTaskRegistry
from echomq.features.workflows.handle import WorkflowHandle, workflow_status
from echomq.protocol.workflows.records import WorkflowInfo, WorkflowState
from echomq.serialization.results import may_need_annotation, task_mark

UNKNOWN_TASK: Final = "unknown"
"""Stands for the name of a task that has not been found."""

Target = JobHandle[Any] | WorkflowHandle[Any]

_JOB_STATES: Final = {
    WorkflowState.RUNNING: JobState.AWAITING_CHILDREN,
    WorkflowState.COMPLETED: JobState.COMPLETED,
    WorkflowState.FAILED: JobState.DEAD,
    WorkflowState.CANCELLED: JobState.CANCELLED,
}


class LookupHandle(JobHandle[Any], frozen=True, eq=False):
    """A handle that knows only an id. Its backend finds the job or workflow, and passes each request on.

    A handle is frozen, so the backend appends what it has found to the list `targets`. `job_id` can be malformed.
    """

    targets: list[Target] = msgspec.field(default_factory=list)

    @property
    def queue(self) -> str:
        """The job's queue. Raises `UsageError` until a request has found the job."""
        return self._require_target().queue or ""

    def decode(self, result: bytes) -> Any:
        """Deserialize a stored result. Raises `UsageError` until a request has found the job."""
        if not isinstance(target := self._require_target(), JobHandle):
            raise UsageError(f"{self.job_id} is a workflow, whose result only `result()` can decode")
        return target.decode(result)

    def __eq__(self, other: object) -> bool:
        return self.job_id == unguarded(other).job_id if isinstance(other, JobHandle) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.job_id)

    def __repr__(self) -> str:
        return f"JobHandle({str(self.job_id)!r})"

    def _require_target(self) -> Target:
        if not self.targets:
            raise UsageError(f"Job {str(self.job_id)!r} has not been found yet. Read its `status()` first.")
        return self.targets[-1]


class UnregisteredHandle(JobHandle[Any], frozen=True, eq=False, kw_only=True):
    """The handle of a job whose task is not recorded or not registered. Its result never gets another type."""

    registry: MutableTaskRegistry

    def decode(self, result: bytes) -> Any:
        """Deserialize a result. If that needs a return annotation, the result's task mark selects the task."""
        if not may_need_annotation(result):
            return self.definition.schema.results.decode(result)
        for task in self.registry:
            if result.endswith(tuple(map(task_mark, task.definition.names))):
                return task.definition.schema.results.decode(result)
        name = self.definition.name
        reason = (
            f"job {self.job_id} needs the return type of its task, which is not registered or not recorded. Import the"
            " task's module, or open the job with `task.handle(job_id)` or `app.task_by_name(name).handle(job_id)`"
        )
        raise DecodeError(None if name == UNKNOWN_TASK else name, reason, kind="result")


def status_of_workflow(info: WorkflowInfo) -> JobStatus:
    """Describe a workflow as a job, whose progress is the share of the nodes that have finished."""
    status = workflow_status(info)
    progress = msgspec.json.encode({"fraction": status.progress, "message": status.summary})
    return JobStatus(
        job_id=info.workflow_id, state=_JOB_STATES[info.state], queue=info.queue, workflow=info, progress=progress
    )
