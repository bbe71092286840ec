"""Type hints of a function: what they resolve to, and whether values of them can travel.

What travels is what msgspec knows, pydantic models, paths, and any JSON value for `object` and `Any`. A hint that
cannot travel is refused here, when the task is declared, since msgspec itself takes any class and fails at the first
value.

The classes that a sentence about values is about, by their names.

msgspec says of every class with fields that an `object` was expected, as JSON calls it, and where: the hint tells the
class.
"""

import inspect
import re
import types
import typing
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, ParamSpec, TypeVar, TypeVarTuple

import msgspec
from msgspec.inspect import (
    CustomType,
    DataclassType,
    DictType,
    NamedTupleType,
    StructType,
    TupleType,
    Type,
    TypedDictType,
    UnionType,
    type_info,
)

from echomq.tasks.serialization.codecs import is_path, is_pydantic_constraint, is_pydantic_model

__all__ = [
    "UnresolvedHintError",
    "UnsupportedHintError",
    "check_hint",
    "format_hint",
    "name_actual_class",
    "name_expected_class",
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


_OBJECT_ERROR: Final = re.compile(
    r"(?:Expected `(?:[\w| ]+\| )?|)(?P<word>object|Object)\b.*?(?: - at `\$(?P<path>.*)`)?"
)
_GOT: Final = re.compile(r", got `\w+` - at")
_STEP: Final = re.compile(r"\.(\w+)|\[")

_WITH_FIELDS: Final = (StructType, DataclassType, TypedDictType)


def name_expected_class(sentence: str, hint: object) -> str:
    """Return a sentence of msgspec with the names of the classes that the hint has at its path, where it has some."""
    found = _OBJECT_ERROR.fullmatch(sentence)
    if found is None:
        return sentence
    there = _types_at([type_info(hint)], found["path"] or "")
    named = [each.cls.__name__ for each in there if isinstance(each, _WITH_FIELDS)]
    if not named:
        return sentence
    start = found.start("word")
    return f"{sentence[:start]}{' | '.join(dict.fromkeys(named))}{sentence[start + len('object') :]}"


def name_actual_class(sentence: str, parameter: str, given: object) -> str:
    """Return a sentence about a whole parameter with the class of what was given, instead of JSON's word."""
    if not sentence.endswith(f" - at `$.{parameter}`"):
        return sentence
    named = "None" if given is None else type(given).__name__
    return _GOT.sub(lambda _: f", got `{named}` - at", sentence)


def _types_at(types: Iterable[Type], path: str) -> list[Type]:
    """Return what may stand at a path below values of these types."""
    here = list(_flatten_unions(types))
    for step in _STEP.finditer(path):
        name = step[1]
        here = list(_flatten_unions(_child_types(here, name)))
    return here


def _flatten_unions(types: Iterable[Type]) -> Iterator[Type]:
    for each in types:
        if isinstance(each, UnionType):
            yield from _flatten_unions(each.types)
        else:
            yield each


def _child_types(types: Iterable[Type], name: str | None) -> Iterator[Type]:
    """Yield the types of a field, or where no name is given, of items."""
    for each in types:
        if name is not None:
            fields: Any = getattr(each, "fields", ())
            yield from (field.type for field in fields if field.encode_name == name)
        elif isinstance(each, TupleType):
            yield from each.item_types
        elif isinstance(each, NamedTupleType):
            yield from (field.type for field in each.fields)
        elif isinstance(each, DictType):
            yield each.value_type
        elif hasattr(each, "item_type"):
            yield each.item_type
