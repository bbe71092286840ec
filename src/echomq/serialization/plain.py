"""Find out whether a value survives in its *plain* form, which msgspec writes directly and without type tags."""

from datetime import UTC, time, timedelta, timezone
from decimal import Decimal
from enum import IntEnum
from operator import attrgetter
from typing import Any, Final
from uuid import UUID

from echomq._utils.clock import RealClasses
from echomq.protocol.ids import JobId
from echomq.serialization.codecs import DICTS, SCALAR_TYPES, Encoding
from echomq.serialization.columns import (
    Column,
    ColumnWalker,
    TooManyPartsError,
    are_finite,
    group_by_class,
    have_only,
    join,
    split_records,
    split_rows,
)
from echomq.serialization.models import is_pydantic_model
from echomq.serialization.roundtrip import field_names, has_partial_equality
from echomq.serialization.tags import TypeRegistry

COMPARABLE_CLASSES: Final = SCALAR_TYPES | {UUID, RealClasses.date, timedelta, Decimal, bytes}
"""For these classes, `==` notices any change that serialization makes."""

_ALWAYS_EXACT: Final = frozenset({str, bool, type(None)})
_get_zone: Final = attrgetter("tzinfo")


class Risk(IntEnum):
    """What the plain form may do to a value."""

    NONE = 0
    """The value only has dicts with string keys, lists, strings, finite numbers, booleans and None."""

    VISIBLE = 1
    """A part may change, such as a tuple or a UUID. Comparing a decoded copy with `==` shows whether it does."""

    HIDDEN = 2
    """A part may change without `==` noticing. A datetime in `Europe/Berlin` would get a fixed offset, for example."""


def assess(value: object, types: TypeRegistry, encoding: Encoding) -> Risk:
    """Return the highest risk among the parts of a value."""
    if type(value) in _ALWAYS_EXACT:
        return Risk.NONE
    assessment = _Assessment(types, encoding)
    try:
        assessment.visit([value])
    except TooManyPartsError:
        return Risk.HIDDEN
    return assessment.risk


class _Assessment(ColumnWalker):
    __slots__ = ("_encoding", "_types", "risk")

    def __init__(self, types: TypeRegistry, encoding: Encoding) -> None:
        super().__init__()
        self._types = types
        self._encoding = encoding
        self.risk = Risk.NONE

    def visit(self, column: Column) -> None:
        for cls, parts in group_by_class(column).items():
            if cls is int or cls is float:
                if not are_finite(parts):
                    self._note(Risk.VISIBLE)
            elif cls not in _ALWAYS_EXACT and self.risk is not Risk.HIDDEN:
                for inner in self._open(cls, parts):
                    self.visit(inner)

    def _note(self, risk: Risk) -> None:
        self.risk = max(self.risk, risk)

    def _open(self, cls: Any, parts: Column) -> list[Column]:
        """Note the risk of parts that have one class, and return the columns inside them."""
        if cls is dict:
            return self._open_dicts(parts)
        if cls is list:
            self._count(parts)
            return [parts[0] if len(parts) == 1 else join(parts)]
        self._note(Risk.VISIBLE)
        if cls in COMPARABLE_CLASSES:
            return []
        if self._hides_changes(cls, parts):
            self._note(Risk.HIDDEN)
            return []
        if cls in (set, frozenset) or issubclass(cls, tuple):
            self._count(parts)
            return [join(parts)]
        return split_records(parts, names) if (names := field_names(parts[0])) else []

    def _open_dicts(self, dicts: Column) -> list[Column]:
        self._count(dicts)
        rows = split_rows(dicts)
        columns = [join(map(dict.values, dicts))] if rows is None else list(rows.values())
        # The first row of a table speaks for the keys of all rows, unless a key that equals a string could need a tag.
        if have_only({str}, dicts if rows is None or self._types.has_strings else dicts[:1]):
            return columns
        self._note(Risk.VISIBLE)
        return [*columns, join(dicts)]

    def _hides_changes(self, cls: Any, parts: Column) -> bool:
        if cls is RealClasses.datetime or cls is time:
            zones = group_by_class(list(filter(None, map(_get_zone, parts))))
            if self._encoding == "json":
                return not {timezone}.issuperset(zones)
            return any(zone is not UTC for group in zones.values() for zone in group)  # msgpack converts to UTC.
        return (
            issubclass(cls, (*DICTS, list, JobId))
            or self._types.find(cls) is not None
            or is_pydantic_model(cls)
            or has_partial_equality(cls)
        )
