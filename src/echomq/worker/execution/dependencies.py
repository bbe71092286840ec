"""What a task's function is given besides its arguments: its `Context`, and what its `Depends` provide.

A provider is a function of nothing or of the `Context`. One that yields, once, is gone on with after the run, to put
things in order. Providers that are coroutine functions, or asynchronous generators, are for tasks that run in the loop.
A class of which the application's lifespan gave an object stands for that object. In one run a provider is called once.

What a provider of a `Depends` takes: nothing, or the `Context`.
"""

import inspect
import typing
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from enum import Enum, auto
from typing import Any, Final

from echomq.errors import InvalidTaskError
from echomq.tasks import Context, Depends, TaskDefinition, TaskKind

__all__ = ["Injector", "find_resource", "takes_context"]


_POSITIONAL: Final = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
_VARIABLE: Final = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)


def takes_context(provider: Callable[..., Any]) -> bool:
    """Say whether a provider takes the `Context`, and not nothing.

    Raises `TypeError`, with what is to be said of the parameter that depends on it, for one that takes anything else.
    """
    try:
        parameters = inspect.signature(provider).parameters.values()
    except (TypeError, ValueError):  # a class written in C
        return False
    wanted = [each for each in parameters if each.default is each.empty and each.kind not in _VARIABLE]
    if not wanted:
        return False
    first, *others = wanted
    if others or first.kind not in _POSITIONAL or not _may_be_context(_hint_of(provider, first)):
        raise TypeError(_sentence(provider, (others or wanted)[0].name))
    return True


def _hint_of(provider: Callable[..., Any], parameter: inspect.Parameter) -> object:
    try:
        called = getattr(provider, "__init__") if isinstance(provider, type) else provider  # noqa: B009 - of the class
        return typing.get_type_hints(called)[parameter.name]
    except Exception:  # no hint, or one that names what does not exist at run time
        return Any


def _may_be_context(hint: object) -> bool:
    """Say whether a context may be meant. Only of a class, or several, can be told that it is not."""
    if hint is Any or not isinstance(hint, type) or getattr(hint, "_is_protocol", False):
        others = [each for each in typing.get_args(hint) if each is not type(None)]
        return not others or any(map(_may_be_context, others))
    return issubclass(hint, Context) or issubclass(Context, hint)


def _sentence(provider: Callable[..., Any], parameter: str) -> str:
    name = getattr(provider, "__qualname__", repr(provider)[:100])
    ungiven = ", and no lifespan gives an object of it" if isinstance(provider, type) else ""
    return f"depends on {name}, which takes `{parameter}`: what provides takes nothing or the `Context`{ungiven}"


class _Way(Enum):
    """How a value is come by."""

    CONTEXT = auto()
    GIVEN = auto()
    CALL = auto()
    AWAIT = auto()
    YIELD = auto()
    AWAIT_YIELD = auto()


class _Source:
    """Where the value of one parameter comes from."""

    __slots__ = ("is_of_context", "key", "name", "provide", "value", "way")

    def __init__(self, task: str, name: str, wants: type | Depends, given: Mapping[type, object]) -> None:
        self.name = name
        self.value: object = None
        self.is_of_context = False
        self.key: object = wants.provider if isinstance(wants, Depends) else wants
        self.provide: Callable[..., Any] = Context
        self.way = _Way.CONTEXT
        if isinstance(wants, Depends):
            try:
                self._is_by(wants.provider, given)
            except TypeError as error:
                raise InvalidTaskError(task, str(error), parameter=name) from None

    def _is_by(self, provider: Callable[..., Any], given: Mapping[type, object]) -> None:
        self.provide = provider
        if isinstance(provider, type) and (found := find_resource(given, provider)) is not None:
            self.way, self.value = _Way.GIVEN, found
            return
        self.is_of_context = takes_context(provider)
        if inspect.isasyncgenfunction(provider):
            self.way, self.provide = _Way.AWAIT_YIELD, asynccontextmanager(provider)
        elif inspect.isgeneratorfunction(provider):
            self.way, self.provide = _Way.YIELD, contextmanager(provider)
        else:
            self.way = _Way.AWAIT if inspect.iscoroutinefunction(provider) else _Way.CALL

    def made(self, context: Context) -> Any:
        """Call the provider."""
        return self.provide(context) if self.is_of_context else self.provide()


class Injector:
    """Gives what the function of one task wants. `given` is what the lifespans gave, by type.

    Raises `InvalidTaskError` for a provider that takes something else than a `Context`, for one that has to be awaited where
    nothing can be, and for what is in another process than the function.
    """

    __slots__ = ("_context_as", "_sources", "is_plain", "wants_nothing")

    def __init__(self, definition: TaskDefinition, given: Mapping[type, object]) -> None:
        task = definition.name
        self._sources = [
            _Source(task, each.name, each.dependency, given) for each in definition.schema.signature.injected
        ]
        self.wants_nothing = not self._sources
        ways = {source.way for source in self._sources}
        # The name of the context where it is all that is wanted: the way of most.
        self._context_as = self._sources[0].name if len(self._sources) == 1 and ways == {_Way.CONTEXT} else None
        self.is_plain = ways <= {_Way.CONTEXT, _Way.GIVEN, _Way.CALL}
        if definition.kind in (TaskKind.THREAD, TaskKind.PROCESS) and ways & {_Way.AWAIT, _Way.AWAIT_YIELD}:
            awaited = next(each.name for each in self._sources if each.way in (_Way.AWAIT, _Way.AWAIT_YIELD))
            reason = "depends on a coroutine function, and a plain function cannot wait for one"
            raise InvalidTaskError(definition.name, reason, parameter=awaited)
        if definition.kind is TaskKind.PROCESS and _Way.GIVEN in ways:
            elsewhere = next(each.name for each in self._sources if each.way is _Way.GIVEN)
            reason = (
                "depends on what a lifespan gives, which stays in the worker's process: with `cpu=True`, make it there"
            )
            raise InvalidTaskError(definition.name, reason, parameter=elsewhere)

    def plain(self, context: Context) -> Mapping[str, object]:
        """Return a value for each parameter, by its name, where `is_plain`. Raises what a provider raises."""
        if self._context_as is not None:
            return {self._context_as: context}
        made: dict[Any, object] = {}
        return {source.name: self._plain(source, context, made) for source in self._sources}

    def entered(self, context: Context, stack: ExitStack) -> Mapping[str, object]:
        """As `plain`, and for providers that yield, which are gone on with when the stack is closed."""
        made: dict[Any, object] = {}
        return {source.name: self._entered(source, context, made, stack) for source in self._sources}

    async def awaited(self, context: Context, stack: AsyncExitStack) -> Mapping[str, object]:
        """As `entered`, in the event loop, for all providers."""
        made: dict[Any, object] = {}
        values: dict[str, object] = {}
        for source in self._sources:
            if source.way is _Way.AWAIT and source.key not in made:
                made[source.key] = await source.made(context)
            elif source.way is _Way.AWAIT_YIELD and source.key not in made:
                made[source.key] = await stack.enter_async_context(source.made(context))
            values[source.name] = self._entered(source, context, made, stack)
        return values

    def _entered(
        self, source: _Source, context: Context, made: dict[Any, object], stack: ExitStack | AsyncExitStack
    ) -> object:
        if source.way is _Way.YIELD and source.key not in made:
            made[source.key] = stack.enter_context(source.made(context))
        return self._plain(source, context, made)

    def _plain(self, source: _Source, context: Context, made: dict[Any, object]) -> object:
        match source.way:
            case _Way.CONTEXT:
                return context
            case _Way.GIVEN:
                return source.value
        if source.key not in made:
            made[source.key] = source.made(context)
        return made[source.key]


def find_resource(given: Mapping[type, object], wants: type) -> object:
    """Return what a lifespan gave of a type, or of one derived from it; None when there is nothing."""
    if wants in given:
        return given[wants]
    return next((value for kind, value in given.items() if issubclass(kind, wants)), None)
