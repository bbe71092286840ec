"""Runs coroutines in the event loop: many in one task, as long as they end without waiting for anything.

A task of its own costs more than all else that is done for a short job. So one task takes the first steps of all that
was started, one after the other, each in a copy of the context as a new task would have. A coroutine that waits keeps
the task: it is its own from there on, for `asyncio.current_task`, timeouts and cancellation, and the rest get one each.

What an own task would have had and this has not: something that a coroutine hangs onto its task, and leaves there when
it ends without ever having waited, is there for the next one. A cancellation is not: that task is given up.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context, copy_context
from functools import partial
from time import monotonic
from types import coroutine
from typing import Any, Final

from echomq._utils.aio import create_lazy_task
from echomq.worker.job import ActiveJob

__all__ = ["Crew"]

_SLICE_S: Final = 0.005
"""After so long the loop gets to turn, before the next coroutine begins."""

_Steps = Coroutine[Any, None, None]  # what a task's coroutine yields is between the loop and its futures


class Crew:
    """Runs `make(hold)` for each hold that is added, and notes in it the task and how to cancel it.

    What is cancelled before it begins (`is_cancelled`) is left out, and so is what `make` returns None for. `make`
    never raises, nor does its coroutine, which first of all notes that it has begun (`is_started`): until then a task
    that somebody else cancels has a successor. `on_wait` is told each that waits, or is about to begin in a task of its
    own, and how long ago it began, in s: what never waits cannot be ended while it runs, and nobody has to watch it.
    """

    def __init__(
        self, make: Callable[[ActiveJob], _Steps | None], on_wait: Callable[[ActiveJob, float], None] | None = None
    ) -> None:
        self._make = make
        self._on_wait = on_wait
        self._loop = asyncio.get_running_loop()
        self._ready: deque[ActiveJob] = deque()
        self._task: asyncio.Task[None] | None = None

    def add(self, hold: ActiveJob) -> None:
        """Have it begin in the loop's next turn, in the order of adding; many begin in the turn after that."""
        self._ready.append(hold)
        if self._task is None:
            self._have_task()

    def _have_task(self) -> None:
        self._task = create_lazy_task(self._loop, self._take_first_steps())
        self._task.add_done_callback(self._gone)

    def _gone(self, task: asyncio.Task[None]) -> None:
        """Have another task where this one was cancelled before its first step."""
        if self._task is task:
            self._have_task()

    async def _take_first_steps(self) -> None:
        task = self._task
        assert task is not None
        waiting = None
        try:
            if len(self._ready) > 1:
                await asyncio.sleep(0)  # what the same turn sends, an ask for more above all, leaves before they begin
            waiting = self._first_that_waits(task)
        except Exception as error:
            broken = {"message": "a run raised, which it never may", "exception": error}
            self._loop.call_exception_handler(broken)
        finally:  # the others go on, whatever one has raised
            self._task = None
            if self._ready:
                self._have_task()
        if waiting is not None:
            await _go_on(*waiting)

    def _first_that_waits(self, task: asyncio.Task[None]) -> tuple[_Steps, Context, object] | None:
        """Run coroutines until one waits, and return it; None when none does, or when the loop is to turn."""
        ready, make, cancel = self._ready, self._make, task.cancel
        now = monotonic()
        until = now + _SLICE_S
        while ready:
            hold = ready.popleft()
            if not hold.cancelled_by_worker and (steps := make(hold)) is not None:
                hold.asyncio_task, hold.cancel, context = task, cancel, copy_context()
                try:
                    awaited = context.run(steps.send, None)
                except StopIteration:
                    hold.asyncio_task = hold.cancel = None
                else:
                    if self._on_wait is not None:
                        self._on_wait(hold, monotonic() - now)
                    self._give_each_a_task(until)
                    return steps, context, awaited
            now = monotonic()
            if now >= until or task.cancelling():
                break
        return None

    def _give_each_a_task(self, until: float) -> None:
        while self._ready and monotonic() < until:
            hold = self._ready.popleft()
            if not hold.cancelled_by_worker and (steps := self._make(hold)) is not None:
                hold.asyncio_task = create_lazy_task(self._loop, steps)
                hold.cancel = hold.asyncio_task.cancel
                hold.asyncio_task.add_done_callback(partial(self._own_gone, hold))
                if self._on_wait is not None:
                    self._on_wait(hold, 0.0)

    def _own_gone(self, hold: ActiveJob, _task: asyncio.Task[None]) -> None:
        if not hold.is_started and not hold.cancelled_by_worker and hold.abort_reason is None:
            self.add(hold)


@coroutine
def _go_on(steps: _Steps, context: Context, awaited: object) -> Generator[object, Any, None]:
    """Take the further steps of a coroutine that has begun, in its own context."""
    try:
        while True:
            try:
                result = yield awaited
            except BaseException as error:
                awaited = context.run(steps.throw, error)
            else:
                awaited = context.run(steps.send, result)
    except StopIteration:
        return
