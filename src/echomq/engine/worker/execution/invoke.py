"""Calls user code: task functions, raw handlers and middleware.

For each job, the executor asks a `Resolver` to decode the payload and find the `Invoker` of the job's task. The invoker
calls the function and encodes its result. `MiddlewareChain` wraps that call in the application's `around` hooks.

`Worker(...)` runs registered tasks, with `TaskResolver` and a `TaskInvoker` or `BatchInvoker` for each task.
`Worker.raw(...)` passes every undecoded payload to one function, with `RawInvoker`. This is the only part of execution
that differs between the two.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack
from contextvars import copy_context
from functools import partial
from typing import Any, Final, Protocol

from echomq._stopping.interrupts import interruptible
from echomq._utils.event_loop import run_coroutine, run_in_thread
from echomq._utils.introspection import is_async_callable, wraps_async_callable
from echomq.engine.tasks.context import Context, ContextBackend, Dependency
from echomq.engine.tasks.definition import TaskDefinition, TaskKind
from echomq.engine.tasks.lifespans import LifespanResources
from echomq.engine.tasks.middleware import MiddlewareStack
from echomq.engine.tasks.progress import encode_yielded
from echomq.engine.tasks.registry import TaskRegistry, TaskRequest
from echomq.engine.worker.execution.ambient import find_flask_app, new_flask_context
from echomq.engine.worker.execution.callbacks import TaskCallbacks
from echomq.engine.worker.execution.dependencies import Injector
from echomq.engine.worker.execution.exits import await_until_exit, call_until_exit
from echomq.engine.worker.job import ActiveBatch, ActiveJob
from echomq.engine.worker.telemetry.log import LOG
from echomq.errors import InvalidResultError

_NEVER_AWAITABLE: Final = frozenset({type(None), bool, int, float, str, bytes, list, tuple, dict})
"""The usual types of results. These skip `inspect.isawaitable`, which is slow."""

RawHandler = Callable[[Context], Awaitable[bytes | None]] | Callable[[Context], bytes | None]
"""The function passed to `Worker.raw`. It reads `ctx.payload` and returns the result as bytes or None."""


class Invoker(Protocol):
    """Calls one handler."""

    is_async: bool
    result_ttl_ms: int | None

    def call_async(self, job: ActiveJob, context: Context, backend: ContextBackend) -> Awaitable[object]:
        """Call an async handler. Values that it yields are published through `backend`."""
        ...

    def call_sync(self, job: ActiveJob, context: Context) -> object:
        """Call a sync handler in the current thread."""
        ...

    def encode_result(self, job: ActiveJob, value: object) -> bytes | None:
        """Encode the handler's return value, or raise `InvalidResultError`."""
        ...

    def stores_result(self, job: ActiveJob) -> bool:
        """Return whether the server or a workflow keeps the job's result."""
        ...


class Resolver(Protocol):
    """Finds the handler for a job."""

    invokers: Mapping[str, Invoker]
    """The invokers by `ActiveJob.task_name`."""
    batch_invokers: Mapping[str, "BatchInvoker"]
    """The invokers of the batch tasks, by name and alias."""
    callbacks: Mapping[str, TaskCallbacks]
    """Where each task's arguments and results involve the application's code."""
    decode: Callable[..., TaskRequest | None]
    """`TaskRegistry.decode`, or a function that returns None if the handler takes the payload as it is."""


class TaskResolver:
    """Resolves payloads to registered tasks.

    Raises:
        InvalidTaskError: A task has a dependency that cannot be provided.
    """

    def __init__(self, registry: TaskRegistry, lifespan_resources: LifespanResources) -> None:
        self.decode: Callable[..., TaskRequest | None] = registry.decode
        self.callbacks: Mapping[str, TaskCallbacks] = {task.name: TaskCallbacks(task.definition) for task in registry}
        self.invokers: Mapping[str, Invoker] = {
            task.name: (TaskInvoker if task.definition.batch is None else BatchInvoker)(
                task.definition, Injector(task.definition, lifespan_resources, registry.dependency_overrides)
            )
            for task in registry
        }
        self.batch_invokers: Mapping[str, BatchInvoker] = {
            name: invoker
            for task in registry
            if isinstance(invoker := self.invokers[task.name], BatchInvoker)
            for name in task.definition.names
        }


class TaskInvoker:
    """Calls a task function with its decoded arguments and dependencies."""

    def __init__(self, definition: TaskDefinition, injector: Injector) -> None:
        self._kind = definition.kind
        self.is_async = definition.kind in (TaskKind.COROUTINE, TaskKind.GENERATOR)
        self.result_ttl_ms = definition.result_ttl_ms
        self._definition = definition
        self._function = definition.function
        if wraps_async_callable(definition.function):
            self._function = partial(_call_wrapper if self.is_async else _call_wrapper_in_process, definition.function)
        if not self.is_async:
            self._function = interruptible(self._function)
        self._call_until_exit = await_until_exit if self.is_async else call_until_exit
        self._injector = injector
        self._is_injected = bool(definition.schema.signature.injected)
        self._can_call_directly = not self._injector.has_providers and definition.kind is not TaskKind.GENERATOR

    def call_async(self, job: ActiveJob, context: Context, backend: ContextBackend) -> Awaitable[object]:
        """Call a coroutine function, or run an async generator to its end."""
        if self._can_call_directly:
            injected = self._injector.static_values(context) if self._is_injected else {}
            coroutine: Awaitable[object] = self._call(job, injected)
            return coroutine
        return self._call_async_with_providers(job, context, backend)

    def call_sync(self, job: ActiveJob, context: Context) -> object:
        """Call a sync function."""
        if self._can_call_directly:
            value = self._call(job, self._injector.static_values(context) if self._is_injected else {})
            return value if type(value) in _NEVER_AWAITABLE else _reject_awaitable(job.task_name, value)
        with ExitStack() as stack:
            return _reject_awaitable(job.task_name, self._call(job, self._injector.resolve(context, stack)))
        return None  # type: ignore[unreachable]  # A provider suppressed the task's exception.

    def encode_result(self, job: ActiveJob, value: object) -> bytes | None:
        """Validate and encode the return value. Returns None if nothing stores it, not even a workflow."""
        is_workflow_node = job.request is not None and job.request.envelope.workflow is not None
        if self.result_ttl_ms is None and not (is_workflow_node and self.stores_result(job)):
            if value is not None:
                self._discard_result(value)
            return None
        codec = self._definition.schema.results
        try:
            return codec.encode(value, is_workflow_node=is_workflow_node)
        except InvalidResultError as error:
            if not (codec.is_untyped or self._definition.schema.is_lenient) or inspect.isawaitable(value):
                raise
            # The result cannot be encoded. Complete the job anyway: the work is done, and a task that declares no
            # return type often returns something that nobody reads. The encoding error is stored in the result's place.
            self._warn_once(f"{error.reason}. The job completed without it. To discard results, set `result_ttl=None`")
            return codec.encode_error(error)

    def stores_result(self, job: ActiveJob) -> bool:
        """Return whether the server or a workflow keeps the job's result."""
        if self.result_ttl_ms is not None or job.request is None or job.request.envelope.workflow is None:
            return self.result_ttl_ms is not None
        # The task stores no results, but this job is a workflow node. The workflow keeps its result, if it can have
        # one.
        return not (self._kind is TaskKind.GENERATOR or self._definition.schema.results.returns_none)

    def _call(self, job: ActiveJob, injected: Mapping[str, object]) -> Any:
        assert job.request is not None
        args, kwargs = job.request.to_call_args(injected)
        if self._kind is TaskKind.GENERATOR:
            return self._function(*args, **kwargs)
        return self._call_until_exit(self._function, args, kwargs)

    async def _call_async_with_providers(self, job: ActiveJob, context: Context, backend: ContextBackend) -> object:
        async with AsyncExitStack() as stack:
            result = self._call(job, await self._injector.aresolve(context, stack))
            if self._kind is TaskKind.COROUTINE:
                return await result
            await await_until_exit(_stream_progress, (job, result, backend), {})
        return None

    def _discard_result(self, value: object) -> None:
        codec = self._definition.schema.results
        codec.check_awaited(value)
        if codec.returns_none:
            problem = f"is annotated `-> None` but returned {type(value).__name__}, which was discarded"
            self._warn_once(f"{problem}. Fix the annotation to store the result")

    def _warn_once(self, problem: str) -> None:
        codec = self._definition.schema.results
        if not codec.has_warned:
            codec.has_warned = True
            LOG.warning("Task %s %s. This warning is logged once.", self._definition.name, problem)


class BatchInvoker(TaskInvoker):
    """Calls a batch task's function with the items of an `ActiveBatch`. `encode_result` is for one item's result.

    Attributes:
        needs_results: Whether the function must report every item, because None is not a valid result.
    """

    def __init__(self, definition: TaskDefinition, injector: Injector) -> None:
        super().__init__(definition, injector)
        signature, results = definition.schema.signature, definition.schema.results
        self.needs_results = not (results.returns_none or results.is_untyped)
        self._context_names = [
            param.name for param in signature.injected if not isinstance(param.dependency, Dependency)
        ]

    def _call(self, job: ActiveJob, injected: Mapping[str, object]) -> Any:
        assert isinstance(job, ActiveBatch)
        kwargs = dict(injected)
        items = [item for member, item in job.jobs.items() if member.has_started]
        args = [*map(kwargs.pop, self._context_names), items]
        # An exit says nothing about the items that the task has not reached. After the failure, each job runs alone.
        if len(items) == 1:
            function = partial(self._call_until_exit, self._function, args, kwargs)
        else:
            function = partial(self._function, *args, **kwargs)
        return self._await_call(job, function) if self.is_async else self._record_return(job, function())

    async def _await_call(self, batch: ActiveBatch, function: Callable[[], Awaitable[object]]) -> None:
        self._record_return(batch, await function())

    def _record_return(self, batch: ActiveBatch, value: object) -> None:
        if _reject_awaitable(batch.task_name, value) is not None:
            self._warn_once(f"returned {type(value).__name__}, which was discarded. Use `item.complete(result)`")
        batch.has_returned = True


class RawInvoker:
    """Calls the same handler for every job without decoding the payload. It acts as its own resolver."""

    def __init__(self, handler: RawHandler, result_ttl_ms: int | None) -> None:
        self.is_async = is_async_callable(handler)
        self.result_ttl_ms = result_ttl_ms
        self.decode: Callable[..., TaskRequest | None] = lambda *_: None
        self.callbacks: Mapping[str, TaskCallbacks] = {}
        self.invokers: Mapping[str, Invoker] = {"": self}
        self.batch_invokers: Mapping[str, BatchInvoker] = {}
        self._handler: Callable[[Context], Any] = handler
        self._name: str = getattr(handler, "__name__", type(handler).__name__)

    def call_async(self, _job: ActiveJob, context: Context, _backend: ContextBackend) -> Awaitable[object]:
        """Call an async handler."""
        return await_until_exit(self._handler, (context,), {})

    def call_sync(self, _job: ActiveJob, context: Context) -> object:
        """Call a sync handler."""
        return _reject_awaitable(self._name, call_until_exit(self._handler, (context,), {}))

    def stores_result(self, _job: ActiveJob) -> bool:
        """Return whether the server keeps results."""
        return self.result_ttl_ms is not None

    def encode_result(self, _job: ActiveJob, value: object) -> bytes | None:
        """Return the value unchanged if it is bytes or None."""
        if value is None or type(value) is bytes:
            return value
        problem = f"returned {type(value).__name__}, but a raw handler must return bytes or None"
        raise InvalidResultError(self._name, problem)


class MiddlewareChain:
    """Calls a handler inside the `around` hooks of an app's middleware.

    `encode` also runs inside the hooks, so that they see an invalid result. If a hook suppresses the exception, the
    handler counts as having returned None.

    If the application has pushed a Flask context, a new one encloses the hooks. Create the chain after the lifespans.
    """

    __slots__ = ("_around", "_around_async", "has_async_hooks", "has_sync_hooks")

    def __init__(self, middleware: MiddlewareStack) -> None:
        self._around = middleware.hooks("around")
        self._around_async = middleware.hooks("around_async", inherited_from="around")
        if find_flask_app() is not None:
            self._around = [lambda _: new_flask_context(), *self._around]
            self._around_async = [lambda _: new_flask_context(), *self._around_async]
        self.has_sync_hooks = bool(self._around)
        self.has_async_hooks = bool(self._around_async)

    def call_sync[T](self, invoker: Invoker, job: ActiveJob, context: Context, encode: Callable[[object], T]) -> T:
        """Call a sync handler in the current thread."""
        if not self._around:
            return encode(invoker.call_sync(job, context))
        results: list[T] = []
        with ExitStack() as stack:
            for around in self._around:
                stack.enter_context(around(context))
            results.append(encode(invoker.call_sync(job, context)))
        return results[0] if results else encode(None)

    async def call_async[T](
        self,
        invoker: Invoker,
        job: ActiveJob,
        context: Context,
        backend: ContextBackend,
        encode: Callable[[object], Awaitable[T]],
    ) -> T:
        """Call an async handler."""
        results: list[T] = []
        async with AsyncExitStack() as stack:
            for around in self._around_async:
                manager = around(context)
                if isinstance(manager, AbstractAsyncContextManager):
                    await stack.enter_async_context(manager)
                else:
                    stack.enter_context(manager)
            results.append(await encode(await invoker.call_async(job, context, backend)))
        return results[0] if results else await encode(None)


async def _call_wrapper(wrapper: Callable[..., object], /, *args: object, **kwargs: object) -> object:
    """Call a sync wrapper of an async function, such as a decorator, in a thread.

    Only the call shows whether the wrapper blocks or just returns the coroutine, so it must not run on the event loop.
    The thread is new instead of pooled. The middleware around an async task runs on the event loop, and so could not
    clean up the thread-local state that the wrapper would leave in a pooled thread.
    """

    def call() -> object:
        try:
            return variables.run(wrapper, *args, **kwargs)
        except StopIteration as error:  # A future cannot carry it.
            raise RuntimeError("The task raised StopIteration") from error

    variables = copy_context()
    value = await run_in_thread(call, defer_cancel=True)
    for variable, content in variables.items():  # The wrapper may have set context variables for the coroutine.
        variable.set(content)
    return await value if inspect.isawaitable(value) else value


def _call_wrapper_in_process(wrapper: Callable[..., object], /, *args: object, **kwargs: object) -> object:
    """Call a sync wrapper of an async function, and run the coroutine if it returns one."""
    value = wrapper(*args, **kwargs)
    return run_coroutine(asyncio.wait_for(value, None), "task") if inspect.isawaitable(value) else value


def _reject_awaitable(name: str, value: object) -> object:
    """Return a sync function's result, unless it is an awaitable that nothing would await."""
    if value is None or not inspect.isawaitable(value):
        return value
    if inspect.iscoroutine(value):
        value.close()  # Avoids the "never awaited" warning.
    raise InvalidResultError(name, f"returned an awaitable ({type(value).__name__}). Declare it with `async def`.")


async def _stream_progress(job: ActiveJob, values: AsyncIterator[object], backend: ContextBackend) -> None:
    try:
        async for value in values:
            await backend.aupdate(job, encode_yielded(job.task_name, value))
    finally:
        if (aclose := getattr(values, "aclose", None)) is not None:
            await aclose()
