"""The worker of an application's tasks.

report = await run_until_signal(TaskWorker(app))

The worker of one queue, with one function for all its jobs: payload and result are bytes.

worker = Worker(app, "mail", handler)
report = await run_until_signal(worker)

What can be run until it is told to stop: the outer shape of every worker.

    report = await run_until_signal(worker)

Nothing runs before `run` is awaited, and nothing is left running when it has returned.

Running a worker beside a block of code, in the same event loop.

    async with TaskWorker(app):
        print(await (await greet.enqueue("world")).result())

For scripts, tests and small services. A worker that goes down must not leave the block waiting for what never comes:
the block is cancelled then, and the error of the worker is what leaves it.

Running a worker until the process is told to end.

Enters what an application gives its tasks for as long as a worker runs, and leaves it at the end.
"""

import asyncio
import contextlib
import os
import signal
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import Any, Final, Self

from echomq._utils.clock import SYSTEM_CLOCK, SYSTEM_RANDOM, Clock, RandomSource
from echomq._utils.text import pluralize
from echomq._utils.validation import check_number
from echomq.app import EchoMQ, Lifespan
from echomq.errors import AlreadyRunningError, InvalidOptionError
from echomq.protocol.keys import check_queue
from echomq.tasks.periodic import source_module
from echomq.worker.cancellation import CancellationListener, CancellationTracker
from echomq.worker.consumer import ConsumerSet, ExecutorFactory, QueueConsumer, Served
from echomq.worker.execution.executor import BaseExecutor, Executor, RawExecutor, RawHandler
from echomq.worker.execution.invoke import WorkerResources
from echomq.worker.execution.process_main import is_task_process
from echomq.worker.execution.process_pool import ProcessPool, check_cpu_tasks
from echomq.worker.job import ActiveJob, QueueResources
from echomq.worker.log import LOG
from echomq.worker.options import WorkerOptions
from echomq.worker.outcome import Outcome
from echomq.worker.scheduler import ScheduleRegistrar
from echomq.worker.service import OutageLogger
from echomq.worker.shutdown import ShutdownReport
from echomq.worker.slots import JobLimit, SlotAllocation, check_weights
from echomq.worker.stats import ConsumerHealth, WorkerStats

__all__ = ["Beside", "RawWorker", "Runnable", "Worker", "enter_lifespans", "run_until_signal"]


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


class Runnable(ABC):
    """A worker. `stop` may be called from anywhere; all else belongs to the loop that runs it."""

    def __init__(self, name: str, options: WorkerOptions, clock: Clock, dice: RandomSource) -> None:
        if not isinstance(options, WorkerOptions):
            raise InvalidOptionError("options", options, "a WorkerOptions")
        self._name = name
        self._options = options
        self._clock = clock
        self._dice = dice
        self._counts = WorkerStats()
        self._served: Served | None = None
        self._report = ShutdownReport()
        self._is_running = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stops = 0
        self._beside: Beside | None = None

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._name})"

    @property
    def options(self) -> WorkerOptions:
        """What it was told."""
        return self._options

    @property
    def stats(self) -> WorkerStats:
        """A snapshot of the counters since the worker was made."""
        return self._counts.copy()

    @property
    def running(self) -> int:
        """How many handlers run now."""
        return 0 if self._served is None else self._served.running

    @property
    def is_stopping(self) -> bool:
        """Whether it was asked to stop, and has not ended yet."""
        return self._stops > 0

    def health(self) -> Sequence[ConsumerHealth]:
        """Return how each queue stands; empty before it has begun and after it has ended. In the loop that runs it."""
        return () if self._served is None else self._served.vitals()

    def current_report(self) -> ShutdownReport:
        """Return the last report; while it serves, what is known of the jobs held. From any thread.

        Jobs whose end is not told to the server yet are abandoned in it: they are, if the process ends now.
        """
        return self._report if self._served is None else self._served.report_now()

    async def run(self, *, ctrl_c_raises: bool = True) -> ShutdownReport:
        """Serve until `stop`, and return what became of the jobs that were running then. May be run again afterwards.

        When it is cancelled it stops at once, hands back what it holds and lets the cancellation go on. Raises what
        made one of its loops crash, after the same: a client that was closed or refused for good (`ClosedError`,
        `AuthenticationError`, …), or a bug. Other errors of the server or the link never end it. Raises `AlreadyRunningError` when
        it runs already.

        `ctrl_c_raises=False` says that this loop handles SIGINT (`loop.add_signal_handler`), as `run_until_signal`
        does. A KeyboardInterrupt in a coroutine handler is the handler's own then, and fails its attempt like anything
        else it raises. By default it may be the user's Ctrl-C as well: it fails the attempt, and the worker stops at
        once, hands back what it holds and raises it.
        """
        if self._is_running:
            raise AlreadyRunningError(self._name)
        self._is_running = True
        self._loop = asyncio.get_running_loop()
        try:
            async with self._begun(ctrl_c_raises=ctrl_c_raises) as served:
                self._served = served
                self._pass_on()
                self._report = await served.serve()
                self._served = None  # what was made for it is taken down now, and the report is there already
            return self._report
        finally:
            self._is_running = False
            self._served = None
            self._loop = None
            self._stops = 0

    async def __aenter__(self) -> Self:
        """Run beside the block: for scripts, tests and small services. At its end stop as `stop` does, and wait for it.

        A worker that goes down cancels the block, and raises there what it went down with.
        """
        if self._beside is not None:
            raise AlreadyRunningError(self._name)
        self._beside = Beside(self.run())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        beside, self._beside = self._beside, None
        assert beside is not None
        if not beside.is_over:
            self.stop()
        await beside.ended(kind)

    def stop(self) -> None:
        """Ask it to stop and return at once. From the loop, from any thread and from a signal handler.

        The first call ends fetching and lets running jobs finish within `grace_ms`; a second one cancels them and
        hands them back at once. Before `run`, it makes the next `run` end as soon as it has begun.
        """
        self._stops += 1
        loop = self._loop
        if loop is not None:
            with contextlib.suppress(RuntimeError):  # the loop was closed: there is nothing left to stop
                loop.call_soon_threadsafe(self._pass_on)

    @abstractmethod
    def _begun(self, *, ctrl_c_raises: bool) -> contextlib.AbstractAsyncContextManager[Served]:
        """Make what one run needs, and take it down afterwards."""

    def _pass_on(self) -> None:
        if self._served is None:
            return
        if self._stops == 1 and self._options.shutdown_timeout_ms and (running := self._served.running):
            LOG.info(  # until they have ended nothing else is seen of the stop
                "the worker is told to stop and lets %s finish, for %g s at most; a second signal hands back at once"
                " what still runs",
                pluralize(running, "job"),
                self._options.shutdown_timeout_ms / 1000,
            )
        self._served.asked_to_stop(self._stops)


async def enter_lifespans(lifespans: Sequence[Lifespan], stack: AsyncExitStack) -> dict[type, object]:
    """Return what they give, by its type, in the order of their declaration. Raises what they raise."""
    given: dict[type, object] = {}
    for lifespan in lifespans:
        value = await stack.enter_async_context(lifespan())
        if value is None:
            continue
        if type(value) in given:
            raise InvalidOptionError("lifespan", type(value).__name__, "one object of each type: it was given already")
        given[type(value)] = value
    return given


_LAST_WORDS_MS: Final = 1_000
_TOLD_MAX: Final = 20
_GUARDED: Final = 'behind `if __name__ == "__main__":`, so that processes of `cpu=True` tasks can import the program'


class Worker(Runnable):
    """Runs the tasks of an application.

    `queues` are those that it serves: one, some, or some by weight; None: all that the application's tasks have when
    `run` begins. They share `options.concurrency` slots: under load by weight, in starts of jobs, and with `strict` in
    their order alone, so that a queue waits while one before it has work. A slot that one queue has no use for is the
    others'. Coroutines run in the event loop, plain functions in a pool of `options.concurrency` threads, those with
    `cpu=True` in `options.cpu_processes` processes. With `jobs_max` it stops by itself, in order, when it has begun so many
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
            stack.enter_context(app.session_manager.keep_open())  # a task may enter it for itself
            given = await enter_lifespans(self._lifespans(), stack)
            threads = ThreadPoolExecutor(self._options.concurrency, thread_name_prefix="echomq-job")
            stack.callback(threads.shutdown, wait=False, cancel_futures=True)
            processes = self._new_processes()
            stack.callback(processes.close)
            wishes: list[CancellationTracker] = []
            new_runner = partial(_new_runner, self._means(threads, processes, given), wishes)
            # Each queue is waited for by itself: the more there are, the longer, so that all cost what one would.
            options = replace(self._options, poll_interval=self._options.poll_interval_ms * len(weights) / 1000)
            new_shift = partial(
                self._new_shift, options, new_runner, OutageLogger(self._clock), ctrl_c_raises=ctrl_c_raises
            )
            shifts = ConsumerSet(weights, new_shift, concurrency=self._options.concurrency, strict=self._strict)
            await stack.enter_async_context(_listening(CancellationListener(wishes, app.session.create_pubsub)))
            yield shifts

    def _lifespans(self) -> Sequence[Lifespan]:
        return self._app.lifespans

    def _new_processes(self) -> ProcessPool:
        options = self._options
        return ProcessPool(
            options.cpu_processes or os.cpu_count() or 1, memory_max_bytes=options.max_process_memory_bytes
        )

    def _means(
        self, threads: ThreadPoolExecutor, processes: ProcessPool, given: Mapping[type, object]
    ) -> WorkerResources:
        return WorkerResources(
            registry=self._app.registry,
            threads=threads,
            processes=processes,
            server_clock=self._app.session.server_clock,
            counts=self._counts,
            backoff=self._options.backoff,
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


class RawWorker(Runnable):
    """Runs the jobs of one queue.

    `handler` gets a `RawContext` and returns the result, bytes or None. A coroutine function runs in the event loop, a plain
    function in a thread. What it raises makes the attempt fail. Raises `InvalidNameError` for a queue name outside the
    charset. Programs with tasks use `Worker`.
    """

    def __init__(
        self,
        app: EchoMQ,
        queue: str,
        handler: RawHandler,
        *,
        options: WorkerOptions = WorkerOptions(),  # noqa: B008 - frozen
        clock: Clock = SYSTEM_CLOCK,
        rng: RandomSource = SYSTEM_RANDOM,
    ) -> None:
        self._queue = check_queue(queue)
        super().__init__(repr(queue), options, clock, rng)
        if not callable(handler):
            raise InvalidOptionError("handler", handler, "a function that takes the Run, plain or a coroutine function")
        self._app = app
        self._handler = handler

    @property
    def queue(self) -> str:
        """The queue's name."""
        return self._queue

    @contextlib.asynccontextmanager
    async def _begun(self, *, ctrl_c_raises: bool) -> AsyncIterator[Served]:
        with self._app.session_manager.keep_open():  # a handler may enter it for itself
            yield QueueConsumer(
                self._app,
                self._queue,
                self._new_runner,
                self._options,
                self._counts,
                clock=self._clock,
                rng=self._dice,
                ctrl_c_raises=ctrl_c_raises,
            )

    def _new_runner(
        self,
        desk: QueueResources,
        on_end: Callable[[ActiveJob, Outcome], None],
        on_interrupt: Callable[[KeyboardInterrupt], None] | None,
    ) -> BaseExecutor:
        threads = self._options.concurrency
        return RawExecutor(self._handler, desk, threads=threads, on_end=on_end, on_interrupt=on_interrupt)


_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)


async def run_until_signal(worker: Runnable, *, signals: Sequence[signal.Signals] = _SIGNALS) -> ShutdownReport:
    """Run the worker until a signal comes: the first stops it gracefully, the second at once.

    A signal only sets a flag; everything else happens in the loop. Must be called in the main thread. What the process
    did with these signals before is put back at the end, without a moment between. Raises as `Worker.run` does.
    """
    loop = asyncio.get_running_loop()
    before = {number: signal.getsignal(number) for number in signals}
    for number in signals:
        loop.add_signal_handler(number, worker.stop)
    try:
        return await worker.run(ctrl_c_raises=signal.SIGINT not in signals)
    finally:
        # Taking a handler of the loop away sets the default action: a signal that comes late must not meet it.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
        for number in signals:
            loop.remove_signal_handler(number)
            signal.signal(number, before[number] or signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
