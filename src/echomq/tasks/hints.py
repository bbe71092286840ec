"""Type hints of a function: what they resolve to, and whether values of them can travel.

What travels is what msgspec knows, pydantic models, paths, and any JSON value for `object` and `Any`. A hint that
cannot travel is refused here, when the task is declared, since msgspec itself takes any class and fails at the first
value.
"""

import inspect
import types
import typing
from collections.abc import Callable, Iterator
from typing import Any, Final, ParamSpec, TypeVar, TypeVarTuple

import msgspec
from msgspec.inspect import CustomType, Type, type_info

from echomq.tasks.models import is_pydantic_constraint, is_pydantic_model
from echomq.tasks.paths import is_path

__all__ = [
    "UnresolvedHintError",
    "UnsupportedHintError",
    "check_hint",
    "format_hint",
    "resolve_hints",
    "returns_none",
    "walk_types",
]

_MAX_TYPES: Final = 10_000
_INSTEAD: Final = "hint what it is made from, as its name or id (str, int) or a dataclass, and make it in the task"


class UnresolvedHintError(Exception):
    """A hint names what does not exist yet, or only for type checkers. `parameter` is ``return`` for the result's."""

    def __init__(self, parameter: str, name: str) -> None:
        super().__init__(
            f"has a hint that names {name}, which does not exist when the program runs: import or define it at the top"
            " of the module, not under `if TYPE_CHECKING` and not inside a function"
        )
        self.parameter = parameter


class UnsupportedHintError(Exception):
    """A hint whose values cannot travel. `parameter` is ``return`` for the result's."""

    def __init__(self, parameter: str, reason: str) -> None:
        super().__init__(reason)
        self.parameter = parameter


def resolve_hints(function: Callable[..., object]) -> dict[str, object]:
    """Return the hints of a function's parameters, and ``return``, as objects.

    Raises `UnresolvedHintError` for one that names what does not exist, which may be defined later, and `UnsupportedHintError` for
    one that is no hint at all.
    """
    inner = inspect.unwrap(function)
    names = getattr(inner, "__globals__", {})
    return {name: _resolve(name, hint, names) for name, hint in inspect.get_annotations(inner).items()}


def _resolve(parameter: str, hint: object, names: dict[str, object]) -> object:
    holder = types.SimpleNamespace(__annotations__={parameter: hint})
    try:
        return typing.get_type_hints(holder, names, names, include_extras=True)[parameter]
    except NameError as error:
        raise UnresolvedHintError(parameter, error.name or str(error)) from None
    except Exception as error:
        raise UnsupportedHintError(
            parameter, f"has a hint that cannot be read ({type(error).__name__}: {error})"
        ) from error


def returns_none(function: Callable[..., object]) -> bool:
    """Say whether the hint of a function's result is None.

    False for a function without one, and for a hint that cannot be read yet.
    """
    inner = inspect.unwrap(function)
    hints = inspect.get_annotations(inner)
    if "return" not in hints:
        return False
    try:
        hint = _resolve("return", hints["return"], getattr(inner, "__globals__", {}))
    except (UnresolvedHintError, UnsupportedHintError):
        return False
    return hint is types.NoneType


def check_hint(parameter: str, hint: object) -> None:
    """Raise `UnsupportedHintError` unless values of this hint can travel, or `UnresolvedHintError` where a class in it cannot tell.

    Whatever it consists of is looked at: the fields of a dataclass too.
    """
    for part in _walk_hint(hint):
        if isinstance(part, TypeVar | ParamSpec | TypeVarTuple):
            raise UnsupportedHintError(
                parameter, f"has the hint {format_hint(hint)}: {part} stands for no certain type, name one"
            )
        if is_pydantic_constraint(part):
            raise UnsupportedHintError(
                parameter,
                f"has the hint {format_hint(hint)}, and nobody would keep the rule {part!r}, which is pydantic's: write it as"
                " `msgspec.Meta`, or take a pydantic model",
            )
    try:
        known = type_info(hint)
    except NameError as error:
        raise UnresolvedHintError(parameter, error.name or str(error)) from None
    except Exception as error:
        raise UnsupportedHintError(parameter, f"has the hint {format_hint(hint)}: {error}") from error
    for each in walk_types(known):
        if isinstance(each, CustomType) and not _has_hooks(each.cls):
            within = "whose values" if each.cls is hint else f"and values of {format_hint(each.cls)} in it"
            raise UnsupportedHintError(
                parameter,
                f"has the hint {format_hint(hint)}, {within} cannot travel in a payload: {_INSTEAD}",
            )


def _has_hooks(kind: type) -> bool:
    """Say whether `encoding` makes values of a class that msgspec does not know."""
    return kind is object or is_pydantic_model(kind) or is_path(kind)


def _walk_hint(hint: object) -> Iterator[object]:
    """Yield a hint and what stands in its brackets."""
    waiting = [hint]
    while waiting:
        part = waiting.pop()
        yield part
        if typing.get_origin(part) is not typing.Literal:
            waiting.extend(part if isinstance(part, list) else typing.get_args(part))


def walk_types(known: Type) -> Iterator[Type]:
    """Yield a type and all it is made of, each once: types may hold themselves."""
    seen: set[int] = set()
    waiting: list[Any] = [known]
    while waiting and len(seen) < _MAX_TYPES:
        each = waiting.pop()
        if isinstance(each, tuple):
            waiting.extend(each)
        elif isinstance(each, msgspec.Struct) and id(each) not in seen:
            seen.add(id(each))
            if isinstance(each, Type):
                yield each
            waiting.extend(getattr(each, name) for name in each.__struct_fields__)


def format_hint(hint: object) -> str:
    """Return a hint as a program writes it, with the module of a class."""
    if hint is types.NoneType:
        return "None"
    if isinstance(hint, type) and not typing.get_args(hint):
        return hint.__qualname__ if hint.__module__ == "builtins" else f"{hint.__module__}.{hint.__qualname__}"
    return str(hint)
