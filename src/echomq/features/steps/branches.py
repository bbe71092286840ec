"""The concurrent branches of a durable task: the asyncio tasks and threads from which it calls steps. No I/O.

For example, `asyncio.gather` over two `ctx.astep` calls makes two branches. Suppose that one step fails and has to wait
for its retry. A job normally waits by ending its attempt, but that would interrupt the other branch. The waiting step
therefore stays in the worker, *parked*, until no other step is running.
"""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import copy_context
from typing import Any

from echomq._utils.event_loop import running_task
from echomq.engine.worker.job import ActiveJob
from echomq.protocol.steps.records import Suspension


class Branches:
    """Tracks the steps that the branches of one attempt are in.

    Attributes:
        running: The names of the steps that are in progress and not parked.
        calling: The running steps whose function has been called, and whose outcome has yet to be stored, with
            their asyncio tasks.
        parked: What each parked step waits for.
    """

    def __init__(self, job: ActiveJob) -> None:
        self.running: set[str] = set()
        self.calling: dict[str, asyncio.Task[Any] | None] = {}
        self.parked: dict[str, Suspension] = {}
        self._job = job
        self._is_main_cancelled = False

    @property
    def is_main(self) -> bool:
        """Whether the caller is the task's own function."""
        return (running_task() or threading.get_ident()) in (self._job.asyncio_task, self._job.thread_id)

    @property
    def is_coroutine(self) -> bool:
        """Whether the caller is an asyncio task, and not a thread."""
        return running_task() is not None

    @property
    def has_context(self) -> bool:
        """Whether the caller has inherited the context variables of the attempt."""
        return any(value is self._job for value in copy_context().values())

    @property
    def has_thread_calls(self) -> bool:
        """Whether any step in `calling` was called from a thread, and not from an asyncio task."""
        return None in list(self.calling.values())

    def begin_call(self, name: str) -> None:
        """Add the caller's step to `calling`."""
        self.calling[name] = running_task()

    def cancel_calls(self) -> None:
        """Cancel the asyncio tasks that are still in a step's function, which would overlap with the next attempt."""
        for task in list(self.calling.values()):
            if task is not None and not task.cancelling():
                with suppress(RuntimeError):  # Its event loop has been closed.
                    task.get_loop().call_soon_threadsafe(task.cancel)

    def pass_on_cancellation(self, message: str | None) -> None:
        """Cancel an async task's own function, once, because the caller's branch is being cancelled.

        A `TaskGroup` ignores a child that ends with `CancelledError`, so the task would otherwise carry on.
        """
        main, was_cancelled = self._job.asyncio_task, self._is_main_cancelled
        self._is_main_cancelled = True
        if main is not None and not (was_cancelled or self.is_main or main.cancelling()):
            main.get_loop().call_soon_threadsafe(main.cancel, message)

    @contextmanager
    def park(self, wait: Suspension) -> Iterator[None]:
        """Count a running step as parked."""
        self.parked[wait.step] = wait
        self.running.discard(wait.step)
        try:
            yield
        finally:
            self.running.add(wait.step)
            del self.parked[wait.step]
