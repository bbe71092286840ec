"""Runs the jobs of tasks: each function where it belongs, and judges how it ended.

    prelude --Attempt--> coroutine in the loop | function in a thread | order to a process --> judge --> Outcome

Whatever a task raises or returns stays here, as in `run`. A run that takes longer than it may is told to end: a
coroutine is cancelled, a process killed, a function can look at `Context.cancelled`. What has not ended after a grace
is taken for failed, so that the job runs again elsewhere; its slot stays taken for as long as the handler really runs.

Runs one job and catches what happens: every way in which a handler can end becomes an `Outcome`.

Coroutine handlers run as tasks of the event loop, plain functions in a pool of as many threads as there are slots.
Whatever a handler raises or returns stays here (weakness W29 of the protocol), with one exception: a KeyboardInterrupt
in the event loop may be the user's Ctrl-C, which Python raises in whatever runs at that moment. Unless the loop handles
SIGINT, so that Ctrl-C raises nothing, the worker is told, which ends in order and raises it. The attempt fails in any
case: a job that raises it each time must not end one worker after the other for ever.

The handlers that run now, whatever they are: which, when none does, and how each ended.

Coroutines run as tasks of the event loop, plain functions in threads, and what computes for long in processes. Whoever
begins a run says here that it has begun and ended, in the loop.
"""

import asyncio
import inspect
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import Any, ClassVar, Final, cast

from echomq._utils.aio import create_lazy_task
from echomq.tasks import TaskKind
from echomq.worker.execution.coroutines import Crew
from echomq.worker.execution.invoke import Invoker, MiddlewareChain, WorkerResources
from echomq.worker.execution.prepare import JobPreparer
from echomq.worker.execution.process_pool import RemoteControlFlow, RemoteTaskError, value_elsewhere
from echomq.worker.execution.thread_pool import ThreadPool
from echomq.worker.execution.timeouts import TimeoutTracker
from echomq.worker.job import CURRENT_JOB, ActiveJob, Attempt, QueueResources, RawContext
from echomq.worker.log import LOG
from echomq.worker.outcome import (
    Buried,
    Cancelled,
    Outcome,
    Postponed,
    Raised,
    Returned,
    action_for_cancellation,
    action_for_error,
    action_for_result,
    format_error,
    is_cancellation,
    is_decision,
    refused_result,
)

__all__ = ["BaseExecutor", "Executor", "RawExecutor", "RawHandler"]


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


# Runs share tasks, so a cancel that another run left behind may hit one that has done nothing wrong: it runs again and
# the attempt does not count. A run that cancels itself each time must end, so that holds only while few did not count.
_STRAY_CANCELS_MAX: Final = 3
_STRAY_CANCEL_WAIT_MS: Final = 1_000


class Executor(BaseExecutor):
    """Runs the tasks of a registry. Raises `InvalidTaskError` for one that depends on what it cannot be given."""

    tells_begun = True

    def __init__(
        self,
        means: WorkerResources,
        desk: QueueResources,
        *,
        on_end: Callable[[ActiveJob, Outcome], None],
        on_interrupt: Callable[[KeyboardInterrupt], None] | None = None,
    ) -> None:
        super().__init__(on_end=on_end, on_interrupt=on_interrupt)
        self._means = means
        self._desk = desk
        self._caller = Invoker(means, desk)
        self._hooks = MiddlewareChain(means.middleware)
        self._is_hooked = bool(self._hooks)
        self._overtime = TimeoutTracker(self._late)
        self._grace = TimeoutTracker(self._still_late)
        self._attempts: dict[ActiveJob, Attempt] = {}
        self._overdue: dict[ActiveJob, bool] = {}  # and whether it was taken for failed
        self._crew = Crew(self._steps, self._waits)
        self._threads = ThreadPool(means.threads, desk.jobs.queue)
        self._around_threads: set[asyncio.Task[None]] = set()
        self._prelude = JobPreparer(
            means.registry,
            desk.jobs,
            means.server_clock,
            self.running,
            turns=means.turns,
            backoff=means.backoff,
            dice=means.dice,
            on_ready=self._ready,
            on_end=self._end,
            on_interrupt=self._end_and_interrupt,
        )

    def close(self) -> None:
        """Take no more jobs. Does not wait for threads that are still in a handler."""
        self._overtime.close()
        self._grace.close()
        self._prelude.close()
        for hold in list(self.running):
            if hold.asyncio_task is None and hold.cancel is not None:
                hold.cancel("the worker has ended")  # so that the thread does not call a loop that may be closed

    # --- the run ----------------------------------------------------------------------------------------------------

    def _begin(self, hold: ActiveJob) -> None:
        if hold.token == 1:
            self._crew.add(hold)  # which reads its payload as well: a load of them must not hold up the loop
        else:
            self._prelude.ask(hold)

    def _ready(self, attempt: Attempt) -> None:
        """Have an attempt run that something was asked for first."""
        self._attempts[attempt.hold] = attempt
        self._crew.add(attempt.hold)

    def _steps(self, hold: ActiveJob) -> Coroutine[Any, None, None] | None:
        """Return what runs a hold in the loop. None: it runs elsewhere, or nothing is left to be run."""
        attempt = self._attempts.get(hold)
        if attempt is None:
            attempt = self._prelude.read(hold) if hold in self.running else None
            if attempt is None:
                return None
            self._attempts[hold] = attempt
        elif hold.abort_reason is not None:
            self._end(hold, self._told_to_end(attempt))
            return None
        definition = attempt.definition
        hold.task_name = definition.name
        if definition.kind is TaskKind.COROUTINE or definition.kind is TaskKind.GENERATOR:
            return self._in_loop(attempt)
        try:
            self._run_elsewhere(attempt)
        except Exception as error:  # a bug, or a machine that is out of something: it must not keep the slot for ever
            self._end(hold, self._failed(attempt, error))
        return None

    def _waits(self, hold: ActiveJob, spent_s: float) -> None:
        """Watch a coroutine from its first wait on."""
        attempt = self._attempts.get(hold)
        if attempt is not None and attempt.timeout_ms is not None:
            attempt.is_watched = True
            self._overtime.add(hold, attempt.timeout_ms, spent_s=spent_s)

    def _run_elsewhere(self, attempt: Attempt) -> None:
        hold, kind = attempt.hold, attempt.definition.kind
        # To wait for a process is no time of the task's; its hooks are.
        waits = kind is TaskKind.PROCESS and self._means.processes is not None
        if attempt.timeout_ms is not None and (not waits or self._is_hooked):
            attempt.is_watched = True
            self._overtime.add(hold, attempt.timeout_ms)
        match kind:
            case TaskKind.PROCESS if self._means.processes is not None:
                hold.asyncio_task = create_lazy_task(self._loop, self._in_process(attempt))
                hold.cancel = hold.asyncio_task.cancel
            case _ if self._is_hooked:
                around = create_lazy_task(self._loop, self._around_thread(attempt))
                self._around_threads.add(around)  # a loop holds its tasks weakly
                around.add_done_callback(self._around_threads.discard)
                around.add_done_callback(lambda _: self._end(hold, self._never_begun(attempt)))  # where it never began
                hold.cancel = around.cancel
            case _:
                future = self._submit(partial(self._in_thread, attempt))
                future.add_done_callback(partial(self._thread_done, hold))
                hold.cancel = future.cancel

    # --- in the loop ------------------------------------------------------------------------------------------------

    async def _in_loop(self, attempt: Attempt) -> None:
        hold = attempt.hold
        hold.is_started = True
        if hold.abort_reason is not None:
            self._end(hold, self._told_to_end(attempt))
            return
        CURRENT_JOB.set(hold)
        outcome: Outcome
        try:
            if self._is_hooked:
                outcome = await self._hooked(attempt, partial(self._caller.in_loop, attempt))
            else:
                outcome = self._answered(attempt, await self._caller.in_loop(attempt))
        except asyncio.CancelledError as error:
            outcome = self._cancelled(attempt, error)
        except KeyboardInterrupt as error:
            self._end_and_interrupt(hold, self._failed(attempt, error), error)
            return
        except BaseException as error:
            outcome = self._failed(attempt, error)
        self._end(hold, outcome)

    # --- in a thread ------------------------------------------------------------------------------------------------

    def _submit(self, work: Callable[[], Any]) -> "asyncio.Future[Any]":
        return self._threads.submit(partial(copy_context().run, work))

    def _in_thread(self, attempt: Attempt) -> Outcome:
        try:
            ended = self._caller.in_thread(attempt)
            return self._never_begun(attempt) if isinstance(ended, Cancelled) else self._answered(attempt, ended)
        except BaseException as error:
            return self._failed(attempt, error)

    def _thread_done(self, hold: ActiveJob, future: "asyncio.Future[Outcome]") -> None:
        if not future.cancelled():
            self._end(hold, future.result())
        elif (attempt := self._attempts.get(hold)) is not None:
            self._end(hold, self._never_begun(attempt))
        else:
            self._end(hold, Cancelled())

    async def _around_thread(self, attempt: Attempt) -> None:
        """Run the hooks in the loop, and the function inside them in a thread."""
        CURRENT_JOB.set(attempt.hold)
        _runs_in_loop(attempt.hold)
        outcome: Outcome
        try:
            outcome = await self._hooked(attempt, partial(self._thread_value, attempt))
        except asyncio.CancelledError as error:
            outcome = self._cancelled(attempt, error)
        except BaseException as error:
            outcome = self._failed(attempt, error)
        self._end(attempt.hold, outcome)

    async def _thread_value(self, attempt: Attempt) -> object:
        hold = attempt.hold
        hold.asyncio_task, hold.is_started = None, False  # until the thread says so
        future = self._submit(partial(_caught, partial(self._caller.in_thread, attempt)))
        hold.cancel = future.cancel
        try:
            value, error = await future
        finally:
            _runs_in_loop(hold)
        if error is not None:
            raise error
        if isinstance(value, Cancelled):  # it was to end as its thread began, so it never did
            raise asyncio.CancelledError(hold.abort_reason or "")
        return value

    # --- in a process -----------------------------------------------------------------------------------------------

    async def _in_process(self, attempt: Attempt) -> None:
        hold = attempt.hold
        hold.is_started = hold.is_awaiting_process = True
        CURRENT_JOB.set(hold)
        outcome: Outcome
        try:
            if self._is_hooked:
                outcome = await self._hooked(attempt, partial(self._process_value, attempt))
            else:
                outcome = await self._process_outcome(attempt)
        except asyncio.CancelledError as error:
            outcome = self._cancelled(attempt, error)
        except (RemoteTaskError, RemoteControlFlow) as error:
            outcome = error.outcome
        except BaseException as error:
            outcome = self._failed(attempt, error)
        self._end(hold, outcome)

    async def _process_value(self, attempt: Attempt) -> object:
        if attempt.timeout_ms is not None:
            self._overtime.discard(attempt.hold, attempt.timeout_ms)
        return value_elsewhere(attempt.request, await self._process_outcome(attempt))

    def _process_outcome(self, attempt: Attempt) -> Awaitable[Outcome]:
        return self._caller.in_process(attempt, partial(self._began_in_process, attempt))

    def _began_in_process(self, attempt: Attempt) -> None:
        """Count the time from here on: a job may have waited for a process."""
        attempt.hold.is_awaiting_process = False
        if attempt.timeout_ms is not None:
            attempt.is_watched = True
            self._overtime.add(attempt.hold, attempt.timeout_ms)

    # --- around it --------------------------------------------------------------------------------------------------

    async def _hooked(self, attempt: Attempt, call: Callable[[], Awaitable[object]]) -> Outcome:
        """Run a function inside the hooks. They are told as well of a value that is no result."""
        ended: list[Outcome] = []

        async def judged() -> object:
            value = await call()
            ended.append(self._answered(attempt, value))
            return value

        await self._hooks.run(self._caller.context(attempt), judged)
        return ended[0] if ended else self._answered(attempt, None)  # a hook has swallowed what was raised

    def _end(self, hold: ActiveJob, outcome: Outcome) -> None:
        attempt = self._attempts.pop(hold, None)
        if attempt is not None and attempt.is_watched:
            self._overtime.discard(hold, attempt.timeout_ms or 0)
            self._grace.discard(hold, self._means.grace_ms)
            self._note_ended(hold)
            self._means.turns.release(hold)
        super()._end(hold, outcome)

    # --- how it ends ------------------------------------------------------------------------------------------------

    def _answered(self, attempt: Attempt, value: object) -> Outcome:
        """Return the outcome of a run that returned.

        One that knew that it was to end, and brings nothing, has left its work: `if ctx.cancelled: return`.
        """
        if value is None and attempt.hold.abort_observed:
            return self._never_begun(attempt)
        return action_for_result(attempt.request, value)

    def _failed(self, attempt: Attempt, error: BaseException) -> Outcome:
        """Return the outcome of a run that raised. That it was told to end overrules its policy, but no decision."""
        hold = attempt.hold
        if hold.abort_reason is not None and is_cancellation(hold.abort_reason):
            return Buried(hold.abort_reason)
        if hold.cancelled_by_worker and hold.abort_observed and not is_decision(error):
            return Cancelled()
        return self._judged(attempt, error)

    def _judged(self, attempt: Attempt, error: BaseException) -> Outcome:
        means = self._means
        return action_for_error(attempt.definition.policy, error, attempt.spent, means.dice, means.backoff)

    def _cancelled(self, attempt: Attempt, error: asyncio.CancelledError) -> Outcome:
        hold = attempt.hold
        if hold.abort_reason is not None:
            return self._told_to_end(attempt)
        if hold.cancelled_by_worker:
            return Cancelled()
        task = asyncio.current_task()
        if task is not None and task.cancelling() and hold.token - attempt.spent < _STRAY_CANCELS_MAX:
            queue = self._desk.jobs.queue
            LOG.warning("queue %s: %r was cancelled by code of the program, and is put off", queue, hold)
            return Postponed(_STRAY_CANCEL_WAIT_MS)
        return self._failed(attempt, error)

    def _never_begun(self, attempt: Attempt) -> Outcome:
        return Cancelled() if attempt.hold.abort_reason is None else self._told_to_end(attempt)

    def _told_to_end(self, attempt: Attempt) -> Outcome:
        """Return the outcome of a run that was told to end for a reason of its own."""
        return self._failed(attempt, TimeoutError(attempt.hold.abort_reason))

    def handle_cancellation(self, hold: ActiveJob, reason: str) -> None:
        """End a run since somebody cancelled the job: it is dead then. A function can only be told."""
        attempt = self._attempts.get(hold)
        was_told, hold.abort_reason = hold.abort_reason is not None, action_for_cancellation(reason).error
        if hold in self.waiting:
            self._on_end(hold, action_for_cancellation(reason))
        elif attempt is None:
            self._end(hold, action_for_cancellation(reason))
        elif not was_told:  # one whose time is over is ending already
            self._tell(attempt)

    def _late(self, hold: ActiveJob, limit_ms: int) -> None:
        attempt = self._attempts.get(hold)
        if attempt is None or hold.abort_reason is not None or hold.cancelled_by_worker:
            return
        hold.abort_reason = f"the task {attempt.definition.name} took longer than the {limit_ms} ms that it may"
        if (
            hold.asyncio_task is None and hold.is_started
        ):  # in a thread, where nothing but the function itself can end it
            self._note_overdue(hold, is_given_up=False)
            LOG.warning(
                "queue %s: %r still runs, and keeps its slot: %s. It has failed unless it ends within %d ms",
                self._desk.jobs.queue,
                hold,
                hold.abort_reason,
                self._means.grace_ms,
            )
        self._tell(attempt)

    def _tell(self, attempt: Attempt) -> None:
        """Have a run end that was told why, and give it up when it has not ended after a grace."""
        hold = attempt.hold
        attempt.is_watched = True
        self._grace.add(hold, self._means.grace_ms)
        if hold.cancel is not None and (hold.asyncio_task is not None or not hold.is_started):
            hold.abort_observed = True
            hold.cancel(hold.abort_reason or "")
            if hold.asyncio_task is not None and not hold.is_started:
                self._end(hold, self._told_to_end(attempt))  # a task cancelled before its first step runs nothing

    def _still_late(self, hold: ActiveJob, _limit_ms: int) -> None:
        """Decide about an attempt whose handler does not end. Its slot is free when it does."""
        attempt = self._attempts.get(hold)
        if attempt is None or hold.is_resolved:
            return
        self._note_overdue(hold, is_given_up=True)
        LOG.error(
            "queue %s: %r does not end: %s; it keeps a slot until it does, and its result will be refused",
            self._desk.jobs.queue,
            hold,
            hold.abort_reason,
        )
        self._on_end(hold, self._told_to_end(attempt))

    def _note_overdue(self, hold: ActiveJob, *, is_given_up: bool) -> None:
        self._means.counts.stuck += hold not in self._overdue
        self._overdue[hold] = is_given_up

    def _note_ended(self, hold: ActiveJob) -> None:
        if hold in self._overdue:
            what = "its result is refused" if self._overdue.pop(hold) or hold.is_resolved else "in time for its result"
            LOG.warning("queue %s: %r has ended at last, %s: its slot is free", self._desk.jobs.queue, hold, what)


def _runs_in_loop(hold: ActiveJob) -> None:
    """Note that the task that calls this runs for an attempt, and can be cancelled."""
    hold.asyncio_task = asyncio.current_task()
    hold.cancel = None if hold.asyncio_task is None else hold.asyncio_task.cancel
    hold.is_started = True


def _caught(work: Callable[[], object]) -> tuple[object, BaseException | None]:
    try:
        return work(), None
    except BaseException as error:
        return None, error


RawHandler = Callable[[RawContext], Awaitable[bytes | None]] | Callable[[RawContext], bytes | None]

_OUTSIDE_CANCEL: Final = "asyncio.CancelledError: the handler was cancelled, though not by the worker"


class RawExecutor(BaseExecutor):
    """Runs one function for all jobs."""

    def __init__(
        self,
        handler: RawHandler,
        desk: QueueResources,
        *,
        threads: int,
        on_end: Callable[[ActiveJob, Outcome], None],
        on_interrupt: Callable[[KeyboardInterrupt], None] | None = None,
    ) -> None:
        super().__init__(on_end=on_end, on_interrupt=on_interrupt)
        self._handler = handler
        self._desk = desk
        self._pool = None if _is_coroutine(handler) else ThreadPoolExecutor(threads, thread_name_prefix="echomq-job")
        self._threads = None if self._pool is None else ThreadPool(self._pool, desk.jobs.queue)
        self._crew = Crew(self._in_loop)

    @property
    def in_loop(self) -> bool:
        """Whether handlers run in the event loop."""
        return self._pool is None

    def _begin(self, hold: ActiveJob) -> None:
        if self._threads is None:
            self._crew.add(hold)
            return
        future = self._threads.submit(partial(copy_context().run, self._in_thread, hold))
        future.add_done_callback(partial(self._thread_done, hold))
        hold.cancel = future.cancel

    def close(self) -> None:
        """Take no more jobs. Does not wait for threads that are still in a handler."""
        if self._pool is None:
            return
        for hold in list(self.running):
            if hold.cancel is not None:
                hold.cancel("the worker has ended")  # so that the thread does not call a loop that may be closed
        self._pool.shutdown(wait=False, cancel_futures=True)

    async def _in_loop(self, hold: ActiveJob) -> None:
        hold.is_started = True
        CURRENT_JOB.set(hold)
        outcome: Outcome
        try:
            handler = cast("Callable[[RawContext], Awaitable[bytes | None]]", self._handler)
            outcome = _judged(await handler(RawContext(hold, self._desk)))
        except asyncio.CancelledError:
            outcome = Cancelled() if hold.cancelled_by_worker else Raised(_OUTSIDE_CANCEL)
        except KeyboardInterrupt as error:
            self._end_and_interrupt(hold, Raised(format_error(error)), error)
            return
        except BaseException as error:
            outcome = Raised(format_error(error))
        self._end(hold, outcome)

    def _in_thread(self, hold: ActiveJob) -> Outcome:
        hold.is_started = True
        if hold.cancelled_by_worker:
            return Cancelled()
        CURRENT_JOB.set(hold)
        try:
            handler = cast("Callable[[RawContext], bytes | None]", self._handler)
            return _judged(handler(RawContext(hold, self._desk)))
        except BaseException as error:
            return Raised(format_error(error))

    def _thread_done(self, hold: ActiveJob, future: "asyncio.Future[Outcome]") -> None:
        self._end(hold, Cancelled() if future.cancelled() else future.result())


def _is_coroutine(handler: RawHandler) -> bool:
    return inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(getattr(handler, "__call__", None))  # noqa: B004


def _judged(result: object) -> Outcome:
    if result is None or type(result) is bytes:
        return Returned(result)
    if inspect.iscoroutine(result):
        result.close()
    return Buried(refused_result(result))
