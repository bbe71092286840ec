"""The worker of an application's tasks.

report = await run_until_signal(TaskWorker(app))
"""

import contextlib
import os
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Final

from echomq.app import EchoMQ, Lifespan
from echomq.clock import SYSTEM_CLOCK, SYSTEM_DICE, Clock, Dice
from echomq.errors import InvalidOption
from echomq.tasks.timetable import source_of
from echomq.transitions.checks import check_number
from echomq.worker.budget import Budget
from echomq.worker.calling import Means
from echomq.worker.cancels import Cancels, Wishes
from echomq.worker.child import is_child
from echomq.worker.context import Desk
from echomq.worker.declaring import Declaring
from echomq.worker.hold import Hold
from echomq.worker.lifespans import entered
from echomq.worker.options import WorkerOptions
from echomq.worker.orders import check_processes
from echomq.worker.outage import Outage
from echomq.worker.processes import Processes
from echomq.worker.runnable import Runnable, Served
from echomq.worker.running import Running
from echomq.worker.share import Share
from echomq.worker.shift import NewRunner, Shift
from echomq.worker.shifts import Shifts
from echomq.worker.slots import check_weights
from echomq.worker.task_run import TaskRunner
from echomq.worker.verdict import Outcome

__all__ = ["TaskWorker"]

_LAST_WORDS_MS: Final = 1_000
_TOLD_MAX: Final = 20
_GUARDED: Final = 'behind `if __name__ == "__main__":`, so that processes of `cpu=True` tasks can import the program'


class TaskWorker(Runnable):
    """Runs the tasks of an application.

    `queues` are those that it serves: one, some, or some by weight; None: all that the application's tasks have when
    `run` begins. They share `options.concurrency` slots: under load by weight, in starts of jobs, and with `strict` in
    their order alone, so that a queue waits while one before it has work. A slot that one queue has no use for is the
    others'. Coroutines run in the event loop, plain functions in a pool of `options.concurrency` threads, those with
    `cpu=True` in `options.processes` processes. With `jobs_max` it stops by itself, in order, when it has begun so many
    jobs since it was made, and begins no other. Raises
    `InvalidName` and `InvalidOption` for queues that cannot be meant; `run` raises `InvalidTask` for a task whose hints
    cannot be read, and `InvalidArguments` for a schedule whose arguments do not fit its task.
    """

    def __init__(
        self,
        app: EchoMQ,
        queues: str | Sequence[str] | Mapping[str, int] | None = None,
        *,
        strict: bool = False,
        jobs_max: int | None = None,
        options: WorkerOptions = WorkerOptions(),  # noqa: B008 - frozen
        clock: Clock = SYSTEM_CLOCK,
        dice: Dice = SYSTEM_DICE,
    ) -> None:
        self._weights = None if queues is None else _weights_of(queues)
        super().__init__("of all queues" if self._weights is None else ", ".join(self._weights), options, clock, dice)
        self._app = app
        self._strict = strict
        if jobs_max is not None:
            check_number("jobs_max", jobs_max, least=1)
        self._budget = None if jobs_max is None else Budget(jobs_max, self._spent)

    @property
    def is_spent(self) -> bool:
        """Whether it has begun `jobs_max` jobs, and so has stopped, or is about to."""
        return self._budget is not None and not self._budget.left

    def _spent(self) -> None:
        if not self.is_stopping:  # a second stop would be one at once
            self.stop()

    @contextlib.asynccontextmanager
    async def _begun(self, *, ctrl_c_raises: bool) -> AsyncIterator[Served]:
        app = self._app
        if is_child():
            raise InvalidOption("TaskWorker.run", "while another process imports the program", _GUARDED)
        app.registry.check()
        app.timetable.check()
        weights = self._weights or _weights_of(sorted(app.registry.queues))
        check_processes(app.registry)
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(app.held())  # a task may enter it for itself
            given = await entered(self._lifespans(), stack)
            threads = ThreadPoolExecutor(self._options.concurrency, thread_name_prefix="echomq-job")
            stack.callback(threads.shutdown, wait=False, cancel_futures=True)
            processes = self._new_processes()
            stack.callback(processes.close)
            wishes: list[Wishes] = []
            new_runner = partial(_new_runner, self._means(threads, processes, given), wishes)
            # Each queue is waited for by itself: the more there are, the longer, so that all cost what one would.
            options = replace(self._options, beat_ms=self._options.beat_ms * len(weights))
            new_shift = partial(self._new_shift, options, new_runner, Outage(self._clock), ctrl_c_raises=ctrl_c_raises)
            shifts = Shifts(weights, new_shift, concurrency=self._options.concurrency, strict=self._strict)
            await stack.enter_async_context(_listening(Cancels(wishes, lambda: app.new_cancels(weights))))
            yield shifts

    def _lifespans(self) -> Sequence[Lifespan]:
        return self._app.lifespans

    def _new_processes(self) -> Processes:
        options = self._options
        return Processes(options.processes or os.cpu_count() or 1, memory_max_bytes=options.process_memory_max_bytes)

    def _means(self, threads: ThreadPoolExecutor, processes: Processes, given: Mapping[type, object]) -> Means:
        return Means(
            registry=self._app.registry,
            threads=threads,
            processes=processes,
            server_clock=self._app.server_clock,
            counts=self._counts,
            backoff=self._options.retry,
            grace_ms=self._options.cancel_ms,
            dice=self._dice,
            given=given,
            middleware=self._app.middleware,
        )

    def _new_shift(
        self,
        options: WorkerOptions,
        new_runner: NewRunner,
        outage: Outage,
        queue: str,
        share: Share,
        *,
        ctrl_c_raises: bool,
    ) -> Shift:
        return Shift(
            self._app,
            queue,
            new_runner,
            options,
            self._counts,
            clock=self._clock,
            dice=self._dice,
            ctrl_c_raises=ctrl_c_raises,
            share=share,
            outage=outage,
            declaring=_declaring(self._app, queue),
            budget=self._budget,
            knows=_known(sorted(task.name for task in self._app.registry if task.definition.queue == queue)),
        )


def _new_runner(
    means: Means,
    wishes: list[Wishes],
    desk: Desk,
    on_end: Callable[[Hold, Outcome], None],
    on_interrupt: Callable[[KeyboardInterrupt], None] | None,
) -> Running:
    runner = TaskRunner(means, desk, on_end=on_end, on_interrupt=on_interrupt)
    wishes.append(Wishes(desk.jobs, runner, desk.put_off))
    return runner


@contextlib.asynccontextmanager
async def _listening(cancels: Cancels) -> AsyncIterator[None]:
    cancels.start()
    try:
        yield
    finally:
        cancels.stop()
        await cancels.ended(within_ms=_LAST_WORDS_MS)


def _known(tasks: Sequence[str]) -> str:
    """Return the end of the sentence that the worker has started: which tasks of the queue it knows."""
    if not tasks:
        return "; it knows no task of this queue"
    more = f" and {len(tasks) - _TOLD_MAX} more" if len(tasks) > _TOLD_MAX else ""
    return f"; it knows the task{'' if len(tasks) == 1 else 's'} {', '.join(tasks[:_TOLD_MAX])}{more}"


def _declaring(app: EchoMQ, queue: str) -> Declaring:
    return Declaring(
        app.schedules(queue),
        [declared.new() for declared in app.timetable.of(queue)],
        tasks=frozenset(task.name for task in app.registry),
        sources=frozenset(source_of(task) for task in app.registry),
    )


def _weights_of(queues: str | Sequence[str] | Mapping[str, int]) -> dict[str, int]:
    if isinstance(queues, str):
        return check_weights({queues: 1})
    if isinstance(queues, Mapping):
        return check_weights(queues)
    if len(set(queues)) < len(queues):
        raise InvalidOption("queues", list(queues), "each of them once")
    return check_weights(dict.fromkeys(queues, 1))
