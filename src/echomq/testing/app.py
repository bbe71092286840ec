"""An application while it is tested: what was enqueued, and having it run.

with memory_app(app) as test:
    sign_up("ada@example.com")
    test.assert_enqueued(welcome, 42)
    test.drain_sync()
"""

import asyncio
import contextlib
from asyncio.events import _get_running_loop
from collections.abc import Callable, Coroutine, Iterator, Mapping
from typing import Any, Final, ParamSpec, TypeVar, overload

from echomq._utils.clock import SYSTEM_CLOCK, SYSTEM_RANDOM, Clock, RandomSource
from echomq._utils.validation import Duration, to_ms
from echomq.app import EchoMQ
from echomq.client.isolation import allow_test_server
from echomq.errors import InvalidTaskError, NotUnderTestError
from echomq.protocol.states import SetName
from echomq.tasks import Task
from echomq.testing.assertions import EnqueuedJob, JobMatcher, list_enqueued
from echomq.testing.clock import NO_JITTER, ManualClock
from echomq.testing.drain import Drain, DrainReport
from echomq.testing.errors import DrainInLoopError, DrainLimitError
from echomq.testing.fakes import MemoryAsyncConnector, MemoryServer, MemorySyncConnector
from echomq.worker.options import WorkerOptions

__all__ = ["DEFAULT_DRAIN_LIMIT", "AppUnderTest", "MemoryApp", "memory_app", "server_app"]

P = ParamSpec("P")
T = TypeVar("T")

DEFAULT_DRAIN_LIMIT: Final = 1_000
"""How many attempts one drain runs unless it is told."""

# So many of each are looked at for the next instant; those due already are passed over.
_LOOKED_AT: Final = 100
_ONE_AT_A_TIME: Final = WorkerOptions(concurrency=1)


class AppUnderTest:
    """An application within the block of `memory_app` or `server_app`. `app` is the object itself."""

    _tolerance_ms = 1_000

    def __init__(self, app: EchoMQ, clock: Clock, dice: RandomSource) -> None:
        self.app = app
        self._clock = clock
        self._dice = dice

    # --- having it run ----------------------------------------------------------------------------------------------

    async def drain(
        self,
        *queues: str,
        raise_errors: bool = True,
        limit: int = DEFAULT_DRAIN_LIMIT,
        options: WorkerOptions = _ONE_AT_A_TIME,
    ) -> DrainReport:
        """Run what is ready until nothing is, in these queues or in all that the application's tasks have.

        What is due is made ready first: jobs, retries, schedules, jobs whose lease has lapsed. Jobs run one at a time,
        unless `options`, those of the worker whose place this takes, say else. All of it happens in this task and
        thread: plain functions run here too, and so do those with `cpu=True`.

        When a handler raises, its exception is raised here after its job was settled, as a worker settles it, and no
        further job is begun: drain again to go on. With `raise_errors=False` the report has it instead. What a handler
        decides (`snooze`, `retry`, `fail`) is no error. A payload that cannot be read is one. Several at once, of
        handlers that ran together, come as an exception group. Raises `DrainLimitError` after `limit` attempts.
        """
        __tracebackhide__ = True
        report = await self._drained(queues, raise_errors=raise_errors, limit=limit, options=options)
        _raise(report, raise_errors=raise_errors)
        return report

    def drain_sync(
        self,
        *queues: str,
        raise_errors: bool = True,
        limit: int = DEFAULT_DRAIN_LIMIT,
        options: WorkerOptions = _ONE_AT_A_TIME,
    ) -> DrainReport:
        """As `drain`, for plain tests: coroutines run in an event loop that lasts as long as this call."""
        __tracebackhide__ = True
        report = _run(self._drained(queues, raise_errors=raise_errors, limit=limit, options=options), "drain")
        _raise(report, raise_errors=raise_errors)
        return report

    # --- what is enqueued -------------------------------------------------------------------------------------------

    def enqueued(self, task: Task[..., Any] | None = None, *, queue: str | None = None) -> list[EnqueuedJob]:
        """Return the jobs that wait, of one task, of one queue or of all queues, in the order in which they were made.

        What runs, has run or is dead waits no more. Raises `NotUnderTestError` for a task of another application.
        """
        if task is not None:
            self._check_own(task)
        queues = [queue] if queue is not None else self._queues(() if task is None else (task.definition.queue,))
        jobs = [job for each in queues for job in list_enqueued(self.app, each)]
        return sorted((job for job in jobs if task is None or job.task == task.name), key=lambda each: each.job_id)

    @overload
    def assert_enqueued(self, task: Task[..., Any], /) -> list[EnqueuedJob]: ...
    @overload
    def assert_enqueued(self, task: Task[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> list[EnqueuedJob]: ...
    def assert_enqueued(self, task: Task[..., Any], /, *args: Any, **kwargs: Any) -> list[EnqueuedJob]:
        """Assert that at least one matching job is pending or scheduled.

        Args:
            task: The task. Pass `task.options(...)` to also match those options.
            *args: The arguments, as for `enqueue`. With no arguments, every job of the task matches.
            **kwargs: The keyword arguments. Optional arguments that you omit can have any value.

        Returns:
            The matching jobs, oldest first.

        Raises:
            AssertionError: No job matches. The message lists the jobs that are enqueued.
            NotUnderTestError: The task belongs to another application.
        """
        __tracebackhide__ = True
        return self._assert_matches(task, args, kwargs, "a job", lambda count: count > 0)

    @overload
    def assert_enqueued_once(self, task: Task[..., Any], /) -> EnqueuedJob: ...
    @overload
    def assert_enqueued_once(self, task: Task[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> EnqueuedJob: ...
    def assert_enqueued_once(self, task: Task[..., Any], /, *args: Any, **kwargs: Any) -> EnqueuedJob:
        """Assert that exactly one job matches, and return it. Takes the same arguments as `assert_enqueued`."""
        __tracebackhide__ = True
        return self._assert_matches(task, args, kwargs, "exactly one job", lambda count: count == 1)[0]

    @overload
    def assert_not_enqueued(self, task: Task[..., Any], /) -> None: ...
    @overload
    def assert_not_enqueued(self, task: Task[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> None: ...
    def assert_not_enqueued(self, task: Task[..., Any], /, *args: Any, **kwargs: Any) -> None:
        """Assert that no job matches. Takes the same arguments as `assert_enqueued`."""
        __tracebackhide__ = True
        self._assert_matches(task, args, kwargs, "no job", lambda count: count == 0)

    def _assert_matches(
        self,
        task: Task[..., Any],
        args: tuple[object, ...],
        kwargs: Mapping[str, Any],
        expectation: str,
        is_expected_count: Callable[[int], bool],
    ) -> list[EnqueuedJob]:
        __tracebackhide__ = True
        self._check_own(task)
        matcher = JobMatcher(
            task, args, kwargs, now_ms=self.app.session.server_clock.now_ms_sync(), tolerance_ms=self._tolerance_ms
        )
        jobs = list_enqueued(self.app, task.definition.queue)
        matches = [job for job in jobs if matcher.matches(job)]
        if not is_expected_count(len(matches)):
            raise AssertionError(matcher.failure_message(expectation, len(matches), jobs))
        return matches

    def _check_own(self, task: Task[..., Any]) -> None:
        __tracebackhide__ = True
        if not any(own.definition is task.definition for own in self.app.registry):
            raise NotUnderTestError(task.name)

    async def _drained(
        self, queues: tuple[str, ...], *, raise_errors: bool, limit: int, options: WorkerOptions
    ) -> DrainReport:
        drain = Drain(self.app, self._queues(queues), options, limit=limit, clock=self._clock, dice=self._dice)
        return await drain.run(raise_errors=raise_errors)

    def _queues(self, queues: tuple[str, ...]) -> list[str]:
        return sorted(queues or self.app.registry.queues)


class MemoryApp(AppUnderTest):
    """An application in memory. `clock` is its time."""

    _tolerance_ms = 5  # ids run ahead of the clock when many are made in one ms

    def __init__(self, app: EchoMQ, clock: ManualClock) -> None:
        super().__init__(app, clock, NO_JITTER)
        self.clock = clock

    async def run_for(
        self,
        duration: Duration,
        *,
        raise_errors: bool = True,
        limit: int = DEFAULT_DRAIN_LIMIT,
        options: WorkerOptions = _ONE_AT_A_TIME,
    ) -> DrainReport:
        """Let time pass, and drain whenever something is due, at its own instant: as a worker would over that time.

        `clock.advance` and `drain` instead are a worker that was away meanwhile. `limit` counts for all together.
        """
        __tracebackhide__ = True
        report = await self._passed(duration, raise_errors=raise_errors, limit=limit, options=options)
        _raise(report, raise_errors=raise_errors)
        return report

    def run_for_sync(
        self,
        duration: Duration,
        *,
        raise_errors: bool = True,
        limit: int = DEFAULT_DRAIN_LIMIT,
        options: WorkerOptions = _ONE_AT_A_TIME,
    ) -> DrainReport:
        """As `run_for`, for plain tests."""
        __tracebackhide__ = True
        report = _run(self._passed(duration, raise_errors=raise_errors, limit=limit, options=options), "run_for")
        _raise(report, raise_errors=raise_errors)
        return report

    async def _passed(
        self, duration: Duration, *, raise_errors: bool, limit: int, options: WorkerOptions
    ) -> DrainReport:
        end_ms = self.clock.unix_ms() + to_ms("duration", duration)
        report = DrainReport()
        while True:
            try:
                report += await self._drained((), raise_errors=raise_errors, limit=limit - len(report), options=options)
            except DrainLimitError as error:
                raise DrainLimitError(len(report) + error.attempts) from None
            if self.clock.unix_ms() >= end_ms or (raise_errors and report.errors) or _interrupts(report):
                return report
            self.clock.move_to_ms(min(await self._next_ms(end_ms), end_ms))

    async def _next_ms(self, end_ms: int) -> int:
        """Return the next instant at which something is due after now: a job, a lease's end, or a schedule."""
        due: list[int | None] = []
        for queue in self._queues(()):
            jobs = self.app.jobs(queue)
            for name in (SetName.SCHEDULE, SetName.ACTIVE):
                due += [job.at_ms for job in (await jobs.browse(name, limit=_LOOKED_AT)).jobs]
            due += [each.next_at_ms for each in (await self.app.schedules(queue).list(limit=_LOOKED_AT)).schedules]
        now_ms = self.clock.unix_ms()
        return min((each for each in due if each is not None and each > now_ms), default=end_ms)


@contextlib.contextmanager
def memory_app(app: EchoMQ | None = None, *, clock: ManualClock | None = None) -> Iterator[MemoryApp]:
    """Have an application work in memory within the block, with no server, and nothing kept afterwards.

    `app` is the object that a program's modules declare their tasks on; without one, a new one. All that was made with
    it works in memory too: tasks, handles, `jobs`, `lanes`, `schedules`, for asyncio and for plain code, in any number
    of event loops and threads. Blocks can be within one another; the inner one counts.
    """
    app = EchoMQ() if app is None else app
    clock = ManualClock() if clock is None else clock
    server = MemoryServer(clock)
    with app.session_manager.override(fakes=(MemoryAsyncConnector(server), MemorySyncConnector(server)), clock=clock):
        _declare(app)
        yield MemoryApp(app, clock)


@contextlib.contextmanager
def server_app(url: str, app: EchoMQ | None = None) -> Iterator[AppUnderTest]:
    """Have an application use another server within the block; all is as for `memory_app`, but for the clock."""
    app = EchoMQ() if app is None else app
    with allow_test_server(url), app.session_manager.override(url):
        yield AppUnderTest(app, SYSTEM_CLOCK, SYSTEM_RANDOM)


def _declare(app: EchoMQ) -> None:
    """Register the schedules that the code declares, so that their time runs from the beginning of the block."""
    for queue in {declared.queue for declared in app.periodic_registry}:
        with contextlib.suppress(InvalidTaskError):  # a hint cannot be read yet; a drain tells of it
            app.schedules_sync(queue).register_many(
                [declared.to_schedule() for declared in app.periodic_registry.for_queue(queue)]
            )


def _run(drained: "Coroutine[Any, Any, T]", method: str) -> T:
    if _get_running_loop() is not None:
        drained.close()
        raise DrainInLoopError(method)
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:  # it leaves this thread's own loop alone
        return runner.run(drained)


def _interrupts(report: DrainReport) -> tuple[BaseException, ...]:
    return tuple(error for error in report.errors if isinstance(error, KeyboardInterrupt))


def _raise(report: DrainReport, *, raise_errors: bool) -> None:
    __tracebackhide__ = True
    errors = report.errors if raise_errors else _interrupts(report)
    if len(errors) > 1:
        raise BaseExceptionGroup(f"{len(errors)} jobs failed", errors)
    for error in errors:
        raise error
