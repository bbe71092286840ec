"""Calls the middleware hooks that cannot affect a job: those for its outcome, and the process hooks.

The outcome hooks, such as `on_success` and `on_failure`, run in the background once the server has answered the job's
acknowledgement. They follow that answer instead of the task's exception. The server decides whether a job has attempts
left, and it accepts one acknowledgement per attempt, so a hook runs once however the attempt ended.

If a task process has kept the attempt for its hooks, the job has a `KeptAttempt`, and the hooks run in that process.

The process hooks run when a process starts and stops. An exception from any hook is logged and otherwise ignored.
"""

import asyncio
import inspect
from collections.abc import Callable, Collection, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Literal, NamedTuple

import msgspec

from echomq._failures.remote import ExceptionInfo
from echomq.engine.tasks.context import Context, ContextBackend, LaneScope
from echomq.engine.tasks.middleware import DiscardedJob, MiddlewareStack
from echomq.engine.worker.attempt.outcome import AckAction, BuryAction, RetryAction
from echomq.engine.worker.execution.ambient import copy_decimal_context, new_flask_context
from echomq.engine.worker.execution.thread_pool import ThreadPool
from echomq.engine.worker.job import CURRENT_JOB, ActiveJob, Attachment, has_only_expired
from echomq.engine.worker.telemetry import sentry
from echomq.engine.worker.telemetry.log import LOG
from echomq.engine.worker.tracebacks import user_traceback
from echomq.errors import DecodeError, JobFailedError, ending_detail
from echomq.protocol.notices.records import DiscardReason

_Hook = Callable[..., Any]
_Outcome = Literal["on_success", "on_retry", "on_failure", "on_discard"]
_Failures = list[tuple[_Hook, BaseException]]
_HandedOver = asyncio.Future[Collection[str]] | None


class EncodedResult(NamedTuple):
    """A return value from a task process, which is only decoded if a hook needs it."""

    data: bytes | None


class HookCall(msgspec.Struct, frozen=True, array_like=True):
    """Tells a task process which hooks are due for an attempt that it has kept.

    Attributes:
        error: The exception, if it has arisen in the worker process, as for a result that is too large.
        reason: For `on_discard`, why the job was discarded.
    """

    job_id: str
    hook: _Outcome
    error: ExceptionInfo | None = None
    reason: DiscardReason | None = None
    detail: str = ""


class KeptAttempt(Attachment):
    """Marks an attempt whose task process is waiting to run the hooks."""

    has_dependents = True

    def hand_over(self, call: HookCall, error: BaseException | None) -> "asyncio.Future[Collection[str]]":
        """Have the process run its hooks. The future gets the `hook_name` of those that must not run again."""
        raise NotImplementedError


class CallbackRunner:
    """Calls the application's hooks or callbacks, such as validators, in a thread.

    The middleware's `after_hooks` follow each call in the same thread, which lets Django close its connections.
    """

    def __init__(self, middleware: MiddlewareStack, threads: ThreadPool) -> None:
        self._after_hooks = middleware.cleanups()
        self._threads = threads

    async def run[T](self, job: ActiveJob | None, function: Callable[[], T]) -> T:
        """Return the function's result. Cancelling the caller does not stop a function that is running."""
        return await self._threads.run(partial(self._call, job, function))

    def submit[T](self, job: ActiveJob, function: Callable[[], T], then: Callable[[ActiveJob, T], None]) -> None:
        """Like `run`, but pass the result to `then` on the event loop. The function must not raise."""

        def on_done(_argument: None, result: T | BaseException) -> None:
            if isinstance(result, BaseException):
                raise result
            then(job, result)

        self._threads.submit(lambda _: self._call(job, function), None, on_done)

    def _call[T](self, job: ActiveJob | None, function: Callable[[], T]) -> T:
        CURRENT_JOB.set(job)
        sentry.enter_scope(job)
        try:
            with LaneScope(None if job is None else job.lane):
                return function()
        finally:
            _call_all(self._after_hooks)


class OutcomeHooks:
    """Runs the `on_success`, `on_retry`, `on_failure` and `on_discard` hooks of one queue in the background.

    Attributes:
        middleware: The middleware whose hooks are run.
        pending: The calls that have not finished.
        needs_results: Whether there is an `on_success` hook.
    """

    def __init__(
        self, middleware: MiddlewareStack, backend: ContextBackend, threads: ThreadPool, *, may_receive_ctrl_c: bool
    ) -> None:
        self._may_receive_ctrl_c = may_receive_ctrl_c
        self.middleware = middleware
        self.pending: set[asyncio.Task[None]] = set()
        # Reversed, so that the innermost middleware is called first.
        self._on_success = middleware.hooks("on_success")[::-1]
        self._on_retry = middleware.hooks("on_retry")[::-1]
        self._on_failure = middleware.hooks("on_failure")[::-1]
        self._on_discard = middleware.hooks("on_discard")[::-1]
        self.needs_results = bool(self._on_success)
        self._backend = backend
        self._runner = CallbackRunner(middleware, threads)
        self._context_vars = copy_context()

    def dispatch_success(self, jobs: Sequence[ActiveJob]) -> list[asyncio.Task[None]]:
        """Start the hooks for jobs whose completion the server has accepted, if there are any."""
        if not self._on_success:
            return []
        return [self._start(self._run_success(job, _hand_over(job, "on_success"))) for job in jobs]

    def dispatch_failure(self, job: ActiveJob, action: AckAction, *, is_dead: bool) -> asyncio.Task[None] | None:
        """Start the hooks for a job that the server has retried or dead-lettered, if there are any."""
        if not isinstance(action, RetryAction | BuryAction):
            return None
        if isinstance(action, BuryAction) and (action.is_cancelled or has_only_expired(job, action)):
            reason = DiscardReason.CANCELLED if action.is_cancelled else DiscardReason.EXPIRED
            discarded = DiscardedJob(job.job_id, reason, ending_detail(action.error), Context(job, self._backend))
            if not self._on_discard:
                return None
            handed = _hand_over(job, "on_discard", reason=reason, detail=discarded.detail)
            return self._start(self._run(self._on_discard, job, handed, discarded))
        hooks = self._on_failure if is_dead else self._on_retry
        if is_dead and sentry.is_initialized():
            hooks = [*hooks, sentry.report_dead_job]
        if not (hooks or job.find(KeptAttempt)):
            return None
        error = job.error
        if error is None:
            error = JobFailedError(str(job.job_id), job.task_name, action.error, job.attempt)
        handed = _hand_over(job, "on_failure" if is_dead else "on_retry", error)
        return self._start(self._run(hooks, job, handed, Context(job, self._backend), error))

    async def run_in_thread(self, calls: Sequence[Callable[[], None]]) -> None:
        """Call functions that run hooks, one after another in a hook thread.

        Cancelling the caller does not stop the calls. They stay in `pending`, so that a shutdown waits for them.
        """

        def call_each() -> None:
            for call in calls:
                sentry.enter_scope(None)  # Each call is for another job.
                call_hooks([call], (), [])

        await asyncio.shield(self._start(self._runner.run(None, call_each)))

    async def wait_idle(self) -> None:
        """Wait until no hook is running."""
        while self.pending:
            await asyncio.wait(self.pending)

    def close(self) -> None:
        """Give up on the hooks that have not finished."""
        if self.pending:
            LOG.warning("Shutting down without waiting for the hooks of %d jobs", len(self.pending))
        for task in self.pending:
            task.cancel()

    def _start(self, call: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(call, context=self._context_vars.copy())
        self.pending.add(task)
        task.add_done_callback(self.pending.discard)
        return task

    async def _run_success(self, job: ActiveJob, handed: _HandedOver) -> None:
        if not await _find_remaining(self._on_success, handed):
            return
        result = job.result
        if type(result) is EncodedResult:
            result = await self._runner.run(job, partial(_decode_result, job, result))
        await self._run(self._on_success, job, handed, Context(job, self._backend), result)

    async def _run(self, hooks: Sequence[_Hook], job: ActiveJob, handed: _HandedOver, *args: object) -> None:
        async_hooks, sync_hooks = split_hooks(await _find_remaining(hooks, handed))
        CURRENT_JOB.set(job)
        sentry.enter_scope(job)
        raises = (asyncio.CancelledError, KeyboardInterrupt) if self._may_receive_ctrl_c else (asyncio.CancelledError,)
        with LaneScope(job.lane):
            failures = await await_hooks(async_hooks, args, raises=raises)
        if failures or sync_hooks:
            await self._runner.run(job, partial(call_hooks, sync_hooks, args, failures))


def _hand_over(
    job: ActiveJob,
    hook: _Outcome,
    error: BaseException | None = None,
    *,
    reason: DiscardReason | None = None,
    detail: str = "",
) -> _HandedOver:
    kept = job.find(KeptAttempt)
    return None if kept is None else kept.hand_over(HookCall(str(job.job_id), hook, None, reason, detail), error)


async def _find_remaining(hooks: Sequence[_Hook], handed: _HandedOver) -> Sequence[_Hook]:
    """Wait for the task process, and return the hooks that it has not run."""
    if handed is None:
        return hooks
    names = await handed
    return [hook for hook in hooks if hook_name(hook) not in names]


def hook_name(hook: _Hook) -> str:
    """Return a name that a hook has in every process."""
    return str(getattr(hook, "__qualname__", type(hook).__qualname__))


def split_hooks(hooks: Sequence[_Hook]) -> tuple[list[_Hook], list[_Hook]]:
    """Return the async hooks and the sync hooks, each in order."""
    async_hooks: list[_Hook] = []
    sync_hooks: list[_Hook] = []
    for hook in hooks:
        (async_hooks if inspect.iscoroutinefunction(hook) else sync_hooks).append(hook)
    return async_hooks, sync_hooks


async def await_hooks(
    hooks: Sequence[_Hook], args: Sequence[object], *, raises: tuple[type[BaseException], ...]
) -> _Failures:
    """Run async hooks, and return their exceptions, except those of the classes in `raises`."""
    failures: _Failures = []
    for hook in hooks:
        try:
            copy_decimal_context()
            with new_flask_context():
                await hook(*args)
        except raises:
            raise
        except BaseException as error:
            failures.append((hook, error))
    return failures


def call_hooks(hooks: Sequence[_Hook], args: Sequence[object], failures: _Failures) -> None:
    """Log what `await_hooks` has returned, which calls each exception's `__str__`. Then run sync hooks."""
    while failures:
        _log_hook_error(*failures.pop(0))
    for hook in hooks:
        try:
            copy_decimal_context()
            with new_flask_context():
                hook(*args)
        except BaseException as error:
            _log_hook_error(hook, error)


def _decode_result(job: ActiveJob, result: EncodedResult) -> object:
    if result.data is not None and job.request is not None:
        decode = job.request.definition.schema.results.decode
        try:
            with suppress(DecodeError):  # The value could not be encoded, which the task process has logged.
                return decode(result.data)
        except BaseException as error:
            _log_hook_error(decode, error)
    return None


class ProcessHooks:
    """Runs `on_process_start` and `on_process_stop`. Use it as an async context manager to run them in a thread."""

    def __init__(self, middleware: MiddlewareStack) -> None:
        self._on_start = middleware.hooks("on_process_start")
        self._on_stop = middleware.hooks("on_process_stop")[::-1]
        self._after_hooks = middleware.cleanups()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="echomq-process-hooks")

    def close_connections(self) -> None:
        """Have the middleware close this thread's connections, before it forks or exits."""
        _call_all(self._after_hooks)

    def start(self) -> None:
        """Run the start hooks in this thread."""
        _call_all(self._on_start)

    def stop(self) -> None:
        """Run the stop hooks in this thread."""
        _call_all(self._on_stop)

    async def __aenter__(self) -> None:
        def start_in_thread(scopes: sentry.Scopes | None) -> sentry.Scopes | None:
            sentry.set_scopes(scopes)
            self.start()
            return sentry.get_scopes()

        if self._on_start:
            # A hook may initialize Sentry and set tags for all jobs, which would otherwise stay in the hook's thread.
            sentry.set_scopes(await asyncio.wrap_future(self._thread.submit(start_in_thread, sentry.get_scopes())))

    async def __aexit__(self, *_exc_info: object) -> None:
        try:
            if self._on_stop:
                await asyncio.wrap_future(self._thread.submit(self.stop))
        finally:
            self._thread.shutdown(wait=False)


def _call_all(hooks: Sequence[_Hook], *args: object) -> None:
    for hook in hooks:
        try:
            hook(*args)
        except BaseException as error:
            _log_hook_error(hook, error)


def _log_hook_error(hook: _Hook, error: BaseException) -> None:
    trace = error.__traceback__
    exc_info = (type(error), error, user_traceback(trace and trace.tb_next))
    job = CURRENT_JOB.get()
    details = "" if job is None else f" for job {job!r}"
    LOG.error("Ignoring an exception from %s%s", getattr(hook, "__qualname__", hook), details, exc_info=exc_info)
