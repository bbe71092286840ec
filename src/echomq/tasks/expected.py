"""The classes that a sentence about values is about, by their names.

msgspec says of every class with fields that an `object` was expected, as JSON calls it, and where: the hint tells the
class.
"""

import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

from msgspec.inspect import (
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

__all__ = ["name_actual_class", "name_expected_class"]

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
