"""Check that a step's return annotation fits the parameter that receives its result.

Only a definite mismatch is reported. An annotation that is missing or not understood here is accepted, and the worker
validates the value itself.
"""

import collections.abc
import dataclasses
import types
import typing
from typing import Any, Final

import msgspec

from echomq.tasks.serialization.hints import format_hint, is_undefined
from echomq.tasks.serialization.models import is_pydantic_model

__all__ = ["describe_mismatch"]

_NATIVE_TYPES: Final = (str, int, float, bool, types.NoneType, list, tuple, dict, object)
"""The types that a reader gets back without an annotation, if a tuple may arrive as a list."""


def describe_mismatch(result: Any, parameter: Any) -> str | None:
    """Return why a value of type `result` cannot be passed to a parameter, or None if it may be."""
    if result is parameter:
        return None
    if parameter is Any and not _is_native(result):
        return f"the parameter has no type, so `{format_hint(result)}` cannot be restored. Annotate it."
    if _fits(result, parameter):
        return None
    return f"expected `{format_hint(parameter)}`, got `{format_hint(result)}`."


def _members(hint: Any) -> list[Any]:
    """Return the alternatives of a type, without wrappers and with literals replaced by their types."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.Annotated:
        return _members(arguments[0])
    if origin in (typing.Union, types.UnionType):
        return [member for argument in arguments for member in _members(argument)]
    if origin is typing.Literal:
        return [type(value) for value in arguments]
    if isinstance(hint, typing.NewType):
        return _members(hint.__supertype__)
    return [types.NoneType if hint is None else hint]


def _class_of(hint: Any) -> type | None:
    cls = typing.get_origin(hint) or hint
    return cls if isinstance(cls, type) and cls not in (Any, object) and not is_undefined(cls) else None


def _is_native(hint: Any) -> bool:
    for member in _members(hint):
        cls, arguments = _class_of(member), typing.get_args(member)
        is_container = cls is not None and cls.__module__ == collections.abc.__name__
        if cls is not None and not (cls in _NATIVE_TYPES or is_container or typing.is_typeddict(cls)):
            return False
        if not all(map(_is_native, arguments)):
            return False
    return True


def _fits(result: Any, parameter: Any) -> bool:
    targets = _members(parameter)
    return all(any(_member_fits(source, target) for target in targets) for source in _members(result))


def _member_fits(source: Any, target: Any) -> bool:
    source_class, target_class = _class_of(source), _class_of(target)
    if source_class is None or target_class is None:
        return True
    if _is_array(source_class) and _is_array(target_class):
        return _items_fit(source, target)
    if _is_mapping(source_class) and _is_mapping(target_class):
        return all(map(_fits, typing.get_args(source), typing.get_args(target)))
    if _is_mapping(source_class) or _is_mapping(target_class):  # Both are stored as objects.
        return _is_record(source_class) or _is_record(target_class)
    if source_class is int and target_class is float:
        return True
    return target_class in source_class.__mro__ and (source_class, target_class) != (bool, int)


def _items_fit(source: Any, target: Any) -> bool:
    sources, targets = _item_types(source), _item_types(target)
    if _has_fixed_length(source) and _has_fixed_length(target):
        return len(sources) == len(targets) and all(map(_fits, sources, targets))
    return not targets or all(any(_fits(item, other) for other in targets) for item in _flatten(sources))


def _flatten(hints: list[Any]) -> list[Any]:
    return [member for hint in hints for member in _members(hint)]


def _item_types(hint: Any) -> list[Any]:
    return [argument for argument in typing.get_args(hint) if argument is not Ellipsis]


def _has_fixed_length(hint: Any) -> bool:
    arguments = typing.get_args(hint)
    return typing.get_origin(hint) is tuple and bool(arguments) and Ellipsis not in arguments


def _is_array(cls: type) -> bool:
    is_abstract = cls.__module__ == collections.abc.__name__ and not _is_mapping(cls)
    return is_abstract or issubclass(cls, list | tuple | set | frozenset)


def _is_mapping(cls: type) -> bool:
    return issubclass(cls, collections.abc.Mapping)


def _is_record(cls: type) -> bool:
    return dataclasses.is_dataclass(cls) or issubclass(cls, msgspec.Struct) or is_pydantic_model(cls)
