"""Runs tasks as a worker does, in the thread of the test, and keeps what they raise."""

from collections.abc import Callable

from echomq.tasks import ControlFlow
from echomq.worker.attempt import Attempt
from echomq.worker.calling import WorkerResources
from echomq.worker.context import QueueResources
from echomq.worker.hold import ActiveJob
from echomq.worker.task_run import Executor
from echomq.worker.verdict import Outcome

__all__ = ["InlineRunner"]


class InlineRunner(Executor):
    """A `Executor` that keeps in `raised` what handlers raise, decisions aside."""

    def __init__(
        self, means: WorkerResources, desk: QueueResources, *, on_end: Callable[[ActiveJob, Outcome], None]
    ) -> None:
        super().__init__(means, desk, on_end=on_end)
        self.raised: dict[ActiveJob, BaseException] = {}

    def _judged(self, attempt: Attempt, error: BaseException) -> Outcome:
        if not isinstance(error, ControlFlow):
            self.raised[attempt.hold] = error
        return super()._judged(attempt, error)
