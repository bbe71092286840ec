"""Take a value apart into *columns*, so that one built-in function can examine many of its parts.

A column is a list of parts that probably have the same class, such as the prices in 2,000 rows. A call such as
`set(map(type, column))` takes a fraction of the time of a Python function that visits each price. `plain.py`,
`roundtrip.py` and `packing.py` walk values in this way, so that 2,000 rows need no more Python calls than 20.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from itertools import chain, repeat
from operator import countOf, itemgetter
from typing import Any, Final

Column = Sequence[Any]

_MIN_ROWS: Final = 8
"""For fewer dicts or records, a column for each field costs more than it saves."""

_MAX_WIDTH: Final = 256
"""A wider row, such as a vector, makes a good column by itself."""

_MAX_PARTS: Final = 5_000_000


class TooManyPartsError(Exception):
    """A value is huge, or contains itself. Only a walk that visits one part at a time can tell which."""


def group_by_class(column: Column) -> Mapping[type, Column]:
    """Return the parts of each exact class, in their order."""
    if not column:
        return {}
    if countOf(map(type, column), cls := type(column[0])) == len(column):
        return {cls: column}
    groups: defaultdict[type, list[Any]] = defaultdict(list)
    for part in column:
        groups[type(part)].append(part)
    return groups


def split_rows(rows: Column) -> dict[Any, Column] | None:
    """Return a column for each key of some dicts, or for each index of some lists or tuples.

    Returns None unless the rows form a table: there are many of them, and all have equal keys.
    """
    if len(rows) < _MIN_ROWS or countOf(map(len, rows), width := len(rows[0])) != len(rows) or width > _MAX_WIDTH:
        return None
    try:
        return {key: list(map(itemgetter(key), rows)) for key in (rows[0] if type(rows[0]) is dict else range(width))}
    except KeyError:
        return None


class ColumnWalker:
    """The base of one walk over a value.

    The columns of a value that contains itself can grow exponentially, so the walk has a budget of parts.
    """

    __slots__ = ("_parts",)

    def __init__(self) -> None:
        self._parts = 0

    def _count(self, containers: Column) -> None:
        """Charge the items of these containers to the budget, before they are put in columns."""
        self._parts += sum(map(len, containers))
        if self._parts > _MAX_PARTS:
            raise TooManyPartsError


def are_finite(numbers: Column) -> bool:
    """Return False if there may be a NaN or an infinity, which JSON lacks, or an integer that is too long to read."""
    try:
        return math.isfinite(sum(numbers, 0.0))
    except OverflowError:
        return False


def have_only(classes: AbstractSet[type], containers: Column) -> bool:
    """Return whether the items of some lists or tuples, or the keys of some dicts, all have one of these classes."""
    return classes >= set(map(type, chain.from_iterable(containers)))


def join(containers: Iterable[Iterable[Any]]) -> Column:
    """Return the items of all containers as one column."""
    column: list[Any] = []
    for container in containers:
        column += container
    return column


def split_records(records: Column, names: Iterable[str]) -> list[Column]:
    """Return the named attributes of some objects as columns. A missing attribute is None."""
    if len(records) < _MIN_ROWS:
        return [[getattr(record, name, None) for name in names for record in records]]
    return [list(map(getattr, records, repeat(name), repeat(None))) for name in names]
