"""Runs what is ready, as a worker would, until nothing is ready any more.

    take --> Executor --outcome--> verdict --> tell --> report
     ^ reap, promote, fire                 `-- the error of a handler, raised to the test

What runs a task, judges how it ended and decides what follows is the worker's own. What is missing is all that goes by
itself: nothing is fetched ahead, no lease is renewed, and nothing waits for a time to come.

Runs tasks as a worker does, in the thread of the test, and keeps what they raise.

Runs functions where they are submitted, so that what a test does and what a plain task does share one thread.

A worker runs plain functions in threads, where there is no event loop. So none is to be seen here either: a function
may use `asyncio.run`, and libraries that refuse to block a running loop, such as Django's database layer, do not. A
connection or a transaction that belongs to the test's thread can be used by the task.

What a drain ran, and how each job ended.
"""

import asyncio
import contextlib
from asyncio.events import _get_running_loop, _set_running_loop
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from enum import StrEnum
from types import TracebackType
from typing import Any, Final, ParamSpec, TypeVar

from echomq._utils.clock import Clock, RandomSource
from echomq.app import EchoMQ
from echomq.errors import EchoMQError
from echomq.protocol.ids import JobId
from echomq.protocol.records import Claimed, Paused
from echomq.protocol.validation import MAX_LEASE_MS
from echomq.tasks import Task
from echomq.tasks.serialization.envelope import peek_task_name
from echomq.testing.errors import DrainLimitError
from echomq.worker.acker import AckVerdict, PendingAck, send_ack
from echomq.worker.cancellation import CancellationListener, CancellationTracker
from echomq.worker.execution.dependencies import enter_lifespans
from echomq.worker.execution.executor import Executor, WorkerResources
from echomq.worker.execution.invoke import TaskResolver
from echomq.worker.job import ActiveJob, QueueResources
from echomq.worker.options import WorkerOptions
from echomq.worker.outcome import AckAction, BuryAction, DeferAction, DropAction, RetryAction, resolve_action
from echomq.worker.scheduler import KnownTaskFilter, Scheduler
from echomq.worker.stats import WorkerStats

__all__ = ["AttemptOutcome", "Drain", "DrainReport", "DrainedAttempt", "InlinePool"]


P = ParamSpec("P")
R = TypeVar("R")


class InlinePool(ThreadPoolExecutor):
    """A pool of no threads."""

    def __init__(self) -> None:
        super().__init__(1)  # a thread would be started by the first `submit`, which is replaced

    def submit(self, fn: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> "Future[R]":
        """Run the function now, and return what it gave."""
        future: Future[R] = Future()
        future.set_running_or_notify_cancel()
        loop = _get_running_loop()
        _set_running_loop(None)
        try:
            future.set_result(fn(*args, **kwargs))
        except BaseException as error:
            future.set_exception(error)
        finally:
            _set_running_loop(loop)
        return future


class AttemptOutcome(StrEnum):
    """What became of a job when its attempt ended."""

    COMPLETED = "completed"
    RETRIED = "retried"  # the attempt failed, and the job runs again after a while
    DEFERRED = "postponed"  # the job runs again after a while, and the attempt is not spent
    DEAD = "dead"
    RELEASED = "handed back"  # the drain was broken off: the job is ready again, and the attempt is not spent
    LOST = "refused"  # somebody else decides about the job, or it was removed while it ran


@dataclass(frozen=True, slots=True, kw_only=True)
class DrainedAttempt:
    """One attempt that a drain ran.

    `task` is None where the payload names none. `error` is what its handler raised, and `error_text` what is stored of
    a failure. `retry_in_ms` is after how long the job runs again.
    """

    job_id: JobId
    queue: str
    lane: str | None
    task: str | None
    attempt: int
    outcome: AttemptOutcome
    result: bytes | None = None
    error: BaseException | None = None
    error_text: str | None = None
    retry_in_ms: int | None = None

    def __str__(self) -> str:
        again = "" if self.retry_in_ms is None else f", runs again in {self.retry_in_ms} ms"
        why = "" if self.error_text is None else f": {self.error_text.splitlines()[0]}"
        return (
            f"{self.task or 'a payload of no task'}, {self.job_id} attempt {self.attempt}: {self.outcome}{again}{why}"
        )


@dataclass(frozen=True, slots=True)
class DrainReport:
    """What a drain ran, in the order in which it ended."""

    attempts: tuple[DrainedAttempt, ...] = field(default=())

    def __len__(self) -> int:
        return len(self.attempts)

    def __iter__(self) -> Iterator[DrainedAttempt]:
        return iter(self.attempts)

    def __add__(self, other: "DrainReport") -> "DrainReport":
        return DrainReport(self.attempts + other.attempts)

    def __str__(self) -> str:
        return "\n".join(map(str, self.attempts)) or "nothing was ready"

    @property
    def outcomes(self) -> dict[AttemptOutcome, int]:
        """How many attempts ended in which way."""
        return dict(Counter(each.outcome for each in self.attempts))

    @property
    def errors(self) -> tuple[BaseException, ...]:
        """What handlers raised, but for their decisions (`snooze`, `retry`, `fail`)."""
        return tuple(each.error for each in self.attempts if each.error is not None)

    def for_task(self, task: Task[..., Any]) -> tuple[DrainedAttempt, ...]:
        """Return the attempts of one task."""
        return tuple(each for each in self.attempts if each.task == task.name)


# Nobody renews a lease here, and a handler may move the clock far.
_LEASE_MS: Final = MAX_LEASE_MS


class Drain:
    """One drain of an application's queues.

    `options` are those of the worker whose place it takes: `concurrency` jobs run at once.
    """

    def __init__(
        self,
        app: EchoMQ,
        queues: Sequence[str],
        options: WorkerOptions,
        *,
        limit: int,
        clock: Clock,
        dice: RandomSource,
    ) -> None:
        self._app = app
        self._options = options
        self._limit = limit
        self._clock = clock
        self._dice = dice
        self._news = asyncio.Event()
        self._ended: list[tuple[_DrainedQueue, ActiveJob, AckAction]] = []
        self._queues = queues
        self._lines: list[_DrainedQueue] = []
        self._started = 0
        self._ran: list[DrainedAttempt] = []

    async def run(self, *, raise_errors: bool) -> DrainReport:
        """Run until nothing is ready. With `raise_errors` no more is taken after a handler has raised."""
        self._app.registry.check()
        self._app.periodic_registry.check()
        async with contextlib.AsyncExitStack() as stack:
            means = self._means(await enter_lifespans(self._app.lifespans, stack))
            self._lines = [_DrainedQueue(self, self._app, queue, means, self._options) for queue in self._queues]
            for line in self._lines:
                await line.declare()
            await stack.enter_async_context(self._hearing_cancels())
            try:
                while not (raise_errors and self.errors) and await self._take():
                    await self._settle_next()
                while self._running() or self._ended:
                    await self._settle_next()
            except BaseException:
                await self._break_off()
                raise
            finally:
                for line in self._lines:
                    line.runner.close()
        return DrainReport(tuple(self._ran))

    @property
    def errors(self) -> list[BaseException]:
        """What handlers raised, and what is wrong with payloads."""
        return [each.error for each in self._ran if each.error is not None]

    async def _take(self) -> bool:
        """Begin what is ready while there are slots, a job of each queue in turn. False: nothing runs."""
        missed = 0
        while missed < len(self._lines) and self._running() < self._options.concurrency:
            line = self._lines.pop(0)
            self._lines.append(line)
            claimed = await line.next()
            missed = missed + 1 if claimed is None else 0
            if claimed is not None:
                await self._begin(line, claimed)
        return self._running() > 0 or bool(self._ended)

    async def _begin(self, line: "_DrainedQueue", claimed: Claimed) -> None:
        if self._started >= self._limit:
            await line.jobs.release(claimed.job_id, claimed.token)
            raise DrainLimitError(self._started)
        self._started += 1
        line.runner.start(
            ActiveJob.from_claim(claimed, deadline_ms=self._clock.monotonic_ms() + _LEASE_MS, queue=line.queue)
        )

    def _running(self) -> int:
        return sum(len(line.runner.running) for line in self._lines)

    # --- endings ----------------------------------------------------------------------------------------------------

    def note(self, line: "_DrainedQueue", hold: ActiveJob, outcome: AckAction) -> None:
        """Take note that a handler has ended."""
        if not hold.is_resolved:
            hold.is_resolved = True
            self._ended.append((line, hold, outcome))
        self._news.set()

    async def _settle_next(self) -> None:
        """Wait for an ending, and tell all that there are."""
        if not self._ended:
            self._news.clear()
            await self._news.wait()
        while self._ended:
            await self._settle(*self._ended.pop(0))

    async def _settle(self, line: "_DrainedQueue", hold: ActiveJob, outcome: AckAction) -> None:
        what = resolve_action(hold, outcome, now_ms=self._clock.monotonic_ms())
        answer = None if isinstance(what, DropAction) else await send_ack(line.jobs, PendingAck(hold, what))
        error = line.raised.pop(hold, None) or self._misread(hold)
        ran = _ran(line.queue, hold, outcome, what, answer, error)
        if error is not None:
            error.__traceback__ = _of_the_task(error.__traceback__)
            error.add_note(f"echomq: {ran}")
        self._ran.append(ran)

    def _misread(self, hold: ActiveJob) -> EchoMQError | None:
        """Return what is wrong with a payload that could not be run at all."""
        if hold.is_started:
            return None
        try:
            self._app.registry.decode(hold.payload)
        except EchoMQError as error:
            return error
        return None

    @contextlib.asynccontextmanager
    async def _hearing_cancels(self) -> AsyncIterator[None]:
        """Have a job end that somebody cancels while it runs, as the worker does."""
        queues = [line.queue for line in self._lines]
        if not queues:
            yield
            return
        cancels = CancellationListener([line.wishes for line in self._lines], self._app.session.create_pubsub)
        async with cancels:
            yield

    async def _break_off(self) -> None:
        """Cancel what runs, and hand it back: what has ended within the worker's patience."""
        for line in self._lines:
            for hold in list(line.runner.running):
                line.runner.cancel(hold, "the drain was broken off")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._options.cancel_timeout_ms / 1000):
                for line in self._lines:
                    await line.runner.wait_idle()
        with contextlib.suppress(EchoMQError):  # what made it break off is told
            while self._ended:
                await self._settle(*self._ended.pop(0))

    def _means(self, given: Mapping[type, object]) -> WorkerResources:
        return WorkerResources(
            resolver=TaskResolver(self._app.registry, given),
            threads=InlinePool(),
            processes=None,
            server_clock=self._app.session.server_clock,
            stats=WorkerStats(),
            options=self._options,
            rng=self._dice,
            lifespan_resources=given,
            middleware=self._app.middleware,
        )


class _DrainedQueue:
    """One queue that is drained."""

    def __init__(self, drain: Drain, app: EchoMQ, queue: str, means: WorkerResources, options: WorkerOptions) -> None:
        self.queue = queue
        self.jobs = app.jobs(queue)
        self._options = options
        self._schedules = app.schedules(queue)
        self._declared = [declared.to_schedule() for declared in app.periodic_registry.for_queue(queue)]
        strangers = KnownTaskFilter(queue, frozenset(task.name for task in app.registry))
        self._firing = Scheduler(
            self._schedules, means.stats, batch_size=options.maintenance_batch_size, task_filter=strangers
        )
        desk = QueueResources(self.jobs, lambda: app.jobs_sync(queue))
        self.raised: dict[ActiveJob, BaseException] = {}
        self.runner = Executor(
            means,
            desk,
            on_error=self.raised.__setitem__,
            on_finished=lambda hold, outcome: drain.note(self, hold, outcome),
        )
        self.wishes = CancellationTracker(self.jobs, self.runner)

    async def declare(self) -> None:
        """Register the schedules that the code declares, as a worker does when it starts."""
        if self._declared:
            await self._schedules.register_many(self._declared)

    async def next(self) -> Claimed | None:
        """Make ready whatever is due, and take the next job. None: there is none, or the queue is paused."""
        await self._catch_up()
        while True:
            taken = await self.jobs.take(lease_ms=_LEASE_MS, size=1)
            if isinstance(taken, Paused):
                return None
            if taken.jobs:
                return taken.jobs[0]
            if not taken.more or taken.full:
                return None

    async def _catch_up(self) -> None:
        """Take back lapsed leases, make due jobs ready, and fire what repeats."""
        options, is_more = self._options, True
        while is_more:
            reaped = await self.jobs.reap(limit=options.maintenance_batch_size, max_attempts=options.max_attempts)
            promoted = await self.jobs.promote(limit=options.maintenance_batch_size)
            fired = await self._firing.step()
            is_more = reaped.more or promoted.more or (fired.more and fired.moved)


def _ran(
    queue: str,
    hold: ActiveJob,
    outcome: AckAction,
    what: AckAction | DropAction,
    answer: AckVerdict | None,
    error: BaseException | None,
) -> DrainedAttempt:
    fate = _fate_of(what, answer)
    return DrainedAttempt(
        job_id=hold.job_id,
        queue=queue,
        lane=hold.lane,
        task=peek_task_name(hold.payload),
        attempt=hold.token,
        outcome=fate,
        result=getattr(outcome, "result", None) if fate is AttemptOutcome.COMPLETED else None,
        error=error,
        error_text=what.error if isinstance(what, RetryAction | BuryAction) else None,
        retry_in_ms=what.delay_ms
        if isinstance(what, RetryAction | DeferAction) and fate in (AttemptOutcome.RETRIED, AttemptOutcome.DEFERRED)
        else None,
    )


_FATES: Final = {
    "Completed": AttemptOutcome.COMPLETED,
    "Scheduled": AttemptOutcome.RETRIED,
    "Delayed": AttemptOutcome.DEFERRED,
    "Dead": AttemptOutcome.DEAD,
    "Released": AttemptOutcome.RELEASED,
}


def _fate_of(what: AckAction | DropAction, answer: AckVerdict | None) -> AttemptOutcome:
    return (
        AttemptOutcome.LOST if isinstance(what, DropAction) else _FATES.get(type(answer).__name__, AttemptOutcome.LOST)
    )


def _of_the_task(trace: TracebackType | None) -> TracebackType | None:
    """Return a traceback from where the task's code begins, or all of it where none of that is in it."""
    own = trace
    while own is not None and own.tb_frame.f_globals.get("__name__", "").startswith("echomq.worker."):
        own = own.tb_next
    return own or trace
