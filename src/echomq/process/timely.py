"""The worker of a process, which ends in time, for whatever reason it stops."""

import contextlib
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Final

from echomq.app import EchoMQ, Lifespan
from echomq.process.deadline import ForceExitTimer
from echomq.process.lifespans import telling
from echomq.worker import Worker, WorkerOptions
from echomq.worker.runnable import Served

__all__ = ["TimelyWorker"]

_LAST_S: Final = 10.0
"""What is granted after grace and cancelling, for the last endings; and after these, to tear down all else."""


class TimelyWorker(Worker):
    """Sets the deadline of its process: at each stop that it is asked for, and when its last job is settled."""

    def __init__(
        self,
        app: EchoMQ,
        queues: Mapping[str, int],
        deadline: ForceExitTimer,
        *,
        strict_priority: bool,
        max_jobs: int | None,
        options: WorkerOptions,
    ) -> None:
        super().__init__(app, queues, strict_priority=strict_priority, max_jobs=max_jobs, options=options)
        self._deadline = deadline
        self._last_s = options.cancel_timeout_ms / 1000 + _LAST_S

    def stop(self) -> None:
        """As any worker's."""
        super().stop()
        if self._stops > 1:
            self._deadline.is_hurried = True
        grace_s = 0.0 if self._deadline.is_hurried else self.options.grace_ms / 1000
        self._deadline.within(grace_s + self._last_s)

    def _lifespans(self) -> Sequence[Lifespan]:
        return [telling(each) for each in super()._lifespans()]

    @contextlib.asynccontextmanager
    async def _begun(self, *, ctrl_c_raises: bool) -> AsyncIterator[Served]:
        async with super()._begun(ctrl_c_raises=ctrl_c_raises) as served:
            try:
                yield served
            finally:
                self._deadline.within(self._last_s)
