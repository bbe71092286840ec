"""Detect values that serialization would silently change.

`==` alone is too strict for this: it fails for NaN, for datetimes in a DST fold, for classes without `__eq__`, and for
a tuple that is decoded as the annotated list. It also cannot report where two values differ.
"""

import math
from collections.abc import Iterable
from dataclasses import fields, is_dataclass
from datetime import datetime, time
from decimal import Decimal
from typing import Any, Final

import msgspec

from echomq.tasks.serialization.codecs import is_pydantic_model
from echomq.tasks.serialization.hints import type_name

__all__ = ["contains_non_finite", "find_difference"]

_SEQUENCES: Final = (list, tuple)
_MAX_VALUES_INSPECTED: Final = 1_000


def find_difference(original: object, decoded: object, path: str) -> str | None:
    """Describe the first difference between a value and its decoded copy, or return None if they are equivalent.

    `RecursionError` and exceptions from a custom `__eq__` propagate.
    """
    same_type = type(original) is type(decoded)
    are_sequences = isinstance(original, _SEQUENCES) and isinstance(decoded, _SEQUENCES)
    if are_sequences and (same_type or not hasattr(original, "_fields")):  # A named tuple must keep its type.
        return _compare_sequences(original, decoded, path)
    if not same_type:
        return None if _is_equal(original, decoded) else f"{_describe_conversion(original, decoded)} - at `{path}`"
    if isinstance(original, dict):
        return _compare_dicts(original, decoded, path)
    names = _field_names(original)
    if names is not None:
        return _first(
            find_difference(getattr(original, name, None), getattr(decoded, name, None), f"{path}.{name}")
            for name in names
        )
    return None if _is_equal(original, decoded) else f"{type_name(original)} changes when serialized - at `{path}`"


def contains_non_finite(value: object) -> bool:
    """Return whether a value contains NaN or infinity. Only used to improve errors, so the search is bounded."""
    stack = [value]
    for _ in range(_MAX_VALUES_INSPECTED):
        if not stack:
            return False
        item = stack.pop()
        if isinstance(item, float) and not math.isfinite(item):
            return True
        stack.extend(_children(item))
    return False


def _compare_sequences(original: Any, decoded: Any, path: str) -> str | None:
    if len(original) != len(decoded):
        return f"{len(original)} items would be decoded as {len(decoded)} - at `{path}`"
    return _first(find_difference(item, decoded[index], f"{path}[{index}]") for index, item in enumerate(original))


def _compare_dicts(original: dict[Any, Any], decoded: Any, path: str) -> str | None:
    for key in original:
        if key not in decoded:
            return f"key {key!r:.50} changes when serialized - at `{path}`"
    if len(original) != len(decoded):
        return f"{len(original)} keys would be decoded as {len(decoded)} - at `{path}`"
    return _first(find_difference(value, decoded[key], f"{path}[…]") for key, value in original.items())


def _describe_conversion(original: object, decoded: object) -> str:
    message = f"{type_name(original)} would be decoded as {type_name(decoded)}"
    if isinstance(original, dict) and _field_names(decoded) is not None:
        message += f"; pass `{type_name(decoded)}(...)` instead"
    return message


def _is_equal(original: object, decoded: object) -> bool:
    if (
        isinstance(original, time)
        and isinstance(decoded, time)
        and (original.tzinfo is None) != (decoded.tzinfo is None)
    ):
        return False
    if original == decoded:
        return True
    if isinstance(original, float) and isinstance(decoded, float):
        return math.isnan(original) and math.isnan(decoded)
    if isinstance(original, Decimal) and isinstance(decoded, Decimal):
        return original.is_nan() and decoded.is_nan()
    return isinstance(original, datetime) and isinstance(decoded, datetime) and _is_same_utc_time(original, decoded)


def _is_same_utc_time(first: datetime, second: datetime) -> bool:
    # During a DST fold, datetimes in different zones never compare equal.
    first_offset, second_offset = first.utcoffset(), second.utcoffset()
    if first_offset is None or second_offset is None:
        return False
    return first.replace(tzinfo=None) - first_offset == second.replace(tzinfo=None) - second_offset


def _field_names(value: object) -> Iterable[str] | None:
    """Return the field names of a Struct, dataclass, pydantic or attrs instance, and None for anything else."""
    if isinstance(value, msgspec.Struct):
        return value.__struct_fields__
    if is_dataclass(value) and not isinstance(value, type):
        return [field.name for field in fields(value)]
    if is_pydantic_model(type(value)):
        return list(getattr(type(value), "model_fields", ()))
    return [attribute.name for attribute in getattr(type(value), "__attrs_attrs__", ())] or None


def _children(value: object) -> Iterable[object]:
    if isinstance(value, list | tuple | set | frozenset):
        return value
    if isinstance(value, dict):
        return value.values()
    return [getattr(value, name, None) for name in _field_names(value) or ()]


def _first(differences: Iterable[str | None]) -> str | None:
    return next(filter(None, differences), None)
