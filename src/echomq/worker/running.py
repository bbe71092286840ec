"""The handlers that run now, whatever they are: which, when none does, and how each ended.

Coroutines run as tasks of the event loop, plain functions in threads, and what computes for long in processes. Whoever
begins a run says here that it has begun and ended, in the loop.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import ClassVar

from echomq.worker.hold import ActiveJob
from echomq.worker.verdict import Cancelled, Outcome

__all__ = ["BaseExecutor"]


class BaseExecutor(ABC):
    """Starts handlers and tells `on_end` how each ended, in the loop. Knows which are running.

    `waiting` has the attempts that wait for a slot: nothing of them has begun, and who starts them takes them out.
    `on_interrupt` is told a KeyboardInterrupt that came out of a coroutine; None when it can only be the handler's own.
    `tells_begun`: it calls `begin` for the last attempt of a job that a lapse has brought to that.
    """

    tells_begun: ClassVar[bool] = False

    def __init__(
        self,
        *,
        on_end: Callable[[ActiveJob, Outcome], None],
        on_interrupt: Callable[[KeyboardInterrupt], None] | None = None,
    ) -> None:
        self._on_end = on_end
        self._on_interrupt = on_interrupt
        self._loop = asyncio.get_running_loop()
        self._idle = asyncio.Event()
        self.running: dict[ActiveJob, None] = {}
        self.waiting: dict[ActiveJob, None] = {}

    def start(self, hold: ActiveJob) -> None:
        """Run the handler for this attempt."""
        self.running[hold] = None
        self._begin(hold)

    @abstractmethod
    def _begin(self, hold: ActiveJob) -> None:
        """Begin, and see that `_end` is called when it has ended.

        Whatever can end it sets `hold.task` or `hold.cancel`, or both, when it begins to run.
        """

    def cancel(self, hold: ActiveJob, why: str) -> None:
        """Ask a running handler to end: a coroutine is cancelled, a function that has not begun never begins.

        A function that has begun cannot be ended by force; it can look whether it should end.
        """
        hold.cancelled_by_worker = True
        if hold.cancel is not None and not (hold.is_started and hold.asyncio_task is None):
            hold.abort_observed = True
            hold.cancel(why)
        if not hold.is_started:
            self._end(hold, Cancelled())  # what is cancelled before its first step runs nothing of its own

    async def wait_idle(self) -> None:
        """Wait until nothing is running."""
        while self.running:
            self._idle.clear()
            await self._idle.wait()

    @abstractmethod
    def close(self) -> None:
        """Take no more jobs. Does not wait for what cannot be ended by force."""

    def _end(self, hold: ActiveJob, outcome: Outcome) -> None:
        if self.running.pop(hold, hold) is hold:
            return  # never started here, or ended before
        if not self.running:
            self._idle.set()
        self._on_end(hold, outcome)

    def _end_and_interrupt(self, hold: ActiveJob, outcome: Outcome, error: KeyboardInterrupt) -> None:
        self._end(hold, outcome)
        if self._on_interrupt is not None:
            self._on_interrupt(error)
