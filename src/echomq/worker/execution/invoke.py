"""Calls the function of a task with all that it wants: in the loop, in a thread, or by a process.

Runs a task inside the hooks of an application's middleware. Costs nothing where there is none.
"""

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, cast

from echomq._utils.clock import RandomSource
from echomq.client.server_clock import ServerClock
from echomq.errors import ConnectionFailedError, OutcomeUnknownError, ServerError
from echomq.tasks import Backoff, Context, TaskKind, TaskRegistry
from echomq.tasks.middleware import Middleware
from echomq.worker.execution.context import LocalContextBackend, encode_yielded
from echomq.worker.execution.dependencies import Injector
from echomq.worker.execution.prepare import PoisonJobGate
from echomq.worker.execution.process_pool import ProcessPool, order_of, report
from echomq.worker.job import CURRENT_JOB, ActiveJob, Attempt, QueueResources
from echomq.worker.log import LOG
from echomq.worker.outcome import Cancelled, Outcome, reject_awaitable, user_traceback
from echomq.worker.stats import WorkerStats

__all__ = ["Invoker", "MiddlewareChain", "WorkerResources"]


_NOTHING: Final[Mapping[str, object]] = {}


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerResources:
    """What all runs of a worker share. `given` is what the lifespans gave, by type.

    Without `processes` functions with `cpu=True` run in threads as others do.
    """

    registry: TaskRegistry
    threads: ThreadPoolExecutor
    processes: ProcessPool | None
    server_clock: ServerClock
    counts: WorkerStats
    backoff: Backoff
    grace_ms: int
    dice: RandomSource
    given: Mapping[type, object]
    middleware: Sequence[Middleware] = ()
    turns: PoisonJobGate = field(default_factory=PoisonJobGate)


class Invoker:
    """Calls functions for the runs of one queue. Raises `InvalidTaskError` for a task that depends on what it cannot get."""

    def __init__(self, means: WorkerResources, desk: QueueResources) -> None:
        self._means = means
        self._desk = desk
        self._injectors = {task.name: Injector(task.definition, means.given) for task in means.registry}

    def in_loop(self, attempt: Attempt) -> Awaitable[object]:
        """Call a function of the loop with all that it wants, and return what to await for its value."""
        definition = attempt.definition
        injector = self._injectors[definition.name]
        if definition.kind is TaskKind.COROUTINE and injector.is_plain:  # no coroutine stands around the function's own
            args, kwargs = attempt.request.to_call_args(self._injected(attempt, injector))
            return cast("Awaitable[object]", definition.function(*args, **kwargs))
        return self._surrounded(attempt, injector)

    async def _surrounded(self, attempt: Attempt, injector: Injector) -> object:
        value: object = None  # where a provider swallows what the function raises
        async with AsyncExitStack() as stack:
            value = await self._result(attempt, await injector.awaited(self.context(attempt), stack))
        return value  # noqa: RET504 - None where what was raised has been swallowed

    async def _result(self, attempt: Attempt, injected: Mapping[str, object]) -> object:
        args, kwargs = attempt.request.to_call_args(injected)
        result = attempt.definition.function(*args, **kwargs)
        if attempt.definition.kind is TaskKind.GENERATOR:
            await self._stream(attempt, result)
            return None
        return await cast("Awaitable[object]", result)

    async def _stream(self, attempt: Attempt, values: AsyncIterator[object]) -> None:
        """Publish each value that a generator yields as the job's progress."""
        try:
            async for value in values:
                await self._publish(attempt.hold, encode_yielded(attempt.request, value))
        finally:
            close: Callable[[], Awaitable[None]] | None = getattr(values, "aclose", None)
            if close is not None:
                await close()

    async def _publish(self, hold: ActiveJob, progress: bytes) -> None:
        """Tell how far a job is. What the link does not carry is passed over: it is no failure of the task."""
        try:
            answer = await self._desk.jobs.update_progress(hold.job_id, progress, token=hold.token)
        except (ConnectionFailedError, ServerError, OutcomeUnknownError) as error:
            self._means.counts.errors += 1
            LOG.warning("queue %s: how far %r is could not be told: %s", self._desk.jobs.queue, hold, error)
        else:
            hold.check_verdict(answer)

    def in_thread(self, attempt: Attempt) -> object:
        """Call a plain function with all that it wants. `Cancelled`: it was to end before it began."""
        hold, request = attempt.hold, attempt.request
        hold.is_started = True  # from here on nobody cancels it, so whoever did, did before and said so
        if hold.cancelled_by_worker or hold.abort_reason is not None:
            return Cancelled()
        CURRENT_JOB.set(hold)
        injector = self._injectors[attempt.definition.name]
        if injector.is_plain:
            args, kwargs = request.to_call_args(self._injected(attempt, injector))
            return reject_awaitable(request, attempt.definition.function(*args, **kwargs))
        value: object = None  # where a provider swallows what the function raises
        with ExitStack() as stack:
            args, kwargs = request.to_call_args(injector.entered(self.context(attempt), stack))
            value = reject_awaitable(request, attempt.definition.function(*args, **kwargs))
        return value  # noqa: RET504 - None where what was raised has been swallowed

    async def in_process(self, attempt: Attempt, on_begin: Callable[[], None]) -> Outcome:
        """Have a process call a function. `on_begin` is called when it does."""
        hold, means = attempt.hold, self._means
        assert means.processes is not None
        return await means.processes.run(
            order_of(attempt, self._desk, backoff=means.backoff),
            on_begin=on_begin,
            tell=partial(report, self._desk, hold),
            expires_s=attempt.expires_s,
        )

    def _injected(self, attempt: Attempt, injector: Injector) -> Mapping[str, object]:
        return _NOTHING if injector.wants_nothing else injector.plain(self.context(attempt))

    def context(self, attempt: Attempt) -> Context:
        """Return the context of a run, which is made at its first use."""
        if attempt.context is None:
            seat = LocalContextBackend(attempt.hold, self._desk, attempt.request, self._means.given, attempt.checkpoint)
            attempt.context = Context(seat)
        return attempt.context


class MiddlewareChain:
    """The hooks that were overridden, in the order in which they run. True when there is any."""

    __slots__ = ("_afters", "_arounds", "_befores")

    def __init__(self, middleware: Sequence[Middleware]) -> None:
        self._arounds = [each.around for each in middleware if type(each).around is not Middleware.around]
        self._befores = [each.before for each in middleware if type(each).before is not Middleware.before]
        self._afters = [each.after for each in reversed(middleware) if type(each).after is not Middleware.after]

    def __bool__(self) -> bool:
        return bool(self._arounds or self._befores or self._afters)

    async def run(self, context: Context, call: Callable[[], Awaitable[object]]) -> object:
        """Return what `call` returns, or None where a context manager has swallowed what it raised.

        Raises what `call`, `around` and `before` raise.
        """
        value: object = None
        async with AsyncExitStack() as stack:
            for around in self._arounds:
                manager = around(context)
                if isinstance(manager, AbstractAsyncContextManager):
                    await stack.enter_async_context(manager)
                else:
                    stack.enter_context(manager)
            value = await self._between(context, call)
        return value  # noqa: RET504 - None where what was raised has been swallowed

    async def _between(self, context: Context, call: Callable[[], Awaitable[object]]) -> object:
        value: object = None
        error: BaseException | None = None
        try:
            for before in self._befores:
                await _awaited(before(context))
            value = await call()
        except BaseException as raised:
            error = raised
            raise
        finally:
            for after in self._afters:
                await _unharmed(context, after, value, error)
        return value


async def _unharmed(context: Context, after: Callable[..., Any], value: object, error: BaseException | None) -> None:
    try:
        await _awaited(after(context, value, error))
    except KeyboardInterrupt:
        raise
    except BaseException as failure:  # that the run is told to end too: its work is done, and must not be done again
        LOG.error(
            "queue %s: a hook after a run of %s failed, which changes nothing",
            context.queue,
            context.task,
            exc_info=(type(failure), failure, user_traceback(failure.__traceback__)),
        )


async def _awaited(answer: Awaitable[None] | None) -> None:
    if inspect.isawaitable(answer):
        await answer
