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
from echomq.clock import SYSTEM_CLOCK, SYSTEM_RANDOM, Clock, RandomSource
from echomq.errors import InvalidOptionError
from echomq.tasks.timetable import source_module
from echomq.transitions.checks import check_number
from echomq.worker.budget import JobLimit
from echomq.worker.calling import WorkerResources
from echomq.worker.cancels import CancellationListener, CancellationTracker
from echomq.worker.child import is_task_process
from echomq.worker.context import QueueResources
from echomq.worker.declaring import ScheduleRegistrar
from echomq.worker.hold import ActiveJob
from echomq.worker.lifespans import enter_lifespans
from echomq.worker.options import WorkerOptions
from echomq.worker.orders import check_cpu_tasks
from echomq.worker.outage import OutageLogger
from echomq.worker.processes import ProcessPool
from echomq.worker.runnable import Runnable, Served
from echomq.worker.running import BaseExecutor
from echomq.worker.share import SlotAllocation
from echomq.worker.shift import ExecutorFactory, QueueConsumer
from echomq.worker.shifts import ConsumerSet
from echomq.worker.slots import check_weights
from echomq.worker.task_run import Executor
from echomq.worker.verdict import Outcome

__all__ = ["Worker"]

_LAST_WORDS_MS: Final = 1_000
_TOLD_MAX: Final = 20
_GUARDED: Final = 'behind `if __name__ == "__main__":`, so that processes of `cpu=True` tasks can import the program'


class Worker(Runnable):
    """Runs the tasks of an application.

    `queues` are those that it serves: one, some, or some by weight; None: all that the application's tasks have when
    `run` begins. They share `options.concurrency` slots: under load by weight, in starts of jobs, and with `strict` in
    their order alone, so that a queue waits while one before it has work. A slot that one queue has no use for is the
    others'. Coroutines run in the event loop, plain functions in a pool of `options.concurrency` threads, those with
    `cpu=True` in `options.processes` processes. With `jobs_max` it stops by itself, in order, when it has begun so many
    jobs since it was made, and begins no other. Raises
    `InvalidNameError` and `InvalidOptionError` for queues that cannot be meant; `run` raises `InvalidTaskError` for a task whose hints
    cannot be read, and `InvalidArgumentsError` for a schedule whose arguments do not fit its task.
    """

    def __init__(
        self,
        app: EchoMQ,
        queues: str | Sequence[str] | Mapping[str, int] | None = None,
        *,
        strict_priority: bool = False,
        max_jobs: int | None = None,
        options: WorkerOptions = WorkerOptions(),  # noqa: B008 - frozen
        clock: Clock = SYSTEM_CLOCK,
        rng: RandomSource = SYSTEM_RANDOM,
    ) -> None:
        self._weights = None if queues is None else _weights_of(queues)
        super().__init__("of all queues" if self._weights is None else ", ".join(self._weights), options, clock, rng)
        self._app = app
        self._strict = strict_priority
        if max_jobs is not None:
            check_number("jobs_max", max_jobs, minimum=1)
        self._budget = None if max_jobs is None else JobLimit(max_jobs, self._spent)

    @property
    def reached_max_jobs(self) -> bool:
        """Whether it has begun `jobs_max` jobs, and so has stopped, or is about to."""
        return self._budget is not None and not self._budget.remaining

    def _spent(self) -> None:
        if not self.is_stopping:  # a second stop would be one at once
            self.stop()

    @contextlib.asynccontextmanager
    async def _begun(self, *, ctrl_c_raises: bool) -> AsyncIterator[Served]:
        app = self._app
        if is_task_process():
            raise InvalidOptionError("TaskWorker.run", "while another process imports the program", _GUARDED)
        app.registry.check()
        app.periodic_registry.check()
        weights = self._weights or _weights_of(sorted(app.registry.queues))
        check_cpu_tasks(app.registry)
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(app.held())  # a task may enter it for itself
            given = await enter_lifespans(self._lifespans(), stack)
            threads = ThreadPoolExecutor(self._options.concurrency, thread_name_prefix="echomq-job")
            stack.callback(threads.shutdown, wait=False, cancel_futures=True)
            processes = self._new_processes()
            stack.callback(processes.close)
            wishes: list[CancellationTracker] = []
            new_runner = partial(_new_runner, self._means(threads, processes, given), wishes)
            # Each queue is waited for by itself: the more there are, the longer, so that all cost what one would.
            options = replace(self._options, beat_ms=self._options.beat_ms * len(weights))
            new_shift = partial(
                self._new_shift, options, new_runner, OutageLogger(self._clock), ctrl_c_raises=ctrl_c_raises
            )
            shifts = ConsumerSet(weights, new_shift, concurrency=self._options.concurrency, strict=self._strict)
            await stack.enter_async_context(_listening(CancellationListener(wishes, lambda: app.new_cancels(weights))))
            yield shifts

    def _lifespans(self) -> Sequence[Lifespan]:
        return self._app.lifespans

    def _new_processes(self) -> ProcessPool:
        options = self._options
        return ProcessPool(options.processes or os.cpu_count() or 1, memory_max_bytes=options.max_process_memory_bytes)

    def _means(
        self, threads: ThreadPoolExecutor, processes: ProcessPool, given: Mapping[type, object]
    ) -> WorkerResources:
        return WorkerResources(
            registry=self._app.registry,
            threads=threads,
            processes=processes,
            server_clock=self._app.server_clock,
            counts=self._counts,
            backoff=self._options.retry,
            grace_ms=self._options.cancel_timeout_ms,
            dice=self._dice,
            given=given,
            middleware=self._app.middleware,
        )

    def _new_shift(
        self,
        options: WorkerOptions,
        new_runner: ExecutorFactory,
        outage: OutageLogger,
        queue: str,
        share: SlotAllocation,
        *,
        ctrl_c_raises: bool,
    ) -> QueueConsumer:
        return QueueConsumer(
            self._app,
            queue,
            new_runner,
            options,
            self._counts,
            clock=self._clock,
            rng=self._dice,
            ctrl_c_raises=ctrl_c_raises,
            slots=share,
            outage=outage,
            registrar=_declaring(self._app, queue),
            job_limit=self._budget,
            knows=_describe_tasks(sorted(task.name for task in self._app.registry if task.definition.queue == queue)),
        )


def _new_runner(
    means: WorkerResources,
    wishes: list[CancellationTracker],
    desk: QueueResources,
    on_end: Callable[[ActiveJob, Outcome], None],
    on_interrupt: Callable[[KeyboardInterrupt], None] | None,
) -> BaseExecutor:
    runner = Executor(means, desk, on_end=on_end, on_interrupt=on_interrupt)
    wishes.append(CancellationTracker(desk.jobs, runner, desk.recently_scheduled))
    return runner


@contextlib.asynccontextmanager
async def _listening(cancels: CancellationListener) -> AsyncIterator[None]:
    cancels.start()
    try:
        yield
    finally:
        cancels.stop()
        await cancels.join(timeout_ms=_LAST_WORDS_MS)


def _describe_tasks(tasks: Sequence[str]) -> str:
    """Return the end of the sentence that the worker has started: which tasks of the queue it knows."""
    if not tasks:
        return "; it knows no task of this queue"
    more = f" and {len(tasks) - _TOLD_MAX} more" if len(tasks) > _TOLD_MAX else ""
    return f"; it knows the task{'' if len(tasks) == 1 else 's'} {', '.join(tasks[:_TOLD_MAX])}{more}"


def _declaring(app: EchoMQ, queue: str) -> ScheduleRegistrar:
    return ScheduleRegistrar(
        app.schedules(queue),
        [declared.to_schedule() for declared in app.periodic_registry.for_queue(queue)],
        tasks=frozenset(task.name for task in app.registry),
        sources=frozenset(source_module(task) for task in app.registry),
    )


def _weights_of(queues: str | Sequence[str] | Mapping[str, int]) -> dict[str, int]:
    if isinstance(queues, str):
        return check_weights({queues: 1})
    if isinstance(queues, Mapping):
        return check_weights(queues)
    if len(set(queues)) < len(queues):
        raise InvalidOptionError("queues", list(queues), "each of them once")
    return check_weights(dict.fromkeys(queues, 1))
