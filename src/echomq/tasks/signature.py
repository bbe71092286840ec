"""What a task's function takes: its parameters and their hints, without those that the worker gives.

    async def welcome(user_id: int, subject: str = "", *, ctx: Context) -> str

takes `user_id` and `subject` in its payload; `ctx` is injected.
"""

import inspect
import types
import typing
from collections.abc import Callable
from dataclasses import dataclass
from inspect import Parameter as Declared
from typing import Any, Final

from echomq.tasks.context import Context, Depends
from echomq.tasks.serialization.hints import UnsupportedHintError, check_hint, resolve_hints

__all__ = ["InjectedParameter", "PayloadParameter", "TaskSignature", "inspect_signature"]

_GENERATORS: Final = frozenset({"AsyncIterator", "AsyncGenerator", "AsyncIterable"})


@dataclass(frozen=True, slots=True)
class PayloadParameter:
    """A parameter whose value is in the payload. `hint` is that of the field: of all of ``*rest``, or ``**more``."""

    name: str
    hint: Any
    kind: Any  # as `inspect` has it, whose type for it is private
    has_default: bool
    default: object = None

    @property
    def is_optional(self) -> bool:
        """Whether a payload may leave it out."""
        return self.has_default or self.kind in (Declared.VAR_POSITIONAL, Declared.VAR_KEYWORD)


@dataclass(frozen=True, slots=True)
class InjectedParameter:
    """A parameter that whoever runs the task gives: an object of the class `wants`, or what a `Depends` provides."""

    name: str
    kind: Any
    dependency: type | Depends


@dataclass(frozen=True, slots=True)
class TaskSignature:
    """What a function takes. `all` has its parameters in the order in which they stand, `returns` its result's hint.

    The hint of an asynchronous generator's result is that of what it yields.
    """

    all: tuple[PayloadParameter | InjectedParameter, ...]
    returns: Any

    @property
    def parameters(self) -> tuple[PayloadParameter, ...]:
        """Those whose values are in the payload."""
        return tuple(each for each in self.all if isinstance(each, PayloadParameter))

    @property
    def injected(self) -> tuple[InjectedParameter, ...]:
        """Those that whoever runs the task gives."""
        return tuple(each for each in self.all if isinstance(each, InjectedParameter))


def inspect_signature(function: Callable[..., object], *, injected: tuple[type, ...] = (Context,)) -> TaskSignature:
    """Return what a function takes. A parameter hinted with a class of `injected` is left out of the payload.

    Raises `UnresolvedHintError` for a hint that names what does not exist, perhaps not yet, and `UnsupportedHintError` for one whose
    values cannot travel.
    """
    hints = resolve_hints(function)
    found = tuple(
        _parameter(declared, hints.get(name, Any), injected)
        for name, declared in inspect.signature(function).parameters.items()
    )
    returns = hints.get("return", Any)
    if inspect.isasyncgenfunction(inspect.unwrap(function)):
        returns = _yielded(returns)
    check_hint("return", returns)
    return TaskSignature(found, returns)


def _parameter(declared: Declared, hint: object, injected: tuple[type, ...]) -> PayloadParameter | InjectedParameter:
    wants = _wanted(hint, injected)
    if wants is None:
        has_default = declared.default is not Declared.empty
        field = _field_hint(declared, hint)
        check_hint(declared.name, field)
        return PayloadParameter(
            declared.name, field, declared.kind, has_default, declared.default if has_default else None
        )
    if declared.kind in (Declared.VAR_POSITIONAL, Declared.VAR_KEYWORD):
        raise UnsupportedHintError(declared.name, "stands for many values, so it cannot be given by the worker")
    return InjectedParameter(declared.name, declared.kind, wants)


def _wanted(hint: object, injected: tuple[type, ...]) -> type | Depends | None:
    """Return what a hint asks the worker for: ``Context``, ``Context | None`` or ``Annotated[T, Depends(...)]``."""
    arguments = typing.get_args(hint)
    if typing.get_origin(hint) is typing.Annotated:
        markers = [each for each in arguments[1:] if isinstance(each, Depends)]
        return markers[0] if markers else _wanted(arguments[0], injected)
    if typing.get_origin(hint) in (typing.Union, types.UnionType):
        others = [each for each in arguments if each is not types.NoneType]
        return _wanted(others[0], injected) if len(others) == 1 else None
    return hint if isinstance(hint, type) and issubclass(hint, injected) else None


def _field_hint(declared: Declared, hint: object) -> object:
    """Return the hint of the field that holds a parameter's value."""
    unpacked = typing.get_args(hint)[0] if typing.get_origin(hint) is typing.Unpack else None
    if declared.kind is Declared.VAR_POSITIONAL:
        return list[hint] if unpacked is None else unpacked  # type: ignore[valid-type]  # made at run time
    if declared.kind is Declared.VAR_KEYWORD:
        return dict[str, hint] if unpacked is None else unpacked  # type: ignore[valid-type]  # made at run time
    return hint


def _yielded(hint: object) -> object:
    """Return what an asynchronous generator yields."""
    origin = typing.get_origin(hint)
    arguments = typing.get_args(hint)
    return arguments[0] if origin is not None and origin.__name__ in _GENERATORS and arguments else Any
