"""Running a worker beside a block of code, in the same event loop.

    async with TaskWorker(app):
        print(await (await greet.enqueue("world")).result())

For scripts, tests and small services. A worker that goes down must not leave the block waiting for what never comes:
the block is cancelled then, and the error of the worker is what leaves it.
"""

import asyncio
from collections.abc import Coroutine
from typing import Any

from echomq.worker.report import ShutdownReport

__all__ = ["Beside"]


class Beside:
    """A run of a worker in a task of its own. Made by the task that waits for its end."""

    __slots__ = ("_cancelled", "_task", "_waits")

    def __init__(self, run: Coroutine[Any, Any, ShutdownReport]) -> None:
        block = asyncio.current_task()
        assert block is not None, "only a task can wait"
        self._waits = block
        self._cancelled = False
        self._task = asyncio.create_task(run, name="echomq worker")
        self._task.add_done_callback(self._gone)

    @property
    def is_over(self) -> bool:
        """Whether it runs no more."""
        return self._task.done()

    async def ended(self, error: type[BaseException] | None) -> None:
        """Wait for its end. Raises what it went down with, in place of the cancellation that it caused.

        `error` is what left the block.
        """
        self._task.remove_done_callback(self._gone)
        if self._cancelled and self._waits.uncancel() > 0:
            return  # somebody else cancelled the block as well, and that goes on
        if self._cancelled or error is None:
            await self._task
        else:
            await asyncio.wait([self._task])

    def _gone(self, task: "asyncio.Task[ShutdownReport]") -> None:
        """Cancel the block when the worker went down while it runs."""
        if task.cancelled() or task.exception() is not None:
            self._cancelled = True
            self._waits.cancel()
