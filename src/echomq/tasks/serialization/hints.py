"""Resolve and validate type annotations, and use them to improve msgspec's error messages.

Supported types are those that msgspec knows, plus pydantic models, paths, and `object` or `Any` for arbitrary JSON.
Other types are rejected when the task is defined; msgspec alone would not fail until the first job.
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

from echomq._utils.introspection import get_annotations
from echomq.tasks.serialization.codecs import is_pydantic_constraint, is_supported_custom_type

__all__ = [
    "UnresolvedHintError",
    "UnsupportedHintError",
    "check_hint",
    "format_hint",
    "name_actual_class",
    "name_expected_class",
    "resolve_hints",
    "returns_none",
    "type_name",
    "walk_types",
]

_MAX_TYPES: Final = 10_000
_RECORD_TYPES: Final = (StructType, DataclassType, TypedDictType)

# Parts of msgspec's messages, such as "Expected `object`, got `str` - at `$.order.items[0]`".
_OBJECT_ERROR: Final = re.compile(
    r"(?:Expected `(?:[\w| ]+\| )?|)(?P<word>object|Object)\b.*?(?: - at `\$(?P<path>.*)`)?"
)
_ACTUAL_TYPE: Final = re.compile(r", got `\w+` - at")
_PATH_SEGMENT: Final = re.compile(r"\.(\w+)|\[")


class UnresolvedHintError(Exception):
    """An annotation refers to an undefined name. `parameter` is "return" for the return annotation."""

    def __init__(self, parameter: str, name: str) -> None:
        super().__init__(
            f"refers to {name}, which is not defined at runtime. Import or define it at module level, outside"
            " `if TYPE_CHECKING`."
        )
        self.parameter = parameter


class UnsupportedHintError(Exception):
    """An annotation cannot be used in a task. `parameter` is "return" for the return annotation."""

    def __init__(self, parameter: str, reason: str) -> None:
        super().__init__(reason)
        self.parameter = parameter


def resolve_hints(function: Callable[..., object]) -> dict[str, object]:
    """Evaluate a function's annotations.

    Raises:
        UnresolvedHintError: An annotation refers to a name that is not defined, or not defined yet.
        UnsupportedHintError: An annotation is malformed.
    """
    inner = inspect.unwrap(function)
    namespace = getattr(inner, "__globals__", {})
    return {name: _resolve(name, hint, namespace) for name, hint in get_annotations(inner).items()}


def returns_none(function: Callable[..., object]) -> bool:
    """Return whether the function is annotated `-> None`. False if the annotation is missing or unresolved."""
    inner = inspect.unwrap(function)
    annotation = get_annotations(inner).get("return", Any)
    try:
        return _resolve("return", annotation, getattr(inner, "__globals__", {})) is types.NoneType
    except (UnresolvedHintError, UnsupportedHintError):
        return False


def check_hint(parameter: str, hint: object) -> None:
    """Check that a type, including its nested fields, can be serialized.

    Raises:
        UnsupportedHintError: It cannot be serialized.
        UnresolvedHintError: A nested class has an unresolved forward reference.
    """
    prefix = f"has type {format_hint(hint)}"
    for part in _walk_hint(hint):
        if isinstance(part, TypeVar | ParamSpec | TypeVarTuple):
            raise UnsupportedHintError(parameter, f"{prefix}, but {part} is a type variable. Use a concrete type.")
        if is_pydantic_constraint(part):
            raise UnsupportedHintError(
                parameter,
                f"{prefix}, but the pydantic constraint {part!r} would not be enforced. Use `msgspec.Meta` or a"
                " pydantic model.",
            )
    try:
        info = type_info(hint)
    except NameError as error:
        raise UnresolvedHintError(parameter, error.name or str(error)) from None
    except Exception as error:
        raise UnsupportedHintError(parameter, f"{prefix}: {error}") from error
    for nested in walk_types(info):
        if isinstance(nested, CustomType) and not is_supported_custom_type(nested.cls):
            subject = "which" if nested.cls is hint else f"and {format_hint(nested.cls)}"
            raise UnsupportedHintError(
                parameter,
                f"{prefix}, {subject} cannot be serialized. Use an id or a dataclass instead, and load the object"
                " where it is needed.",
            )


def walk_types(root: Type) -> Iterator[Type]:
    """Yield a type and every type nested in it. Recursive types are visited once."""
    seen: set[int] = set()
    stack: list[Any] = [root]
    while stack and len(seen) < _MAX_TYPES:
        node = stack.pop()
        if isinstance(node, tuple):
            stack.extend(node)
        elif isinstance(node, msgspec.Struct) and id(node) not in seen:
            seen.add(id(node))
            if isinstance(node, Type):
                yield node
            stack.extend(getattr(node, name) for name in node.__struct_fields__)


def format_hint(hint: object) -> str:
    """Format a type as it would appear in source code, qualified with its module."""
    if hint is types.NoneType:
        return "None"
    if isinstance(hint, type) and not typing.get_args(hint):
        return hint.__qualname__ if hint.__module__ == "builtins" else f"{hint.__module__}.{hint.__qualname__}"
    return str(hint)


def type_name(value: object) -> str:
    """Return the name of a value's type for use in an error message."""
    return "None" if value is None else type(value).__name__[:100]


def name_expected_class(message: str, hint: object) -> str:
    """Replace "object" in a msgspec error with the class that `hint` expects at the error's path."""
    match = _OBJECT_ERROR.fullmatch(message)
    if match is None:
        return message
    candidates = _types_at(type_info(hint), match["path"] or "")
    names = [info.cls.__name__ for info in candidates if isinstance(info, _RECORD_TYPES)]
    if not names:
        return message
    start, end = match.span("word")
    return f"{message[:start]}{' | '.join(dict.fromkeys(names))}{message[end:]}"


def name_actual_class(message: str, parameter: str, value: object) -> str:
    """Replace the JSON type after "got" with the argument's Python type, if the error concerns the whole argument."""
    if not message.endswith(f" - at `$.{parameter}`"):
        return message
    return _ACTUAL_TYPE.sub(lambda _: f", got `{type_name(value)}` - at", message)


def _resolve(parameter: str, hint: object, namespace: dict[str, object]) -> object:
    # Resolve one annotation at a time so that the error can name the parameter.
    holder = types.SimpleNamespace(__annotations__={parameter: hint})
    try:
        return typing.get_type_hints(holder, namespace, namespace, include_extras=True)[parameter]
    except NameError as error:
        raise UnresolvedHintError(parameter, error.name or str(error)) from None
    except Exception as error:
        raise UnsupportedHintError(parameter, f"has an invalid annotation ({type(error).__name__}: {error})") from error


def _walk_hint(hint: object) -> Iterator[object]:
    """Yield an annotation and, recursively, its type arguments."""
    stack = [hint]
    while stack:
        part = stack.pop()
        yield part
        if typing.get_origin(part) is not typing.Literal:
            stack.extend(part if isinstance(part, list) else typing.get_args(part))


def _types_at(root: Type, path: str) -> list[Type]:
    """Return the types that are allowed at a path such as `.items[0]`."""
    candidates = list(_flatten_unions([root]))
    for segment in _PATH_SEGMENT.finditer(path):
        candidates = list(_flatten_unions(_child_types(candidates, segment[1])))
    return candidates


def _flatten_unions(infos: Iterable[Type]) -> Iterator[Type]:
    for info in infos:
        if isinstance(info, UnionType):
            yield from _flatten_unions(info.types)
        else:
            yield info


def _child_types(parents: Iterable[Type], field_name: str | None) -> Iterator[Type]:
    """Yield the types of the named field, or the item types if `field_name` is None."""
    for parent in parents:
        if field_name is not None:
            fields: Any = getattr(parent, "fields", ())
            yield from (field.type for field in fields if field.encode_name == field_name)
        elif isinstance(parent, TupleType):
            yield from parent.item_types
        elif isinstance(parent, NamedTupleType):
            yield from (field.type for field in parent.fields)
        elif isinstance(parent, DictType):
            yield parent.value_type
        elif hasattr(parent, "item_type"):
            yield parent.item_type
