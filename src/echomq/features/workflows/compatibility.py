"""Check that a node's return annotation fits the parameter that receives its result.

This runs while a workflow is built. For example, a chain that passes a `str` result to an `int` parameter is rejected
before anything is enqueued. Results are serialized on the way, so types with the same stored form fit each other: a
list fits a tuple, and a dict fits a dataclass.

A result is also rejected if the parameter is too vague to decode it. For example, a dataclass that is passed to an
`Any` parameter would arrive as a dict, because only an annotation says which class to build.

Only a definite mismatch is reported. An annotation that is missing or not understood here is accepted, and the worker
validates the value itself.
"""

import collections.abc
import dataclasses
import types
import typing
from collections.abc import Iterator
from itertools import cycle
from typing import Any

import msgspec

from echomq.serialization.hints import format_hint, is_undefined
from echomq.serialization.models import is_pydantic_model
from echomq.serialization.tags import TypeRegistry


def describe_mismatch(result: Any, parameter: Any, registry: TypeRegistry) -> str | None:
    """Return why a value of type `result` cannot be passed to a parameter, or None if it may be."""
    if result is parameter:
        return None
    if (lost := next(_find_unrestorable(result, parameter, registry), None)) is not None:
        return f"the parameter's type does not name `{format_hint(lost)}`, so that cannot be restored. Annotate it."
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
    if isinstance(cls, type):
        # A test that freezes time replaces `date` and `datetime` with subclasses. `alias_frozen_date_classes` stores
        # the real class in the `__supertype__` of each subclass, so that msgspec treats the subclass as a `NewType`.
        cls = getattr(cls, "__supertype__", cls)
    return cls if isinstance(cls, type) and cls not in (Any, object) and not is_undefined(cls) else None


def _find_unrestorable(result: Any, parameter: Any, registry: TypeRegistry) -> Iterator[type]:
    """Yield the classes in `result` that can only be decoded with an annotation, which the parameter lacks for them.

    For example, if `result` is `list[Order]` and `Order` is a dataclass, this yields `Order` for a parameter of type
    `Any`, `list` or `list[Any]`, and nothing for `list[Order]`.
    """
    targets = _members(parameter)
    is_untyped = Any in targets or object in targets
    for source in _members(result):
        if (cls := _class_of(source)) is None:
            continue
        if not (_is_array(cls) or _is_mapping(cls)):
            if is_untyped and not registry.can_restore(cls):
                yield cls
            continue
        if is_untyped:
            expected = [Any]
        elif (container := _find_receiving_container(cls, targets)) is not None:
            expected = _item_types(container) or [Any]
        else:
            continue
        # Compare the item types by position. `cycle` repeats the `X` of a `list[X]` for each item of a `tuple[A, B]`.
        for item, target in zip(_item_types(source), cycle(expected)):
            yield from _find_unrestorable(item, target, registry)


def _find_receiving_container(cls: type, targets: list[Any]) -> Any:
    """Return the one type in `targets` that would receive a mapping or an array of the class `cls`.

    Return None if there is no such type, if there are several, or if its type arguments do not describe its items.
    """
    is_same_kind = _is_mapping if _is_mapping(cls) else _is_array
    containers = [target for target in targets if is_same_kind(_class_of(target) or object)]
    if len(containers) == 1 and _is_standard(containers[0]):
        return containers[0]
    return None


def _is_standard(container: Any) -> bool:
    """Return whether a container's type arguments give all its item types, unlike in a typed dict or a named tuple."""
    return (typing.get_origin(container) or container).__module__ in ("builtins", collections.abc.__name__)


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
        return all(map(_fits, typing.get_args(source), typing.get_args(target), strict=False))
    # A mapping and a record, such as a dataclass, are both stored as objects, so either fits the other.
    if _is_mapping(source_class) or _is_mapping(target_class):
        return _is_record(source_class) or _is_record(target_class)
    if source_class is int and target_class is float:
        return True
    return target_class in source_class.__mro__ and (source_class, target_class) != (bool, int)


def _items_fit(source: Any, target: Any) -> bool:
    sources, targets = _item_types(source), _item_types(target)
    if _has_fixed_length(source) and _has_fixed_length(target):
        return len(sources) == len(targets) and all(map(_fits, sources, targets, strict=True))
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
