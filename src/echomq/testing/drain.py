"""Runs what is ready, as a worker would, until nothing is ready any more.

    take --> InlineRunner --outcome--> verdict --> tell --> report
     ^ reap, promote, fire                 `-- the error of a handler, raised to the test

What runs a task, judges how it ended and decides what follows is the worker's own. What is missing is all that goes by
itself: nothing is fetched ahead, no lease is renewed, and nothing waits for a time to come.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping, Sequence
from types import TracebackType
from typing import Final

from echomq.app import EchoMQ
from echomq.clock import Clock, RandomSource
from echomq.errors import DrainLimitError, EchoMQError
from echomq.records import Claimed, Paused
from echomq.tasks.envelope import peek_task_name
from echomq.testing.inline import InlinePool
from echomq.testing.report import AttemptOutcome, DrainedAttempt, DrainReport
from echomq.testing.runner import InlineRunner
from echomq.transitions.checks import MAX_LEASE_MS
from echomq.worker.calling import WorkerResources
from echomq.worker.cancels import CancellationListener, CancellationTracker
from echomq.worker.context import QueueResources
from echomq.worker.counts import WorkerStats
from echomq.worker.firing import Scheduler
from echomq.worker.hold import ActiveJob
from echomq.worker.ledger import AckVerdict, PendingAck
from echomq.worker.lifespans import enter_lifespans
from echomq.worker.options import WorkerOptions
from echomq.worker.settle import send_ack
from echomq.worker.strangers import KnownTaskFilter
from echomq.worker.verdict import AckAction, BuryAction, DeferAction, DropAction, Outcome, RetryAction, resolve_action

__all__ = ["Drain"]

# Nobody renews a lease here, and a handler may move the clock far.
_LEASE_MS: Final = MAX_LEASE_MS
_LAST_WORDS_MS: Final = 1_000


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
        self._ended: list[tuple[_DrainedQueue, ActiveJob, Outcome]] = []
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
        line.runner.start(ActiveJob.from_claim(claimed, deadline_ms=self._clock.monotonic_ms() + _LEASE_MS))

    def _running(self) -> int:
        return sum(len(line.runner.running) for line in self._lines)

    # --- endings ----------------------------------------------------------------------------------------------------

    def note(self, line: "_DrainedQueue", hold: ActiveJob, outcome: Outcome) -> None:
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

    async def _settle(self, line: "_DrainedQueue", hold: ActiveJob, outcome: Outcome) -> None:
        what = resolve_action(hold, outcome, self._options, self._dice, now_ms=self._clock.monotonic_ms())
        answer = None if isinstance(what, DropAction) else await send_ack(line.jobs, PendingAck(hold, what))
        error = line.runner.raised.pop(hold, None) or self._misread(hold)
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
        cancels = CancellationListener([line.wishes for line in self._lines], lambda: self._app.new_cancels(queues))
        cancels.start()
        try:
            yield
        finally:
            cancels.stop()
            await cancels.join(timeout_ms=_LAST_WORDS_MS)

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
            registry=self._app.registry,
            threads=InlinePool(),
            processes=None,
            server_clock=self._app.server_clock,
            counts=WorkerStats(),
            backoff=self._options.retry,
            grace_ms=self._options.cancel_timeout_ms,
            dice=self._dice,
            given=given,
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
        strangers = KnownTaskFilter(queue, frozenset(task.name for task in means.registry))
        self._firing = Scheduler(
            self._schedules, means.counts, maintenance_batch_size=options.maintenance_batch_size, task_filter=strangers
        )
        desk = QueueResources(self.jobs, lambda: app.jobs_sync(queue))
        self.runner = InlineRunner(means, desk, on_end=lambda hold, outcome: drain.note(self, hold, outcome))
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
    outcome: Outcome,
    what: AckAction,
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


def _fate_of(what: AckAction, answer: AckVerdict | None) -> AttemptOutcome:
    return (
        AttemptOutcome.LOST if isinstance(what, DropAction) else _FATES.get(type(answer).__name__, AttemptOutcome.LOST)
    )


def _of_the_task(trace: TracebackType | None) -> TracebackType | None:
    """Return a traceback from where the task's code begins, or all of it where none of that is in it."""
    own = trace
    while own is not None and own.tb_frame.f_globals.get("__name__", "").startswith("echomq.worker."):
        own = own.tb_next
    return own or trace
