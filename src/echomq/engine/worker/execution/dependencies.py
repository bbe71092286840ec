"""Dependency injection: supplies the parameters of a task that do not come from the job's arguments.

There are three kinds:

- The `Context` parameter describes the running job.
- `Depends(SomeClass)` gets a *lifespan resource*. A lifespan is a context manager that the worker enters once at its
  start, and the resource is what it yields, such as a connection pool. A lifespan can be limited to some queues.
- `Depends(function)` gets the value of a *provider*, which is called for each attempt. A provider that is a generator
  resumes after the task, to clean up.

A worker process or a task process calls `enter_lifespans` when it starts, and then builds one `Injector` for each task.
"""

import inspect
import typing
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from typing import Any, Final

from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.event_loop import enter_in_thread
from echomq._utils.introspection import get_signature
from echomq.engine.tasks.context import Context, Dependency, DependencyOverrides
from echomq.engine.tasks.definition import TaskDefinition, TaskKind
from echomq.engine.tasks.lifespans import Lifespan, LifespanResources
from echomq.engine.worker.execution.ambient import adopt_flask_app, find_flask_app
from echomq.engine.worker.telemetry import sentry
from echomq.errors import InvalidOptionError, InvalidTaskError

_POSITIONAL: Final = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
_VARIADIC: Final = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


def open_lifespan(lifespan: Lifespan, check: Callable[[], None]) -> AbstractAsyncContextManager[object]:
    """Return the context manager of a lifespan. A sync lifespan gets a thread, so that it cannot block the event loop.

    That thread calls `check` once the lifespan has started, and then waits for the end of the block. If the lifespan
    has applied monkey patches, for example, that wait would hang, so `check` has to raise before it.
    """
    manager = lifespan()
    if isinstance(manager, AbstractAsyncContextManager):
        return manager
    if not isinstance(manager, AbstractContextManager):
        raise InvalidOptionError("lifespan", lifespan, "a `def` or `async def` that yields once")
    return _enter_sync_lifespan(manager, check)


@asynccontextmanager
async def _enter_sync_lifespan(
    manager: AbstractContextManager[object], check: Callable[[], None]
) -> AsyncIterator[object]:
    """Enter a sync lifespan in a thread.

    The lifespan may initialize Sentry and set tags for all jobs, so the caller takes over that thread's Sentry scopes.
    The same goes for a Flask context.
    """

    @contextmanager
    def enter() -> Iterator[tuple[object, sentry.Scopes | None, object]]:
        with manager as resource:
            check()
            yield resource, sentry.get_scopes(), find_flask_app()

    async with enter_in_thread(enter(), "echomq-lifespan") as (resource, scopes, flask_app):
        sentry.set_scopes(scopes)
        adopt_flask_app(flask_app)
        yield resource


async def enter_lifespans(
    resources: LifespanResources,
    queues: Collection[str],
    stack: AsyncExitStack,
    *,
    check: Callable[[], None] = lambda: None,
) -> None:
    """Enter, in order, the lifespans that a worker for `queues` still lacks. Call `check` after each lifespan."""
    for lifespan in list(resources.skipped):
        if not lifespan.queues or any(queue in queues for queue in lifespan.queues):
            started_at = SYSTEM_CLOCK.monotonic()
            value = await stack.enter_async_context(open_lifespan(lifespan.open, check))
            if not lifespan.queues:
                resources.shared_setup_s += SYSTEM_CLOCK.monotonic() - started_at
            check()
            resources.add(lifespan, value)


class Injector:
    """Supplies the injected parameters of one task. Each provider is called once per attempt.

    Raises:
        InvalidTaskError: A dependency cannot be provided to this task.
    """

    __slots__ = ("_context_parameter", "_providers", "_resources")

    def __init__(
        self, definition: TaskDefinition, lifespan_resources: LifespanResources, overrides: DependencyOverrides
    ) -> None:
        self._context_parameter: str | None = None
        self._resources: dict[str, object] = {}
        self._providers: dict[Callable[..., Any], _Provider] = {}
        for parameter in definition.schema.signature.injected:
            if not isinstance(parameter.dependency, Dependency):
                self._context_parameter = parameter.name
                continue
            provider = parameter.dependency.provider
            try:
                function = overrides.get(provider, provider)
                cls = typing.get_origin(function) or function  # Calling `Model[int]` would create a `Model` too.
                # A class normally names a lifespan resource. The exception is a fake class with which a test has
                # overridden the dependency: unless a lifespan provides that class, it is called like a provider.
                if isinstance(cls, type) and (function is provider or lifespan_resources.find(cls) is not None):
                    self._add_resource(parameter.name, cls, definition, lifespan_resources)
                else:
                    self._add_provider(parameter.name, function, definition.kind)
            except TypeError as error:
                raise InvalidTaskError(definition.name, str(error), parameter=parameter.name) from None

    @property
    def has_providers(self) -> bool:
        """Whether the task needs more than `static_values`."""
        return bool(self._providers)

    def static_values(self, context: Context) -> Mapping[str, object]:
        """Return the context and the lifespan resources, by parameter name."""
        if self._context_parameter is None:
            return self._resources
        return {self._context_parameter: context, **self._resources}

    def resolve(self, context: Context, stack: ExitStack) -> Mapping[str, object]:
        """Return all injected values by parameter name. Generator providers resume when `stack` closes."""
        values = dict(self.static_values(context))
        for provider in self._providers.values():
            value = provider.call(context)
            if provider.is_generator:
                value = stack.enter_context(value)
            for name in provider.parameters:
                values[name] = value
        return values

    async def aresolve(self, context: Context, stack: AsyncExitStack) -> Mapping[str, object]:
        """Asynchronous version of `resolve`."""
        values = dict(self.static_values(context))
        for provider in self._providers.values():
            value = provider.call(context)
            if provider.is_async:
                value = await (stack.enter_async_context(value) if provider.is_generator else value)
            elif provider.is_generator:
                value = stack.enter_context(value)
            for name in provider.parameters:
                values[name] = value
        return values

    def _add_resource(self, name: str, cls: type, definition: TaskDefinition, resources: LifespanResources) -> None:
        resource = resources.find(cls)
        # This worker skips the lifespans of queues that it does not serve. If one of those covers the task's queue, it
        # may provide the class, even as a subclass of its annotation. Only the workers of that queue can check this.
        if resource is None and not any(definition.queue in lifespan.queues for lifespan in resources.skipped):
            raise TypeError(
                f"depends on the class {cls.__name__}, which no lifespan provides. To share one instance, yield it from"
                f" a lifespan that is annotated `-> Iterator[{cls.__name__}]`. For a new instance in each attempt, pass"
                f" a function, as in `Depends(lambda: {cls.__name__}())`."
            )
        if definition.requires_process and (resource is None or resource.queues):
            raise TypeError(
                f"always runs in a task process, but depends on {cls.__name__}, which a lifespan with `queues` only"
                " provides in the worker process. Let the task run there, or remove the lifespan's `queues`."
            )
        if resource is not None and resource.lifespan and resource.queues and definition.queue not in resource.queues:
            raise TypeError(
                f"depends on {cls.__name__}, which lifespan {resource.lifespan.name} provides only for its queues"
                f" ({', '.join(resource.queues)}), but the task declares queue {definition.queue}."
                " Move the task to one of those queues, or add its queue to the lifespan's `queues`."
            )
        if resource is None or resource.queues:
            # The resource only exists for some queues, and a caller can route a job to any queue. Look the resource up
            # for each job, so that `Context.get` checks the job's queue.
            self._add_provider(name, lambda context: context.get(cls), definition.kind)
        else:
            self._resources[name] = resource.value

    def _add_provider(self, name: str, function: Callable[..., Any], kind: TaskKind) -> None:
        if not callable(function):
            raise TypeError("has a dependency override that is not callable. Use `lambda: value` instead of the value.")
        provider = self._providers.setdefault(function, _Provider(function))
        if provider.is_async and kind is TaskKind.SYNC:
            raise TypeError("depends on an async provider. Make the task async or the provider synchronous.")
        provider.parameters.append(name)


class _Provider:
    """A `Depends` callable and the task parameters that receive its value."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.parameters: list[str] = []
        self.is_async = inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
        self.is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
        self._takes_context = _takes_context(function)
        self._function = function
        if self.is_generator:
            self._function = asynccontextmanager(function) if self.is_async else contextmanager(function)

    def call(self, context: Context) -> Any:
        return self._function(context) if self._takes_context else self._function()


def _takes_context(provider: Callable[..., Any]) -> bool:
    """Return whether a provider requires the `Context`. Raise `TypeError` if it requires anything else."""
    try:
        parameters = get_signature(provider).parameters.values()
    except TypeError, ValueError:  # Classes written in C may have no signature.
        return False
    required = [param for param in parameters if param.default is param.empty and param.kind not in _VARIADIC]
    if not required:
        return False
    first, *others = required
    if not others and first.kind in _POSITIONAL and _accepts_context(_annotation(provider, first.name)):
        return True
    name = getattr(provider, "__qualname__", repr(provider)[:100])
    raise TypeError(
        f"depends on {name}, which requires the argument `{(others or required)[0].name}`."
        " A provider must take no arguments or only the `Context`."
    )


def _annotation(provider: Callable[..., Any], parameter: str) -> object:
    try:
        function = getattr(provider, "__init__") if isinstance(provider, type) else provider  # noqa: B009 - for mypy
        return typing.get_type_hints(function)[parameter]
    except Exception:  # The annotation is missing, or refers to a name that does not exist at run time.
        return Any


def _accepts_context(annotation: object) -> bool:
    """Return False only if the annotation is a class, or a union of classes, unrelated to `Context`."""
    if annotation is Any or not isinstance(annotation, type) or getattr(annotation, "_is_protocol", False):
        members = [member for member in typing.get_args(annotation) if member is not type(None)]
        return not members or any(map(_accepts_context, members))
    return issubclass(annotation, Context) or issubclass(Context, annotation)
