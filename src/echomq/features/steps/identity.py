"""Turns the items of `Context.iterate` into text that identifies them in every process and Python version. No I/O.

Jobs store hashes of this text, so any change to a format would fail or repeat the loops that are in progress.
"""

import dataclasses
import os
from collections.abc import Callable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from datetime import date, time, timedelta
from enum import Enum
from numbers import Number
from pathlib import PurePath
from typing import Any, Final
from uuid import UUID

from echomq.errors import InvalidOptionError

KeyFunction = Callable[[Any], object]

_KEY_TYPES: Final = (str, bytes, Number, UUID, date, Enum, PurePath)
_HINT: Final = "Pass a function that returns what identifies an item, such as `key=lambda row: row.email`."


class InvalidItemsError(InvalidOptionError):
    """`Context.iterate` cannot resume these items. Unless the task catches this, its job is not retried."""


def format_key(item: Any, key: KeyFunction | None) -> str | None:
    """Return the key of an item, which stays the same if the item is edited. None if the item has no such key."""
    if key is not None:
        return _format_key(key(item))
    return _format_key(item if isinstance(item, _KEY_TYPES) else _find_id(item))


def _format_key(key: object) -> str | None:
    if isinstance(key, tuple):
        parts = [*map(_format_key, key)]
        return None if None in parts else ascii(parts)
    return ascii(str(key)) if isinstance(key, _KEY_TYPES) else None


def _find_id(item: Any) -> object:
    found = (item.get(name) if isinstance(item, Mapping) else getattr(item, name, None) for name in ("pk", "id"))
    return next((key for key in found if key is not None), None)


def format_content(item: Any, key: KeyFunction | None) -> str:
    """Return the whole content of an item, or of its `key`. Raises `InvalidOptionError` if that has no stable form."""
    if key is not None and (item := key(item)) is None:
        raise InvalidItemsError("the key of an item", None, "a value that tells the item from the others")
    try:
        return _format(item)
    except RecursionError:
        raise InvalidItemsError("an item", type(item).__name__, "free of cycles", hint=_HINT) from None


def _format(value: Any) -> str:
    # `ascii` is used because the output of `repr` depends on the version of Unicode.
    if value is None or type(value) in (str, int, float, bool):
        return ascii(value)
    if isinstance(value, Mapping):
        return "{" + ",".join(sorted([f"{_format(name)}:{_format(each)}" for name, each in value.items()])) + "}"
    if isinstance(value, bytes | bytearray | memoryview):
        return "x" + value.hex()
    if isinstance(value, Enum):
        return _format(value.value)
    if isinstance(value, str | Number | UUID | date | time | timedelta):
        return ascii(str(value))
    if isinstance(value, Sequence):
        return "[" + ",".join(map(_format, value)) + "]"
    if isinstance(value, AbstractSet):
        return "{" + ",".join(sorted(map(_format, value))) + "}"
    return _format(_unpack(value))


def _unpack(value: Any) -> object:
    """Return the plain data that stands for an object."""
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    # A SQLAlchemy model can also be a dataclass or a Pydantic model, but reading its fields could load related rows.
    if (state := getattr(value, "_sa_instance_state", None)) is not None and state.identity is not None:
        return state.identity
    if (names := _list_fields(type(value))) is not None:
        return {name: getattr(value, name) for name in names}
    if (found := _find_id(value)) is None:
        expected = "made of plain data, dataclasses and objects with a `pk` or an `id`"
        raise InvalidItemsError("an item", type(value).__name__, expected, hint=_HINT)
    return found


def _list_fields(cls: Any) -> Sequence[str] | None:
    """Return the names of the fields of a dataclass, or of a class of attrs, msgspec or Pydantic."""
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    if hasattr(cls, "__attrs_attrs__"):
        return [field.name for field in cls.__attrs_attrs__]
    return getattr(cls, "__struct_fields__", None) or getattr(cls, "model_fields", None)
