"""Split a task's parameters into those stored in the payload and those injected by the worker."""

import inspect
import types
import typing
from collections.abc import Callable
from dataclasses import dataclass
from inspect import Parameter
from typing import Any, Final

from echomq._utils.introspection import get_signature
from echomq.tasks.context import Context, Depends
from echomq.tasks.serialization.hints import UnsupportedHintError, check_hint, resolve_hints

__all__ = ["InjectedParameter", "PayloadParameter", "TaskSignature", "inspect_signature"]

_GENERATOR_TYPES: Final = frozenset({"AsyncIterator", "AsyncGenerator", "AsyncIterable"})
_VARIADIC_KINDS: Final = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


@dataclass(frozen=True, slots=True)
class PayloadParameter:
    """A parameter whose value is stored in the payload. For `*args` and `**kwargs`, `hint` is the container type."""

    name: str
    hint: Any
    kind: Any  # inspect.Parameter.kind, whose type is private
    has_default: bool
    default: object = None

    @property
    def is_optional(self) -> bool:
        """Whether the payload may omit it."""
        return self.has_default or self.kind in _VARIADIC_KINDS


@dataclass(frozen=True, slots=True)
class InjectedParameter:
    """A parameter supplied by the worker. `dependency` is the `Context` class or a `Depends` marker."""

    name: str
    kind: Any
    dependency: type | Depends


@dataclass(frozen=True, slots=True)
class TaskSignature:
    """The signature of a task's function.

    Attributes:
        all: Every parameter, in declaration order.
        returns: The return type, or the yield type of an async generator.
    """

    all: tuple[PayloadParameter | InjectedParameter, ...]
    returns: Any

    @property
    def parameters(self) -> tuple[PayloadParameter, ...]:
        """The parameters stored in the payload."""
        return tuple(param for param in self.all if isinstance(param, PayloadParameter))

    @property
    def injected(self) -> tuple[InjectedParameter, ...]:
        """The parameters supplied by the worker."""
        return tuple(param for param in self.all if isinstance(param, InjectedParameter))


def inspect_signature(function: Callable[..., object]) -> TaskSignature:
    """Inspect and validate the signature of a task's function.

    Raises:
        UnresolvedHintError: An annotation refers to a name that is not defined, or not defined yet.
        UnsupportedHintError: A type cannot be serialized, or `Context` is not the first parameter.
    """
    hints = resolve_hints(function)
    parameters = tuple(
        _classify(param, hints.get(param.name, Any), position)
        for position, param in enumerate(get_signature(function).parameters.values())
    )
    returns = hints.get("return", Any)
    if inspect.isasyncgenfunction(inspect.unwrap(function)):
        returns = _yield_type(returns)
    check_hint("return", returns)
    return TaskSignature(parameters, returns)


def _classify(param: Parameter, hint: object, position: int) -> PayloadParameter | InjectedParameter:
    dependency = _find_dependency(hint)
    if dependency is None:
        has_default = param.default is not Parameter.empty
        field_hint = _field_hint(param, hint)
        check_hint(param.name, field_hint)
        return PayloadParameter(param.name, field_hint, param.kind, has_default, param.default if has_default else None)
    if param.kind in _VARIADIC_KINDS:
        raise UnsupportedHintError(param.name, "is variadic and cannot be injected")
    # Type checkers can only remove a leading positional parameter from the signature of enqueue().
    if not isinstance(dependency, Depends) and (position > 0 or param.kind is Parameter.KEYWORD_ONLY):
        raise UnsupportedHintError(param.name, "is a Context and must be the first positional parameter")
    return InjectedParameter(param.name, param.kind, dependency)


def _find_dependency(hint: object) -> type | Depends | None:
    """Recognize `Context`, `Context | None` and `Annotated[T, Depends(...)]`."""
    arguments = typing.get_args(hint)
    if typing.get_origin(hint) is typing.Annotated:
        markers = [marker for marker in arguments[1:] if isinstance(marker, Depends)]
        return markers[0] if markers else _find_dependency(arguments[0])
    if typing.get_origin(hint) in (typing.Union, types.UnionType):
        members = [member for member in arguments if member is not types.NoneType]
        return _find_dependency(members[0]) if len(members) == 1 else None
    return hint if isinstance(hint, type) and issubclass(hint, Context) else None


def _field_hint(param: Parameter, hint: object) -> object:
    """Return the type of the payload field that stores a parameter."""
    unpacked = typing.get_args(hint)[0] if typing.get_origin(hint) is typing.Unpack else None
    if param.kind is Parameter.VAR_POSITIONAL:
        return list[hint] if unpacked is None else unpacked  # type: ignore[valid-type]  # built at runtime
    if param.kind is Parameter.VAR_KEYWORD:
        return dict[str, hint] if unpacked is None else unpacked  # type: ignore[valid-type]  # built at runtime
    return hint


def _yield_type(hint: object) -> object:
    origin = typing.get_origin(hint)
    arguments = typing.get_args(hint)
    return arguments[0] if origin is not None and origin.__name__ in _GENERATOR_TYPES and arguments else Any
