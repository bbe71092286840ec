"""Notice when a worker would drop a field that its caller has used, because the worker's class lacks that field.

A *record* is a dataclass, a struct, a pydantic model or a similar class with declared fields. Decoding a record ignores
unknown fields. That is right if such a field has its default, but only the producer knows the default. The producer
therefore lists the *used* fields of its records, which are those that have no default or differ from it. For
`refund=Refund(order=7, amount=5, lines=[Line("a")])`, the list is:

    [["lines", "Line", ["sku"]], ["refund", "Refund", ["amount", "lines", "order"]]]

Each entry has the *holder*, which is the parameter or field that contains the records, then their class, and then the
stored names of the fields. The list therefore grows with the number of classes, and not with the data. A TypedDict has
no class at run time, so its entry has an empty class name.

The worker compares the list with the records that it has decoded. It matches entries by holder or by class, so that
either of the two can be renamed. An entry without a match is harmless: its data was kept as a dict, or is inside an
unknown field that has an entry of its own.
"""

import dataclasses
import typing
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import repeat
from operator import countOf
from typing import Any, Final, NamedTuple

import msgspec

from echomq.serialization.codecs import DICTS, SCALAR_TYPES, reraise_if_from_signal_handler
from echomq.serialization.columns import Column, group_by_class, join
from echomq.serialization.envelope import UsedFields
from echomq.serialization.hints import walk_annotations
from echomq.serialization.models import is_pydantic_model
from echomq.serialization.plain import COMPARABLE_CLASSES
from echomq.serialization.tags import TypeRegistry, has_structure

_NO_DEFAULT: Final = object()
_ANY_NAME: Final = "*"


class _Field(NamedTuple):
    attribute: str
    stored_name: str
    default: object


class _Layout(NamedTuple):
    """A record class: its fields, all names that it reads, and the keys of the TypedDicts inside it."""

    fields: list[_Field]
    known: frozenset[str]
    dict_keys: frozenset[str]


class FieldCollector:
    """Collects the used fields of the arguments that a producer sends, or the known fields of those that it decodes."""

    __slots__ = ("_is_reader", "_names", "_seen", "_types")

    def __init__(self, types: TypeRegistry, *, is_reader: bool = False) -> None:
        self._types = types
        self._is_reader = is_reader
        self._names: dict[tuple[str, str], set[str]] = {}
        self._seen: dict[tuple[str, type], set[int]] = {}

    def add(self, parameter: str, value: object, dict_keys: frozenset[str]) -> None:
        """Visit an argument. `dict_keys` is the result of `find_dict_keys` for its annotation."""
        stack: list[tuple[str, Column, frozenset[str]]] = [(parameter, [value], dict_keys)]
        while stack:
            holder, column, keys = stack.pop()
            for cls, parts in group_by_class(column).items():
                if cls in COMPARABLE_CLASSES or getattr(self._types.find(cls), "encode", None) is not None:
                    continue
                if (layout := _find_layout(cls)) is not None:
                    inner, inner_keys = self._open_records(holder, cls, parts, layout), keys | layout.dict_keys
                elif issubclass(cls, DICTS):
                    inner, inner_keys = self._open_dicts(holder, parts, keys), keys
                elif issubclass(cls, list | tuple | set | frozenset):
                    inner, inner_keys = [(holder, join(parts))], keys
                else:
                    continue
                for name, items in inner:
                    if not SCALAR_TYPES.issuperset(map(type, items)):
                        stack.append((name, items, inner_keys))

    def list_used(self) -> UsedFields:
        """Return the producer's list."""
        return tuple(sorted([(*key, tuple(sorted(names))) for key, names in self._names.items() if names]))

    def find_unknown(self, used: UsedFields) -> str | None:
        """Return a field in the producer's list that the decoded records lack, such as `Refund.amount`."""
        for holder, cls, names in used:
            if (known := self._names.get((holder, cls))) is None:
                similar = [each for key, each in self._names.items() if key[0] == holder or (cls and key[1] == cls)]
                known = set().union(*similar or [set(names)])
            if not known.issuperset(names) and _ANY_NAME not in known:
                return f"{cls or holder}.{min(set(names) - known)}"
        return None

    def _open_records(self, holder: str, cls: type, records: Column, layout: _Layout) -> list[tuple[str, Column]]:
        # `__post_init__` may have given a record a reference to its parent.
        seen = self._seen.setdefault((holder, cls), set())
        if seen.issuperset(map(id, records)):
            return []
        seen.update(map(id, records))
        if getattr(cls, "__pydantic_root_model__", False):
            return [(holder, [record.root for record in records])]
        names = self._names.setdefault((holder, cls.__name__), set(layout.known if self._is_reader else ()))
        if _ANY_NAME in layout.known and not self._is_reader:
            names.update(*(record.__pydantic_extra__ or () for record in records))
        columns: list[tuple[str, Column]] = []
        for attribute, name, default in layout.fields:
            column = list(map(getattr, records, repeat(attribute), repeat(default)))
            if name not in names and (default is _NO_DEFAULT or not _are_default(column, default)):
                names.add(name)
            columns.append((holder if name.isdigit() else name, column))
        return columns

    def _open_dicts(self, holder: str, dicts: Column, keys: frozenset[str]) -> list[tuple[str, Column]]:
        if not keys:
            return [(holder, join(map(type(dicts[0]).values, dicts)))]
        columns: dict[str | None, list[object]] = {}
        for each in dicts:
            for key, item in each.items():
                columns.setdefault(key if key in keys else None, []).append(item)
        names = self._names.setdefault((holder, ""), set())
        names.update(join(dicts) if self._is_reader else filter(None, columns))
        return [(key or holder, column) for key, column in columns.items()]


def find_dict_keys(hint: object) -> frozenset[str]:
    """Return the keys of all TypedDicts in an annotation."""
    classes = filter(typing.is_typeddict, walk_annotations(hint))
    return frozenset().union(*(cls.__required_keys__ | cls.__optional_keys__ for cls in classes))


def _are_default(column: Column, default: object) -> bool:
    try:
        return countOf(column, default) == len(column)
    except Exception as error:  # Some values, such as arrays, cannot be compared.
        reraise_if_from_signal_handler(error)
        return False


@lru_cache(maxsize=1024)
def _find_layout(cls: Any) -> _Layout | None:
    if not has_structure(cls) or not (fields := list(_list_fields(cls))):
        return None
    known = {field.stored_name for field in fields}
    if is_pydantic_model(cls):
        known.update(
            _list_input_names(cls.model_fields), [_ANY_NAME] if cls.model_config.get("extra") == "allow" else []
        )
    return _Layout(fields, frozenset(known), find_dict_keys(cls))


def _list_fields(cls: Any) -> Iterator[_Field]:
    """Yield the fields of a record class. Those that are stored in an array have their index as their name."""
    if issubclass(cls, msgspec.Struct):
        for index, field in enumerate(msgspec.structs.fields(cls)):
            name = str(index) if cls.__struct_config__.array_like else field.encode_name
            yield _Field(field.name, name, _default_of(field.default, field.default_factory))
    elif dataclasses.is_dataclass(cls):
        for each in dataclasses.fields(cls):
            yield _Field(each.name, each.name, _default_of(each.default, each.default_factory))
    elif is_pydantic_model(cls):
        for name, info in cls.model_fields.items():
            yield _Field(name, info.serialization_alias or name, _default_of(info.default, info.default_factory))
    elif issubclass(cls, tuple):
        for index, name in enumerate(getattr(cls, "_fields", ())):
            yield _Field(name, str(index), getattr(cls, "_field_defaults", {}).get(name, _NO_DEFAULT))
    else:
        for attribute in getattr(cls, "__attrs_attrs__", ()):
            default = attribute.default
            yield _Field(attribute.name, attribute.name, _default_of(default, getattr(default, "factory", None)))


def _default_of(default: object, factory: object) -> object:
    """Return what an unused field holds. Each library's marker for "no default" equals no value."""
    if isinstance(factory, type):  # A function, such as `uuid4`, may return something else each time.
        with suppress(Exception):
            return factory()
    return default


def _list_input_names(fields: Mapping[str, Any]) -> Iterable[str]:
    """Yield the names that pydantic accepts for some fields, including each of their `AliasChoices`."""
    for name, field in fields.items():
        yield name
        for alias in getattr(field.validation_alias, "choices", [field.validation_alias]):
            if alias is not None:
                yield getattr(alias, "path", [alias])[0]
