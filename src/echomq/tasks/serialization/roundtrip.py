"""Whether what arrives equals what was given.

Encoding must change nothing that a handler would notice. Where `==` says no, this says where and how, or that it is
all the same: for values that are never equal (NaN, instants in an hour that is repeated), for objects without an
equality of their own, and for a tuple that arrives as the list which the hint asks for.
"""

import math
from collections.abc import Iterable
from dataclasses import fields, is_dataclass
from datetime import datetime, time
from decimal import Decimal
from typing import Any, Final

import msgspec

from echomq.tasks.serialization.codecs import is_pydantic_model

__all__ = ["contains_non_finite", "find_difference"]

_SEQUENCES: Final = (list, tuple)
_MAX_VALUES_INSPECTED: Final = 1_000


def find_difference(given: object, arrived: object, path: str) -> str | None:
    """Return how a value changed on its way, as part of a sentence that names the path; None when it did not.

    Raises `RecursionError` for what is nested too deeply, and what the values' own equality raises.
    """
    is_same_type = type(given) is type(arrived)
    if (
        isinstance(given, _SEQUENCES)
        and isinstance(arrived, _SEQUENCES)
        and (is_same_type or not hasattr(given, "_fields"))
    ):
        return _compare_sequences(given, arrived, path)
    if not is_same_type:
        return (
            None
            if _is_equal(given, arrived)
            else f"{_a(given)} arrives as {_a(arrived)}{_made(given, arrived)} - at `{path}`"
        )
    if isinstance(given, dict):
        return _compare_dicts(given, arrived, path)
    names = _field_names(given)
    if names is not None:
        return _first(
            find_difference(getattr(given, name, None), getattr(arrived, name, None), f"{path}.{name}")
            for name in names
        )
    return None if _is_equal(given, arrived) else f"{_a(given)} arrives changed - at `{path}`"


def _compare_sequences(given: Any, arrived: Any, path: str) -> str | None:
    if len(given) != len(arrived):
        return f"{len(given)} items arrive as {len(arrived)} - at `{path}`"
    pairs = enumerate(zip(given, arrived, strict=True))
    return _first(find_difference(one, other, f"{path}[{at}]") for at, (one, other) in pairs)


def _compare_dicts(given: dict[Any, Any], arrived: Any, path: str) -> str | None:
    changed = next((key for key in given if key not in arrived), None)
    if changed is not None:
        return f"the key {changed!r:.50} arrives changed - at `{path}`"
    if len(given) != len(arrived):
        return f"{len(given)} keys arrive as {len(arrived)} - at `{path}`"
    return _first(find_difference(value, arrived[key], f"{path}[…]") for key, value in given.items())


def _field_names(value: object) -> Iterable[str] | None:
    """Return the names of an object's fields, None for what has none."""
    if isinstance(value, msgspec.Struct):
        return value.__struct_fields__
    if is_dataclass(value) and not isinstance(value, type):
        return [field.name for field in fields(value)]
    if is_pydantic_model(type(value)):
        return list(getattr(type(value), "model_fields", ()))
    return [each.name for each in getattr(type(value), "__attrs_attrs__", ())] or None


def _is_equal(given: object, arrived: object) -> bool:
    if isinstance(given, time) and isinstance(arrived, time) and (given.tzinfo is None) is not (arrived.tzinfo is None):
        return False
    if given == arrived:
        return True
    if isinstance(given, float) and isinstance(arrived, float):
        return math.isnan(given) and math.isnan(arrived)
    if isinstance(given, Decimal) and isinstance(arrived, Decimal):
        return given.is_nan() and arrived.is_nan()
    return isinstance(given, datetime) and isinstance(arrived, datetime) and _is_same_instant(given, arrived)


def _is_same_instant(one: datetime, other: datetime) -> bool:
    """Compare instants by their offsets: in an hour that is repeated, `==` says no to every other time zone."""
    offset, another = one.utcoffset(), other.utcoffset()
    if offset is None or another is None:
        return False
    return one.replace(tzinfo=None) - offset == other.replace(tzinfo=None) - another


def _first(found: Iterable[str | None]) -> str | None:
    return next((each for each in found if each is not None), None)


def _a(value: object) -> str:
    name = type(value).__name__
    return f"{'an' if name[0].lower() in 'aeiou' else 'a'} {name}"


def _made(given: object, arrived: object) -> str:
    """Say how what was given becomes what the hint asks for, where that is simple."""
    if not isinstance(given, dict) or _field_names(arrived) is None:
        return ""
    return f": the hint asks for {_a(arrived)}, so give one, as `{type(arrived).__name__}(**…)`"


def contains_non_finite(value: object) -> bool:
    """Say whether a value is, or holds, a NaN or an infinity, as far as it is looked through."""
    waiting = [value]
    for _ in range(_MAX_VALUES_INSPECTED):
        if not waiting:
            return False
        each = waiting.pop()
        if isinstance(each, float) and not math.isfinite(each):
            return True
        waiting.extend(_children(each))
    return False


def _children(value: object) -> Iterable[object]:
    if isinstance(value, list | tuple | set | frozenset):
        return value
    if isinstance(value, dict):
        return value.values()
    return [getattr(value, name, None) for name in _field_names(value) or ()]
