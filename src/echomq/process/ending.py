"""Why a worker process ends."""

from echomq.process.ends import WorkerExitCode
from echomq.worker import Worker

__all__ = ["ExitReason"]


class ExitReason:
    """The first reason for which a worker was asked to stop, and how its process is to end for it."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self.message = "told to"
        self.code = WorkerExitCode.OK

    def request_stop(self, why: str, end: WorkerExitCode = WorkerExitCode.OK) -> None:
        """Have the worker stop in order, unless it is stopping already."""
        if not self._worker.is_stopping:
            self.message, self.code = why, end
            self._worker.stop()
