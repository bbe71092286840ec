"""Workflows that a running job starts and waits for. See `Context.wait_for`.

The task runs again instead of being suspended: a Python frame cannot outlive its worker, and keeping one would hold a
slot. The call drafts the workflow and raises `AwaitWorkflow`. The acknowledgement then commits the workflow and ends
the attempt in one fenced transition, so a worker that has lost the job starts nothing.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import msgspec

from echomq.errors import DecodeError, InvalidWorkflowError, WorkflowFailedError, WorkflowNotFoundError
from echomq.protocol.ids import JobId
from echomq.protocol.workflows.calls import MAX_AWAITED_WORKFLOWS
from echomq.tasks.retry import Snooze

__all__ = ["AwaitWorkflow", "ChildWorkflows"]

_OUTCOMES: Final = (WorkflowFailedError, WorkflowNotFoundError, DecodeError)


class AwaitWorkflow(Snooze):
    """Ends an attempt until a workflow has ended. To middleware, it is a snooze.

    Args:
        workflow_id: The workflow to wait for.
        submission: The token that starts the workflow, if it is only a draft.
    """

    def __init__(self, workflow_id: JobId, submission: bytes = b"") -> None:
        super().__init__(0)
        self.workflow_id = workflow_id
        self.submission = submission

    def __str__(self) -> str:
        return f"waiting for workflow {self.workflow_id}"


class ChildWorkflows(msgspec.Struct):
    """Matches the `wait_for` calls of one attempt with the workflows that earlier attempts have started.

    Attributes:
        started: The ids of those workflows, in order.
        is_revived: Whether someone has retried the dead job since it last waited.
        position: The number of calls that have returned or raised the outcome of a workflow.
        is_waiting: Whether a call is in progress or has ended the attempt.
    """

    started: list[str]
    is_revived: bool = False
    position: int = 0
    is_waiting: bool = False

    @contextmanager
    def next_call(self) -> Iterator[JobId | None]:
        """Yield the workflow that an earlier attempt started with this call, if any.

        Raises:
            InvalidWorkflowError: Calls overlap, or there are too many.
        """
        if self.is_waiting:
            raise InvalidWorkflowError("a job can wait for only one workflow at a time. Combine them with `group`.")
        if self.position >= MAX_AWAITED_WORKFLOWS:
            raise InvalidWorkflowError(
                f"a job can call `wait_for` at most {MAX_AWAITED_WORKFLOWS:,} times. Combine the work with `chain`."
            )
        self.is_waiting = True
        try:
            yield JobId.parse(self.started[self.position]) if self.position < len(self.started) else None
        except BaseException as error:
            self.is_waiting = isinstance(error, AwaitWorkflow)
            if isinstance(error, WorkflowFailedError):
                error.is_awaited = True
            self.position += isinstance(error, _OUTCOMES)  # After any other error, the task may repeat the call.
            raise
        self.is_waiting = False
        self.position += 1

    @property
    def retries_failure(self) -> bool:
        """Whether the current call continues its workflow if that has failed.

        Only an explicit retry does, because the `max_attempts` and `Fail` of the steps are final otherwise.
        The task has handled the failure of any workflow but the last, and later calls may depend on that.
        """
        return self.is_revived and self.position == len(self.started) - 1
