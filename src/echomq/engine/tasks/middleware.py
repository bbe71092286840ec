"""Hooks for enqueueing, execution, outcomes and the life cycle of worker processes.

Users subclass `Middleware`. An application keeps its instances in a `MiddlewareStack`, which runs the hooks of an
enqueue for the producer, in this order:

1. `minting` wraps the creation of the job ids, because the hooks must see each job's id.
2. `run_enqueue_hooks` runs `on_enqueue`, which can *defer* the jobs, for example until a database commit.
3. `run_send_hooks` enters `around_send` while the jobs are written to the server.

A hook may start something in `on_enqueue`, such as a trace, that a later hook has to end. If the job then fails to be
enqueued or is a duplicate, the stack therefore runs `on_discard` for it.

The worker gets the hooks of an attempt from `MiddlewareStack.hooks`, and runs them itself. The server creates the job
of a tick. That job has no producer, so a worker runs its enqueue hooks.
"""

import inspect
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, ClassVar, Final

import msgspec

from echomq._redaction import HeuristicLogFilter
from echomq._utils.clock import SYSTEM_CLOCK, SYSTEM_RANDOM
from echomq._utils.declaration import Declaration
from echomq._utils.introspection import get_signature
from echomq._utils.validation import check_type
from echomq.engine.tasks.context import Context
from echomq.engine.tasks.message import Message, resolve_options, with_options
from echomq.engine.tasks.options.on_commit import Deferral, OnCommit, missing_integration_error
from echomq.errors import EchoMQError, InvalidOptionError, PartialEnqueueError
from echomq.protocol.ids import JobId
from echomq.protocol.notices.records import DiscardReason, Subscription

_ThreadAdapter = Callable[[Callable[..., Any]], Callable[..., Coroutine[Any, Any, Any]]]

_HOOK_PARAMETERS: Final = {
    "on_enqueue": ("request",),
    "around_send": ("requests",),
    "around": ("ctx",),
    "around_async": ("ctx",),
    "on_success": ("ctx", "result"),
    "on_retry": ("ctx", "error"),
    "on_failure": ("ctx", "error"),
    "on_discard": ("job",),
    "after_hooks": (),
    "on_process_start": (),
    "on_process_stop": (),
}
# The hooks that can run in the thread or event loop of the code that enqueues a job.
_CALLER_HOOKS: Final = ("on_enqueue", "around_send", "on_discard")
_ACCEPTS_COPY: Final = "__echomq_accepts_copy__"
_MAY_BE_ASYNC: Final = frozenset({"on_success", "on_retry", "on_failure"})

_log: Final = logging.getLogger("echomq.middleware")
_log.addFilter(HeuristicLogFilter())


class DiscardedJob(msgspec.Struct, frozen=True):
    """A job that ended without succeeding or failing, as passed to `Middleware.on_discard`.

    Attributes:
        job_id: The id that `on_enqueue` saw.
        reason: Why the job was discarded.
        detail: For a cancelled job, the reason that was given. For a duplicate or superseded job, the id of the job
            that was kept instead. For a failed send, the error. May be empty.
        ctx: The context of the attempt, if a worker had claimed the job.
        payload: The stored payload of a job without a `ctx` that was cancelled or removed by its id.
    """

    job_id: JobId
    reason: DiscardReason
    detail: str = ""
    ctx: Context | None = None
    payload: bytes | None = None


class EnqueueRequest:
    """A job that is about to be enqueued, as passed to `Middleware.on_enqueue` and `Middleware.around_send`.

    Attributes:
        job_id: The id that the job will have. When `around_send` exits, a duplicate has the id of the existing job.
        task: The task name.
        queue: The queue name.
        lane: The job's lane, or None if it has none.
        headers: The job's headers, which the hook can change. Keys and values must be strings.
        schedule: The name of the schedule that created the job, if any.
    """

    job_id: JobId
    task: str
    queue: str
    lane: str | None
    headers: dict[str, str]

    __slots__ = (
        "_decode_arguments",
        "_deferral",
        "_ignores_on_commit",
        "_on_commit",
        "_unwrap_arguments",
        "headers",
        "job_id",
        "lane",
        "queue",
        "schedule",
        "task",
    )

    def __init__(
        self,
        job_id: JobId,
        task: str,
        queue: str,
        *,
        lane: str | None,
        headers: Mapping[str, str] | None,
        on_commit: OnCommit,
        decode_arguments: Callable[[], dict[str, Any]],
        unwrap_arguments: Callable[[dict[str, Any]], dict[str, Any]] | None = None,
        schedule: str | None = None,
    ) -> None:
        self.job_id = job_id
        self.task = task
        self.queue = queue
        self.lane = lane
        self.headers = dict(headers or ())
        self._on_commit = on_commit
        self._ignores_on_commit = True
        self.schedule = schedule
        self._decode_arguments = decode_arguments
        self._unwrap_arguments = unwrap_arguments
        self._deferral: Deferral | None = None

    @property
    def on_commit(self) -> OnCommit:
        """The `on_commit` option of the call or the task, or None if neither sets it.

        If the option is true and no database integration is installed, the enqueue raises an error, so that the option
        is not silently ignored. An `on_enqueue` hook prevents that error by reading this property or deferring the job.
        """
        self._ignores_on_commit = False
        return self._on_commit

    @property
    def arguments(self) -> dict[str, Any]:
        """The arguments by parameter name, with the types that the task will receive.

        Each access decodes a new copy, so changing it does not affect the job. An argument is missing if the caller
        has omitted it, or if it is the result of another workflow node. Positional arguments without a known name,
        such as those for `*args` or of `task_by_name`, are in a list under `"*"`. The argument of a batch task is under
        `"value"`. The values of `Secret` parameters are included, so do not log the whole dict.
        """
        arguments = self._decode_arguments()
        return arguments if self._unwrap_arguments is None else self._unwrap_arguments(arguments)

    def defer(
        self,
        schedule: Callable[[Callable[[], None]], object],
        *,
        schedule_async: Callable[[Callable[[], None]], Awaitable[object]] | None = None,
    ) -> None:
        """Send the job later, for example with `request.defer(transaction.on_commit)`.

        The arguments are already validated and serialized, and the caller still gets a handle with the job's id.
        The jobs of an `enqueue_many` call stay together: if one is deferred, all are. Only the first `defer` of a call
        takes effect, and only in `on_enqueue`. The job of a schedule cannot be deferred.

        Args:
            schedule: Called once, after all hooks have run, with a sync function that sends the jobs. That function
                raises the same errors as `enqueue`. If it is never called, nothing is enqueued. After a rollback, drop
                all references to the function. While a reference exists, the job handles report that the jobs are
                waiting for a commit.
            schedule_async: Awaited in place of `schedule` if the caller awaits `aenqueue` or `aenqueue_many`.
        """
        self._deferral = self._deferral or Deferral(schedule, schedule_async)

    def _finish(self, *, has_integration: bool) -> Deferral | None:
        """Return the deferral that the hooks have asked for, and check that `on_commit` is not ignored."""
        if self._on_commit and self._ignores_on_commit and self._deferral is None and not has_integration:
            raise missing_integration_error(self._on_commit)
        return self._deferral


class Middleware:
    """Base class for hooks. Override the ones you need, and register an instance with `EchoMQ.add_middleware`.

    The middleware added first is outermost: its `on_enqueue`, `around` and `on_process_start` hooks run first, and its
    other hooks last. One instance serves all threads of a process.

    A job that `on_enqueue` has seen normally ends in `on_success`, `on_failure` or `on_discard`. After a rollback or a
    crash, it may report no outcome. If an operator retries the job, it reports another outcome.

    Attributes:
        skips_schedules: Set it to True if `on_enqueue` and `around_send` have no use for the jobs of schedules.
        is_async_safe: Set it to True if `on_enqueue`, `around_send` and `on_discard` never block or use the ORM.
            Otherwise `aenqueue` runs in a thread in a Django project.

    Example:
        ```python
        class Timing(Middleware):
            @contextmanager
            def around(self, ctx):
                start = time.perf_counter()
                yield
                DURATIONS[ctx.task].observe(time.perf_counter() - start)
        ```
    """

    skips_schedules: ClassVar[bool] = False
    is_async_safe: ClassVar[bool] = False

    def _before_enqueue(self) -> None:
        """Run before an enqueue call first contacts the server. Django's integration switches to a test server here."""

    def on_enqueue(self, request: EnqueueRequest) -> None:
        """Inspect a job, add headers or defer it. Runs in the caller's thread or event loop, once per job.

        No worker can start the job before this returns. An exception propagates to the caller, and nothing is enqueued.
        For the job of a schedule, it runs in a thread of one worker, where an exception is only logged. If that
        worker dies or takes over 30 seconds, the job runs without the hook. `app.jobs(queue)` does not run the hook.

        A job with `on_commit=False` does not wait for the caller's transaction. If this hook writes a row in that
        transaction, the job can finish before the row is committed, so your other hooks must cope with a missing row.
        """

    def around_send(self, requests: Sequence[EnqueueRequest]) -> AbstractContextManager[Any]:
        """Return a context manager that wraps the sending of the jobs of one `enqueue` or `enqueue_many` call.

        It can change each request's `headers` on entry. It sees the errors of the send but cannot suppress them.
        For deferred jobs it runs when they are sent, with the context variables of the call. With the outbox, it wraps
        the creation of the rows, and not their delivery. If it raises after the send, the jobs still run.
        """
        return nullcontext()

    def around(self, ctx: Context) -> AbstractContextManager[Any]:
        """Return a context manager that wraps an attempt, in the thread, process or event loop that runs the task.

        An exception, including `Snooze`, `Retry` or `Fail`, is treated as if the task had raised it. If the context
        manager suppresses the task's exception, the job completes with None. A batch is wrapped once, as a whole.
        """
        return nullcontext()

    def around_async(self, ctx: Context) -> AbstractContextManager[Any] | AbstractAsyncContextManager[Any]:
        """Replace `around` for async tasks. The context manager can be sync or async."""
        return self.around(ctx)

    def on_success(self, ctx: Context, result: Any) -> Awaitable[None] | None:
        """Run after the server has recorded that a job completed. It runs like `on_failure`.

        Args:
            ctx: The context of the last attempt.
            result: The task's return value, even if it is not stored. For a batch task it is the result of
                the job's item.
        """
        return None

    def on_retry(self, ctx: Context, error: BaseException) -> Awaitable[None] | None:
        """Run after an attempt has failed and the server has scheduled a retry. See `on_failure` for details."""
        return None

    def on_failure(self, ctx: Context, error: BaseException) -> Awaitable[None] | None:
        """Run after a job has been dead-lettered, unless it was cancelled or has expired without a failure.

        Runs in a thread, or on an event loop if it is `async def`. Exceptions are logged. It runs in the process that
        ran the task, unless that process has died. In that case, it runs in the worker process, with an empty
        `ctx.state`.

        Args:
            ctx: The context of the last attempt.
            error: The exception that ended the attempt. If there was none, because the job was cut off or its retry
                has expired, it is a `JobFailedError`.
        """
        return None

    def on_discard(self, job: DiscardedJob) -> None:
        """Run after a job has been cancelled, skipped or removed, has expired, or was not enqueued after all.

        For a job that was not enqueued, it runs where `on_enqueue`, `around_send` or `cancel` ran. Otherwise it runs in
        a thread of one worker, whichever process discarded the job. Exceptions are logged.

        A job that expires after a failed attempt gets `on_failure` instead.
        """

    def after_hooks(self) -> None:
        """Run in one of a worker's threads, so that you can close the connections that your code has opened there.

        It runs at these times:

        - After sync hooks that run outside an attempt.
        - Before a fork.
        - Before a surplus thread for jobs exits.
        - In a callback thread, after code such as a validator or a `retry_strategy`.
        - In the threads that pass the worker's log records to your handlers, when they become idle.
        """

    def on_process_start(self) -> None:
        """Run in each worker process and each task process before its first job. Exceptions are logged."""

    def on_process_stop(self) -> None:
        """Run in each worker process and each task process that stops gracefully. Exceptions are logged.

        In a task process, the hook has five seconds.
        """


class MiddlewareStack:
    """The middleware of an application, outermost first. Internal."""

    __slots__ = (
        "_enqueue_hooks",
        "_has_integration",
        "_items",
        "_may_block",
        "_prepare_hooks",
        "_send_hooks",
        "_thread_adapter",
        "has_producer_hooks",
        "subscription",
    )

    def __init__(self) -> None:
        self._items: list[tuple[Middleware, Declaration]] = []
        self._prepare_hooks: list[Callable[[], None]] = []
        self._enqueue_hooks: list[Callable[[EnqueueRequest], None]] = []
        self._send_hooks: list[Callable[[Sequence[EnqueueRequest]], AbstractContextManager[Any]]] = []
        self._may_block = False
        self._thread_adapter: _ThreadAdapter | None = None
        self.has_producer_hooks = False
        self._has_integration = False
        self.subscription = Subscription()
        """Whether the server has to report the jobs of schedules (`ticks`) and discarded jobs for these hooks."""

    def __iter__(self) -> Iterator[Middleware]:
        return (middleware for middleware, _ in self._items)

    def add(self, middleware: Middleware) -> None:
        """Add middleware, or raise `InvalidOptionError` if one of its hooks is invalid."""
        check_type("middleware", middleware, Middleware, "an instance of a `Middleware` subclass")
        for name in _HOOK_PARAMETERS:
            if _overrides(middleware, name):
                _check_hook(middleware, name)
        # If a module or notebook cell runs again, its middleware replaces the instance from the earlier run.
        self._items = Declaration.of(type(middleware)).add_to(self._items, middleware)
        self._enqueue_hooks, self._send_hooks = self.hooks("on_enqueue"), self.hooks("around_send")
        self._prepare_hooks = self.hooks("_before_enqueue")
        self._has_integration = any(map(self._is_integration, self))
        self.subscription = Subscription(ticks=bool(self._for_ticks()), discards=bool(self.hooks("on_discard")))
        self.has_producer_hooks = bool(
            self._prepare_hooks
            or self._enqueue_hooks
            or self._send_hooks
            or self.subscription.discards
            or self._has_integration
        )
        self._may_block = any(
            _overrides(item, name) for item in self if not item.is_async_safe for name in _CALLER_HOOKS
        )

    def set_thread_adapter(self, adapter: _ThreadAdapter) -> None:
        """Set a function like `sync_to_async`, for a framework that forbids blocking calls on the event loop."""
        self._thread_adapter = adapter

    @property
    def in_thread(self) -> _ThreadAdapter | None:
        """The adapter with which `aenqueue` must run in a thread, or None if the hooks can run on the event loop."""
        return self._thread_adapter if self._may_block else None

    def hooks(self, name: str, *, inherited_from: str | None = None) -> list[Callable[..., Any]]:
        """Return the hook `name` of all middleware that overrides it or `inherited_from`, outermost first."""
        return [
            getattr(middleware, name)
            for middleware in self
            if _overrides(middleware, name) or _overrides(middleware, inherited_from or name)
        ]

    def cleanups(self) -> list[Callable[[], object]]:
        """Return the `after_hooks` hooks, innermost first."""
        return self.hooks("after_hooks")[::-1]

    def origins(self, *hooks: str) -> dict[str, str]:
        """Map the class name of all middleware that overrides one of `hooks` to the module whose import added it."""
        return {
            type(middleware).__qualname__: module
            for middleware, (_, module, _) in self._items
            if any(_overrides(middleware, name) for name in hooks)
            or ("on_enqueue" in hooks and self._is_integration(middleware))
        }

    @contextmanager
    def minting(self, messages: Sequence[Message[Any]]) -> Iterator[None]:
        """Wrap the minting of the ids for `run_enqueue_hooks`.

        Creating ids may need the server. If that fails, the hooks should still see the failed enqueue. So give the jobs
        placeholder ids, run `on_enqueue`, and raise the error again inside `around_send`.
        """
        for hook in self._prepare_hooks:
            hook()
        try:
            yield
        except EchoMQError:
            # The low 22 bits of an id follow its timestamp. Random ones make two equal placeholders unlikely.
            first = JobId.smallest_at(SYSTEM_CLOCK.unix_ms()).snowflake + SYSTEM_RANDOM.below(2**22)
            with_ids = [
                with_options(message, job_id=message.options.job_id or JobId.from_snowflake(first + index))
                for index, message in enumerate(messages)
            ]
            with self.run_send_hooks(self.run_enqueue_hooks(with_ids)[0]):
                raise

    def run_enqueue_hooks[R](self, messages: Sequence[Message[R]]) -> tuple[list[Message[R]], Deferral | None]:
        """Run `on_enqueue` for messages that already have their ids.

        Returns:
            The messages with any headers that the hooks have set, and the deferral if the jobs have to be sent later.
        """
        has_integration = self._has_integration
        deferral = self._find_deferral(messages) if has_integration else None
        if not self._enqueue_hooks and not any(message.options.on_commit for message in messages):
            return list(messages), deferral
        results: list[Message[R]] = []
        seen: list[Message[R]] = []
        with self.reporting_unsent(seen):
            for message in messages:
                seen.append(message)
                request = _request_for(message)
                for hook in self._enqueue_hooks:
                    hook(request)
                deferral = deferral or request._finish(has_integration=has_integration)  # noqa: SLF001 - hidden from hooks only
                results.append(_with_headers(message, request.headers))
        return results, deferral

    def _is_integration(self, _middleware: Middleware, /) -> bool:
        """Return whether the middleware is a database integration. `TransactionalStack` overrides this."""
        return False

    def _find_deferral(self, _messages: Sequence[Message[Any]], /) -> Deferral | None:
        """Return how to make the jobs wait for an open database transaction. `TransactionalStack` overrides this."""
        return None

    @contextmanager
    def run_send_hooks[R](self, messages: Sequence[Message[R]]) -> Iterator[tuple[Sequence[Message[R]], list[JobId]]]:
        """Enter the `around_send` hooks for the block in which the caller sends the jobs.

        Yields the messages with their final headers, and an empty list. After the send, the caller adds the id that the
        server has returned for each job to that list. If an id differs from the message's, the job was a duplicate, and
        `on_discard` runs for it. If the block raises before it has added ids, `on_discard` runs for the unsent jobs.
        """
        job_ids: list[JobId] = []
        if not (self._send_hooks or self.subscription.discards):
            yield messages, job_ids
            return
        requests = [_request_for(message) for message in messages] if self._send_hooks else []
        failure, is_sending = None, False
        try:
            with ExitStack() as stack:
                try:
                    final = messages
                    if requests:
                        for hook in self._send_hooks:
                            stack.enter_context(hook(requests))
                        final = [*map(_with_headers, messages, [request.headers for request in requests], strict=True)]
                    is_sending = True
                    yield final, job_ids
                except BaseException as error:
                    failure = error
                    raise
                for request, job_id in zip(requests, job_ids, strict=False):
                    request.job_id = job_id
        finally:
            if failure is not None and not job_ids:
                self._report_unsent(messages, failure, may_be_stored=is_sending)
            for message, job_id in zip(messages, job_ids, strict=False):
                self._report_duplicate(message, job_id)
        if failure is not None:  # A hook has suppressed the error, but there are no handles to return.
            raise failure

    @contextmanager
    def run_tick_hooks(self, request: EnqueueRequest) -> Iterator[None]:
        """Run `on_enqueue` for a job that a schedule has created, and `around_send` while the caller makes it ready."""
        interested = self._for_ticks()
        for middleware in interested:
            middleware.on_enqueue(request)
        with ExitStack() as stack:
            for middleware in interested:
                stack.enter_context(middleware.around_send([request]))
            yield

    def run_discard_hooks(self, job: DiscardedJob, *, catch: type[BaseException] = Exception) -> None:
        """Run `on_discard` in this thread, and log exceptions of type `catch`. A worker's threads catch all types."""
        for hook in reversed(self.hooks("on_discard")):
            try:
                hook(job)
            except catch:
                _log.exception("Ignoring an exception from %s for job %s", hook.__qualname__, job.job_id)

    @contextmanager
    def reporting_unsent(self, messages: Sequence[Message[Any]]) -> Iterator[None]:
        """Report the jobs as discarded if the block, which does not send them, raises an exception."""
        try:
            yield
        except BaseException as error:
            self._report_unsent(messages, error, may_be_stored=False)
            raise

    def _report_unsent(self, messages: Sequence[Message[Any]], error: BaseException, *, may_be_stored: bool) -> None:
        """Run `on_discard` for the jobs that an exception has kept from being enqueued."""
        if not self.subscription.discards:
            return
        results: Sequence[Any] = [None] * len(messages)
        if may_be_stored and isinstance(error, PartialEnqueueError):
            results, error = error.results, error.cause
        # An exception that is not echomq's, such as a cancellation, can interrupt a send at any point. The job may
        # then have been stored.
        is_unknown = may_be_stored and (not isinstance(error, EchoMQError) or error.is_outcome_unknown)
        reason = DiscardReason.UNCONFIRMED if is_unknown else DiscardReason.NOT_SENT
        for message, handle in zip(messages, results, strict=True):
            if handle is None:
                self.run_discard_hooks(DiscardedJob(id_of(message), reason, f"{type(error).__name__}: {error}"))
            else:
                self._report_duplicate(message, handle.job_id)

    def _report_duplicate(self, message: Message[Any], actual_id: JobId) -> None:
        """Run `on_discard` for a duplicate: a job for which the server has returned the id of an existing job."""
        if actual_id != id_of(message):
            self.run_discard_hooks(DiscardedJob(id_of(message), DiscardReason.DUPLICATE, actual_id))

    def _for_ticks(self) -> list[Middleware]:
        return [
            middleware
            for middleware in self
            if not middleware.skips_schedules
            and (_overrides(middleware, "on_enqueue") or _overrides(middleware, "around_send"))
        ]


def accepts_copy[F: Callable[..., Any]](hook: F) -> F:
    """Mark an outcome hook of echomq's own that can run in the worker process, so that no task process waits for it."""
    vars(hook)[_ACCEPTS_COPY] = True
    return hook


def needs_original(hook: Callable[..., Any]) -> bool:
    """Return whether an outcome hook has to run in the process that has the attempt's exception, result and state."""
    return not hasattr(hook, _ACCEPTS_COPY)


def id_of(message: Message[Any]) -> JobId:
    """Return the id of a message that has been given one for the hooks."""
    assert message.options.job_id is not None
    return message.options.job_id


def _request_for(message: Message[Any]) -> EnqueueRequest:
    definition, options = message.definition, message.options
    return EnqueueRequest(
        id_of(message),
        definition.name,
        definition.queue,
        lane=options.lane,
        headers=options.headers,
        on_commit=options.on_commit,
        decode_arguments=lambda: _decode_arguments(message),
        unwrap_arguments=definition.unwrap_arguments,
    )


def _decode_arguments(message: Message[Any]) -> dict[str, Any]:
    codec = message.definition.schema.codec
    return codec.by_name(codec.decode_known(message.arguments, message.open_names))


def _with_headers[R](message: Message[R], headers: dict[str, str]) -> Message[R]:
    if headers == (message.options.headers or {}):
        return message
    return msgspec.structs.replace(message, options=resolve_options(message.options, {"headers": headers}))


def _overrides(middleware: Middleware, name: str) -> bool:
    return getattr(type(middleware), name) is not getattr(Middleware, name)


def _check_hook(middleware: Middleware, name: str) -> None:
    hook, parameters = getattr(middleware, name), _HOOK_PARAMETERS[name]
    label = f"{type(middleware).__name__}.{name}"
    is_around = name.startswith("around")
    if name == "around" and inspect.isasyncgenfunction(inspect.unwrap(hook)):
        raise InvalidOptionError(label, "an async function", "sync. Name it `around_async` to wrap async tasks")
    if name == "around_send" and inspect.isasyncgenfunction(inspect.unwrap(hook)):
        raise InvalidOptionError(label, "an async function", "sync, because it also wraps sync calls")
    if inspect.isgeneratorfunction(hook) or inspect.isasyncgenfunction(hook):
        decorator = "@contextmanager" if inspect.isgeneratorfunction(hook) else "@asynccontextmanager"
        expected = f"decorated with `{decorator}`" if is_around else "a method with no `yield`"
        raise InvalidOptionError(label, "a generator function", expected)
    if inspect.iscoroutinefunction(hook) and name not in _MAY_BE_ASYNC:
        expected = "a function that returns a context manager" if is_around else "a sync method"
        raise InvalidOptionError(label, "a coroutine function", expected)
    try:
        get_signature(hook).bind(*parameters)
    except TypeError:
        expected = f"a method that takes {', '.join(parameters) or 'no arguments'}"
        raise InvalidOptionError(label, str(get_signature(hook)), expected) from None
    except ValueError:  # Some built-in callables have no signature.
        pass
