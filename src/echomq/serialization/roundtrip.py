"""Detect values that serialization would silently change.

After encoding an argument or a result, the codecs decode it again and compare the copy with the original. If the two
differ, the sender gets an error with the path of the difference, instead of the task receiving another value.

`==` alone is too strict for this: it fails for NaN, for datetimes in a DST fold (the hour that repeats when daylight
saving time ends), for classes without `__eq__`, and for a tuple that is decoded as the annotated list. It also cannot
report where two values differ.

The comparison handles whole columns at a time (see `columns.py`) where both values have the same classes. It compares
one part at a time where they do not, and to find the path of a difference.
"""

import math
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import datetime, time
from decimal import Decimal
from enum import Enum
from functools import cache, lru_cache
from itertools import repeat
from operator import attrgetter, getitem
from typing import Any, Final
from zoneinfo import ZoneInfo

import msgspec

from echomq._utils.clock import RealClasses
from echomq.serialization.codecs import (
    DICTS,
    FROZEN_DICTS,
    SCALAR_TYPES,
    InvalidValueError,
    suggest_primary_key,
    type_name,
)
from echomq.serialization.columns import (
    Column,
    ColumnWalker,
    TooManyPartsError,
    group_by_class,
    have_only,
    join,
    split_records,
    split_rows,
)
from echomq.serialization.models import get_fields_set, is_pydantic_model

_ColumnPairs = Iterable[tuple[Column, Column]]

_SEQUENCES: Final = (list, tuple)
_KEYED: Final[tuple[type[Collection[Any]], ...]] = (*DICTS, set, frozenset)
_MODEL_STATE: Final = ("__dict__", "__pydantic_extra__", "__pydantic_private__")
_get_zone: Final = attrgetter("tzinfo")


def check_equivalent(
    original: object,
    decoded: object,
    *,
    find_type: Callable[[type], object],
    union_classes: frozenset[type] = frozenset(),
    dicts_as_records: bool = False,
    exact_sequences: bool = False,
    skip_root: bool = False,
) -> None:
    """Raise `InvalidValueError` for the first difference between a value and its decoded copy.

    `RecursionError` and exceptions from a custom `__eq__` propagate.

    Args:
        original: The value that was serialized.
        decoded: What the reader would receive.
        find_type: Returns the registration of a class, if any. A value with its own encoder only has to keep its class.
        union_classes: Reject a value of one of these classes that is decoded as another, even if the two are equal.
        dicts_as_records: Accept a dict that is decoded as a dataclass or model with the same fields.
        exact_sequences: Reject a tuple that is decoded as a list, and the reverse. Likewise for a frozendict.
        skip_root: Compare the contents of `original` even if its class is registered.
    """
    comparison = _Comparison(
        find_type, union_classes, dicts_as_records=dicts_as_records, exact_sequences=exact_sequences
    )
    if skip_root:
        comparison.check_contents(original, decoded)
        return
    with suppress(InvalidValueError, TooManyPartsError, KeyError):
        comparison.check_columns([original], [decoded])
        return
    comparison.check(original, decoded)


def field_names(value: Any) -> Iterable[str] | None:
    """Return the field names of a Struct, dataclass, pydantic or attrs instance, and None for anything else."""
    cls: Any = type(value)
    names = _declared_names(cls)
    if names is not None and is_pydantic_model(cls):
        return [*names, *(value.__pydantic_extra__ or ()), *(value.__pydantic_private__ or ())]
    return names


@lru_cache(maxsize=1024)
def _declared_names(cls: Any) -> tuple[str, ...] | None:
    if issubclass(cls, msgspec.Struct):
        return tuple(cls.__struct_fields__)
    if is_dataclass(cls):
        return tuple(field.name for field in fields(cls))
    if is_pydantic_model(cls):
        return tuple(cls.model_fields)
    return tuple(attribute.name for attribute in getattr(cls, "__attrs_attrs__", ())) or None


@cache
def has_partial_equality(cls: Any) -> bool:
    """Return whether `==` may ignore fields of a record class, as with `compare=False` or a handwritten `__eq__`."""
    if is_dataclass(cls):
        is_compared = [field.compare for field in fields(cls)]
    elif hasattr(cls, "__attrs_attrs__"):
        is_compared = [attribute.eq for attribute in cls.__attrs_attrs__]
    elif issubclass(cls, msgspec.Struct):
        is_compared = []
    else:
        return False
    code = getattr(cls.__eq__, "__code__", None)
    # A generated `__eq__` has a file name such as `<string>`. Any other file name means that it is handwritten.
    return not all(is_compared) or (code is not None and not code.co_filename.startswith("<"))


class _Comparison(ColumnWalker):
    __slots__ = ("dicts_as_records", "exact_sequences", "find_type", "union_classes")

    def __init__(
        self,
        find_type: Callable[[type], object],
        union_classes: frozenset[type],
        *,
        dicts_as_records: bool,
        exact_sequences: bool,
    ) -> None:
        super().__init__()
        self.find_type = find_type
        self.union_classes = union_classes
        self.dicts_as_records = dicts_as_records
        self.exact_sequences = exact_sequences

    def check_columns(self, originals: Column, copies: Column) -> None:
        """Like `check` for each pair of parts, but an error has no useful path, and a lost key is a `KeyError`."""
        groups = group_by_class(originals)
        if self.union_classes and list(map(type, originals)) != list(map(type, copies)):
            self._check_items(zip(repeat(None), originals, copies), "")
            return
        if SCALAR_TYPES.issuperset(groups) and originals == copies:
            return
        if len(groups) == 1:
            copied = dict.fromkeys(groups, copies)
        elif list(map(type, originals)) == list(map(type, copies)):
            copied = dict(group_by_class(copies))
        else:
            self._check_items(zip(repeat(None), originals, copies), "")
            return
        for cls, parts in groups.items():
            if (pairs := self._open(cls, parts, copied[cls])) is None:
                self._check_items(zip(repeat(None), parts, copied[cls]), "")
            for inner_originals, inner_copies in pairs or ():
                self.check_columns(inner_originals, inner_copies)

    def _open(self, cls: Any, originals: Column, copies: Column) -> _ColumnPairs | None:
        """Compare parts of one class and return the columns inside them, or None if `check` has to decide."""
        if cls in SCALAR_TYPES:
            return [] if originals == copies else None
        allowed = _SEQUENCES if cls in _SEQUENCES and not self.exact_sequences else (cls,)
        if not set(map(type, copies)).issubset(allowed):
            return None
        if getattr(self.find_type(cls), "encode", None) is not None:
            return []
        if issubclass(cls, FROZEN_DICTS) or (self.union_classes and issubclass(cls, set | frozenset)):
            return None
        if issubclass(cls, dict | list | tuple):
            return self._open_containers(cls, originals, copies)
        if (names := _declared_names(cls)) is not None:
            return _open_records(cls, names, originals, copies)
        keeps_zones = not issubclass(cls, RealClasses.datetime | time) or _zone_keys(originals) == _zone_keys(copies)
        return [] if keeps_zones and originals == copies else None

    def _open_containers(self, cls: type, originals: Column, copies: Column) -> _ColumnPairs | None:
        self._count(originals)
        if list(map(len, originals)) != list(map(len, copies)):
            return None
        if not issubclass(cls, dict):
            return [(join(originals), join(copies))]
        if cls is not dict or (self.union_classes and not (have_only({str}, originals) and have_only({str}, copies))):
            return None
        if (rows := split_rows(originals)) is not None:
            return [(column, list(map(getitem, copies, repeat(key)))) for key, column in rows.items()]
        has_same_keys = join(originals) == join(copies)
        return [(join(map(dict.values, originals)), join(map(dict.values, copies)))] if has_same_keys else None

    def check(self, original: Any, decoded: Any) -> None:
        custom = self.find_type(type(original))
        if custom is None or getattr(custom, "encode", None) is None:
            self.check_contents(original, decoded)
        elif type(original) is not type(decoded):
            raise InvalidValueError(f"{type_name(original)} would be decoded as {type_name(decoded)}")

    def check_contents(self, original: Any, decoded: Any) -> None:
        same_type = type(original) is type(decoded)
        if self.union_classes or self.exact_sequences:
            self._check_classes(original, decoded)
        are_sequences = isinstance(original, _SEQUENCES) and isinstance(decoded, _SEQUENCES)
        # A list and a tuple normally count as the same. A named tuple, which has `_fields`, must keep its class.
        must_keep_type = are_sequences and (self.exact_sequences or hasattr(original, "_fields"))
        if are_sequences and (same_type or not must_keep_type):
            if len(original) != len(decoded):
                raise InvalidValueError(f"{len(original)} items would be decoded as {len(decoded)}")
            self._check_items(zip(range(len(original)), original, decoded, strict=True), "[{}]")
        elif isinstance(original, DICTS) and isinstance(decoded, DICTS):
            self._check_dicts(original, decoded)
        elif same_type and (names := field_names(original)) is not None:
            pairs = ((name, getattr(original, name, None), getattr(decoded, name, None)) for name in names)
            self._check_items(pairs, ".{}")
            if is_pydantic_model(type(original)) and original.model_fields_set != decoded.model_fields_set:
                raise InvalidValueError(f"{type_name(original)} would not remember which of its fields were set")
        elif self.dicts_as_records and isinstance(original, DICTS) and (names := field_names(decoded)) is not None:
            self._check_dicts(original, {name: getattr(decoded, name) for name in names if name in original})
        elif are_sequences or not _is_equal(original, decoded):
            changed = f"{type_name(original)} changes when serialized"
            raise InvalidValueError(changed if same_type else _describe_conversion(original, decoded))

    def _check_classes(self, original: Any, decoded: Any) -> None:
        """Reject the changes of class that `==` does not show, including those of a set's items and a dict's keys."""
        sent, received = type(original), type(decoded)
        if sent is not received:
            if self.exact_sequences and sent in FROZEN_DICTS:
                raise InvalidValueError(_describe_conversion(original, decoded))
            # An integer is a valid `float` for type checkers too.
            if {sent, received} <= self.union_classes and (sent, received) != (int, float):
                problem = f"{type_name(original)} would be decoded as {type_name(decoded)}, which is in the same union"
                raise InvalidValueError(f"{problem}. Remove one of them, or call `app.register_type` for your class")
        if self.union_classes and isinstance(original, _KEYED) and isinstance(decoded, _KEYED):
            copies = dict(zip(decoded, decoded, strict=True))
            self._check_items(((key, key, copies.get(key, key)) for key in original), "[{!r:.50}]")

    def _check_dicts(self, original: dict[Any, Any], decoded: dict[Any, Any]) -> None:
        for key in original:
            if key not in decoded:
                raise InvalidValueError(f"key {key!r:.50} would be changed or dropped")
        if len(original) != len(decoded):
            raise InvalidValueError(f"{len(original)} keys would be decoded as {len(decoded)}")
        self._check_items(((key, value, decoded[key]) for key, value in original.items()), "[{!r:.50}]")

    def _check_items(self, pairs: Iterable[tuple[object, object, object]], step: str) -> None:
        for key, original, decoded in pairs:
            if type(original) in SCALAR_TYPES and type(original) is type(decoded) and original == decoded:
                continue
            try:
                self.check(original, decoded)
            except InvalidValueError as error:
                error.path = step.format(key) + error.path
                raise


def _open_records(cls: type, names: tuple[str, ...], originals: Column, copies: Column) -> _ColumnPairs | None:
    if is_pydantic_model(cls):
        if list(map(get_fields_set, originals)) != list(map(get_fields_set, copies)):
            return None
        names = _MODEL_STATE
    return zip(split_records(originals, names), split_records(copies, names), strict=True)


def _zone_keys(times: Column) -> list[object]:
    return list(map(getattr, map(_get_zone, times), repeat("key"), repeat(None)))


def _describe_conversion(original: object, decoded: object) -> str:
    message = f"{type_name(original)} would be decoded as {type_name(decoded)}"
    if advice := suggest_primary_key(type(original)):  # A model of SQLAlchemy can be a dataclass.
        return f"{message}. {advice}"
    if isinstance(original, dict) and field_names(decoded) is not None:
        return f"{message}; pass `{type_name(decoded)}(...)` instead"
    if isinstance(original, Enum) or field_names(original) is not None or hasattr(original, "_fields"):
        name = type_name(original)
        return f"{message}. Annotate it as `{name}`, or call `app.register_type({name})`"
    if type(original) is str:
        return f"{message}. Convert it to {type_name(decoded)} first"
    return message


def _is_equal(original: Any, decoded: Any) -> bool:
    if (
        isinstance(original, time)
        and isinstance(decoded, time)
        and (original.tzinfo is None) != (decoded.tzinfo is None)
    ):
        return False
    if isinstance(original, datetime | time) and _zone_key(original) != _zone_key(decoded):
        return False
    if isinstance(original, Decimal) and isinstance(decoded, float):
        # Reject every such conversion. Otherwise 0.5, which a float holds exactly, would pass while 0.1 would fail.
        return False
    if original == decoded:
        return True
    if isinstance(decoded, float) and math.isnan(decoded):
        # Only NaN differs from itself.
        return bool(original != original)
    if isinstance(original, Decimal) and isinstance(decoded, Decimal):
        return original.is_nan() and decoded.is_nan()
    return isinstance(original, datetime) and isinstance(decoded, datetime) and _is_same_utc_time(original, decoded)


def _zone_key(value: object) -> str | None:
    zone = getattr(value, "tzinfo", None)
    return zone.key if isinstance(zone, ZoneInfo) else None


def _is_same_utc_time(first: datetime, second: datetime) -> bool:
    # During a DST fold, datetimes in different zones never compare equal.
    first_offset, second_offset = first.utcoffset(), second.utcoffset()
    if first_offset is None or second_offset is None:
        return False
    return first.replace(tzinfo=None) - first_offset == second.replace(tzinfo=None) - second_offset
