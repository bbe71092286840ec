"""Hooks for enqueueing, execution, failures and the life cycle of worker processes."""

import inspect
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, Final, NamedTuple, TypeVar

import msgspec

from echomq._utils.introspection import get_signature
from echomq.errors import InvalidOptionError
from echomq.protocol.ids import JobId
from echomq.tasks.context import Context
from echomq.tasks.message import Message, resolve_options

__all__ = ["Deferral", "EnqueueRequest", "Middleware", "MiddlewareStack"]

R = TypeVar("R")

_Send = Callable[[], None]

_HOOK_PARAMETERS: Final = {
    "on_enqueue": ("request",),
    "around_send": ("requests",),
    "around": ("ctx",),
    "around_async": ("ctx",),
    "on_retry": ("ctx", "error"),
    "on_failure": ("ctx", "error"),
    "on_process_start": (),
    "on_process_stop": (),
}


class Deferral(NamedTuple):
    """The arguments of `EnqueueRequest.defer`."""

    schedule: Callable[[_Send], object]
    schedule_async: Callable[[_Send], Awaitable[object]] | None

    def apply(self, send: _Send) -> None:
        """Hand over the function that sends the jobs."""
        self.schedule(send)

    async def aapply(self, send: _Send) -> None:
        """Asynchronous version of `apply`."""
        if self.schedule_async is None:
            self.schedule(send)
        else:
            await self.schedule_async(send)


class EnqueueRequest:
    """A job that is about to be enqueued, as passed to `Middleware.on_enqueue` and `Middleware.around_send`.

    Attributes:
        headers: The job's headers, which the hook can change. Keys and values must be strings.
        job_id: The id of the job. None until the job has been sent, unless the caller chose it or it was deferred.
    """

    __slots__ = ("_deferral", "_message", "headers", "job_id")

    def __init__(self, message: Message[Any]) -> None:
        self.headers: dict[str, str] = dict(message.options.headers or ())
        self.job_id: JobId | None = message.options.job_id
        self._message = message
        self._deferral: Deferral | None = None

    @property
    def task(self) -> str:
        """The task name."""
        return self._message.definition.name

    @property
    def queue(self) -> str:
        """The queue name."""
        return self._message.definition.queue

    @property
    def lane(self) -> str | None:
        """The job's lane, or None if it has none."""
        return self._message.options.lane

    @property
    def arguments(self) -> dict[str, Any]:
        """A copy of the arguments by parameter name. Those that have no known name are listed under `"*"`.

        Annotations are not applied, so an annotated UUID is a string and a dataclass is a dict.
        """
        definition = self._message.definition
        return definition.schema.arguments(definition.encoding).decode_untyped(self._message.arguments)

    @property
    def on_commit(self) -> bool | None:
        """The `on_commit` option of the call or the task, or None if neither sets it."""
        return self._message.options.on_commit

    def defer(
        self,
        schedule: Callable[[Callable[[], None]], object],
        *,
        schedule_async: Callable[[Callable[[], None]], Awaitable[object]] | None = None,
    ) -> None:
        """Send the job later, for example with `request.defer(transaction.on_commit)`.

        The arguments are already validated and serialized, and the caller still gets a handle with the job's id.
        The jobs of an `enqueue_many` call stay together: if one is deferred, all are. Only the first `defer` of a call
        takes effect, and only in `on_enqueue`.

        Args:
            schedule: Called once, after all hooks have run, with a sync function that sends the jobs. That function
                raises the same errors as `enqueue`. If it is never called, nothing is enqueued.
            schedule_async: Awaited in place of `schedule` if the caller awaits `enqueue` or `enqueue_many`.
        """
        self._deferral = self._deferral or Deferral(schedule, schedule_async)


class Middleware:
    """Base class for hooks. Override the ones you need, and register an instance with `EchoMQ.add_middleware`.

    The middleware added first is outermost: its `on_retry`, `on_failure` and `on_process_stop` run last, and its other
    hooks run first. One instance serves all threads of a process.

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

    def on_enqueue(self, request: EnqueueRequest) -> None:
        """Inspect a job, add headers or defer it. Runs in the caller's thread or event loop, once per job.

        An exception propagates to the caller, and nothing is enqueued. Jobs created by schedules skip this hook.
        """

    def around_send(self, requests: Sequence[EnqueueRequest]) -> AbstractContextManager[Any]:
        """Return a context manager that wraps the sending of the jobs of one `enqueue` or `enqueue_many` call.

        It can change each request's `headers` on entry, and read its `job_id` on exit. It sees the errors of the send
        but cannot suppress them. For deferred jobs it runs when they are sent, with the context variables of the call.
        """
        return nullcontext()

    def around(self, ctx: Context) -> AbstractContextManager[Any]:
        """Return a context manager that wraps an attempt, in the thread, process or event loop that runs the task.

        An exception, including `Snooze`, `Retry` or `Fail`, is treated as if the task had raised it. If the context
        manager suppresses the task's exception, the job completes with None.
        """
        return nullcontext()

    def around_async(self, ctx: Context) -> AbstractContextManager[Any] | AbstractAsyncContextManager[Any]:
        """Replace `around` for async tasks. The context manager can be sync or async."""
        return self.around(ctx)

    def on_retry(self, ctx: Context, error: BaseException) -> Awaitable[None] | None:
        """Run after an attempt has failed and the server has scheduled a retry. See `on_failure` for details."""
        return None

    def on_failure(self, ctx: Context, error: BaseException) -> Awaitable[None] | None:
        """Run after a job has been dead-lettered for any reason other than cancellation.

        Runs in the worker process: in a thread, or on the event loop if it is `async def`. Exceptions are logged.

        Args:
            ctx: The context of the last attempt.
            error: The exception that ended the attempt. For a process task it is a copy. If there was none, because the
                job expired or its worker was killed, it is a `JobFailedError`.
        """
        return None

    def on_process_start(self) -> None:
        """Run in each worker process and each task process before its first job. Exceptions are logged."""

    def on_process_stop(self) -> None:
        """Run in each worker process and each task process that stops gracefully. Exceptions are logged."""


class MiddlewareStack:
    """The middleware of an application, outermost first."""

    __slots__ = ("_enqueue_hooks", "_items", "_send_hooks", "has_producer_hooks")

    def __init__(self) -> None:
        self._items: list[tuple[Middleware, str]] = []
        self._enqueue_hooks: list[Callable[[EnqueueRequest], None]] = []
        self._send_hooks: list[Callable[[Sequence[EnqueueRequest]], AbstractContextManager[Any]]] = []
        self.has_producer_hooks = False

    def __iter__(self) -> Iterator[Middleware]:
        return (middleware for middleware, _ in self._items)

    def add(self, middleware: Middleware) -> None:
        """Add middleware, or raise `InvalidOptionError` if one of its hooks is invalid."""
        if not isinstance(middleware, Middleware):
            raise InvalidOptionError("middleware", middleware, "an instance of a `Middleware` subclass")
        for name in _HOOK_PARAMETERS:
            if _overrides(middleware, name):
                _check_hook(middleware, name)
        self._items.append((middleware, _importing_module()))
        self._enqueue_hooks, self._send_hooks = self.hooks("on_enqueue"), self.hooks("around_send")
        self.has_producer_hooks = bool(self._enqueue_hooks or self._send_hooks)

    def hooks(self, name: str, *, inherited_from: str | None = None) -> list[Callable[..., Any]]:
        """Return the hook `name` of all middleware that overrides it or `inherited_from`, outermost first."""
        return [
            getattr(middleware, name)
            for middleware in self
            if _overrides(middleware, name) or _overrides(middleware, inherited_from or name)
        ]

    def origins(self, *hooks: str) -> dict[str, str]:
        """Map the class name of all middleware that overrides one of `hooks` to the module whose import added it."""
        return {
            type(middleware).__qualname__: module
            for middleware, module in self._items
            if any(_overrides(middleware, name) for name in hooks)
        }

    def run_enqueue_hooks(self, messages: Sequence[Message[R]]) -> tuple[list[Message[R]], Deferral | None]:
        """Return the messages with their final headers, and the deferral if a hook requested one."""
        if not self._enqueue_hooks:
            return list(messages), None
        results: list[Message[R]] = []
        deferral = None
        for message in messages:
            request = EnqueueRequest(message)
            for hook in self._enqueue_hooks:
                hook(request)
            deferral = deferral or request._deferral  # noqa: SLF001 - hidden from hooks, not from this module
            results.append(_with_headers(message, request.headers))
        return results, deferral

    @contextmanager
    def run_send_hooks(self, messages: Sequence[Message[R]]) -> Iterator[tuple[Sequence[Message[R]], list[JobId]]]:
        """Yield the messages with their final headers, and a list to which the caller adds the ids of the sent jobs."""
        job_ids: list[JobId] = []
        if not (self._send_hooks and messages):
            yield messages, job_ids
            return
        requests = [EnqueueRequest(message) for message in messages]
        failure = None
        with ExitStack() as stack:
            try:
                for hook in self._send_hooks:
                    stack.enter_context(hook(requests))
                pairs = zip(messages, requests, strict=True)
                yield [_with_headers(message, request.headers) for message, request in pairs], job_ids
            except BaseException as error:
                failure = error
                raise
            for request, job_id in zip(requests, job_ids, strict=True):
                request.job_id = job_id
        if failure is not None:  # A hook suppressed it, but there are no handles to return.
            raise failure


def _with_headers(message: Message[R], headers: dict[str, str]) -> Message[R]:
    if headers == (message.options.headers or {}):
        return message
    return msgspec.structs.replace(message, options=resolve_options(message.options, {"headers": headers}))


def _overrides(middleware: Middleware, name: str) -> bool:
    return getattr(type(middleware), name) is not getattr(Middleware, name)


def _importing_module() -> str:
    """Return the name of the innermost module whose top-level code is running."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    return "" if frame is None else str(frame.f_globals.get("__name__", ""))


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
    if inspect.iscoroutinefunction(hook) and "error" not in parameters:
        expected = "a function that returns a context manager" if is_around else "a sync method"
        raise InvalidOptionError(label, "a coroutine function", expected)
    try:
        get_signature(hook).bind(*parameters)
    except TypeError:
        expected = f"a method that takes {', '.join(parameters) or 'no arguments'}"
        raise InvalidOptionError(label, str(get_signature(hook)), expected) from None
    except ValueError:  # Some built-in callables have no signature.
        pass
