"""Hints, values of them, and values that are none of them, drawn at random."""

import enum
import math
import types
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path, PurePath
from typing import Any, Literal, NamedTuple, NotRequired, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
from hypothesis import strategies as st

from echomq.tasks.serialization.codecs import Encoding

__all__ = ["ANYTHING", "Case", "cases", "is_same"]

EARLIEST = datetime(1921, 1, 1)  # noqa: DTZ001 - the zone is drawn
BERLIN = ZoneInfo("Europe/Berlin")
TEXT = st.text(st.characters(exclude_categories=["Cs"]), max_size=20)
ZONES: st.SearchStrategy[Any] = st.none() | st.sampled_from(
    [UTC, BERLIN, ZoneInfo("Asia/Kathmandu"), timezone(timedelta(hours=-5, minutes=30))]
)


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


@dataclass(frozen=True)
class Address:
    street: str
    number: int | None = None


@dataclass(eq=False)
class Plain:
    """An object that equals nothing but itself."""

    number: int
    ratio: float


class Order(msgspec.Struct, frozen=True):
    total: Decimal
    lines: list[str] = []


class Movie(TypedDict):
    title: str
    year: NotRequired[int]


class Point(NamedTuple):
    x: int
    y: float = 0.0


@dataclass(frozen=True)
class Case:
    """A hint with the values that it stands for, and some that no decoder may take for one of them."""

    hint: Any
    values: st.SearchStrategy[Any]
    misfits: tuple[Any, ...]


def _leaves(encoding: Encoding) -> list[Case]:
    is_json = encoding == "json"
    whole = st.integers() if is_json else st.integers(-(2**63), 2**64 - 1)
    decimals = st.decimals(allow_nan=True, allow_infinity=True).filter(lambda value: not value.is_snan())
    return [
        Case(int, whole, (1.5, "1", None, True, [1])),
        Case(float, st.floats(allow_nan=not is_json, allow_infinity=not is_json), ("1", None, True, [1.0])),
        Case(str, TEXT, (1, None, b"ab", ["a"], UUID(int=1))),
        Case(bytes, st.binary(max_size=20), (1, None, "YWI=", ["a"])),
        Case(bool, st.booleans(), (0, "true", None)),
        Case(None, st.none(), (0, "", False)),
        Case(datetime, st.datetimes(min_value=EARLIEST, timezones=ZONES), (1, "now", None, date(2030, 1, 1))),
        Case(date, st.dates(), (1, "today", None, EARLIEST)),
        Case(time, st.times(timezones=st.none() | st.just(UTC)), (1, "noon", None)),
        Case(timedelta, st.timedeltas(), ("long", None)),
        Case(UUID, st.uuids(), (1, "1", None, b"1")),
        Case(Decimal, decimals, ("many", None)),
        Case(Path, TEXT.map(Path), (1, None, "a/b", b"a")),
        Case(PurePath, TEXT.map(PurePath), (1, None, "a/b")),
        Case(Colour, st.sampled_from(Colour), (1, "green", None)),
        Case(Level, st.sampled_from(Level), (3, "LOW", None)),
        Case(Literal["a", 1], st.sampled_from(["a", 1]), ("b", 2, None)),
        Case(Address, st.builds(Address, TEXT, st.none() | whole), (1, "here", None, {"street": 1}, {})),
        Case(Plain, st.builds(Plain, whole, st.floats(allow_nan=not is_json, allow_infinity=False)), (1, {})),
        Case(Order, st.builds(Order, decimals, st.lists(TEXT, max_size=3)), (1, None, {"total": "x"})),
        Case(Movie, st.fixed_dictionaries({"title": TEXT}, optional={"year": whole}), (1, None, {})),
        Case(Point, st.builds(Point, whole, st.floats(allow_nan=not is_json, allow_infinity=False)), (1, None, ["x"])),
    ]


def _listed(case: Case) -> Case:
    many = st.lists(case.values, max_size=3)
    return Case(types.GenericAlias(list, (case.hint,)), many, (1, None, [case.misfits[0]]))


def _paired(case: Case) -> Case:
    pairs = st.tuples(case.values, case.values)
    return Case(types.GenericAlias(tuple, (case.hint, case.hint)), pairs, (1, None, ()))


def _repeated(case: Case) -> Case:
    many = st.lists(case.values, max_size=3).map(tuple)
    return Case(types.GenericAlias(tuple, (case.hint, ...)), many, (1, None, (case.misfits[0],)))


def _mapped(case: Case) -> Case:
    maps = st.dictionaries(TEXT, case.values, max_size=3)
    return Case(types.GenericAlias(dict, (str, case.hint)), maps, (1, None, {"a": case.misfits[0]}, {1: 1}))


def _optional(case: Case) -> Case:
    if case.hint is None:
        return case
    return Case(case.hint | None, st.none() | case.values, tuple(each for each in case.misfits if each is not None))


def cases(encoding: Encoding) -> st.SearchStrategy[Case]:
    """Draw a hint: a plain one, or containers of containers of it."""
    leaves = st.sampled_from(_leaves(encoding))
    makers = (_listed, _paired, _repeated, _mapped, _optional)
    return st.recursive(leaves, lambda inner: st.builds(lambda make, case: make(case), st.sampled_from(makers), inner))


ANYTHING = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text(max_size=10)  # with halves of surrogate pairs
    | st.binary(max_size=10)
    | st.datetimes(timezones=ZONES)
    | st.times(timezones=ZONES)
    | st.dates()
    | st.timedeltas()
    | st.uuids()
    | st.decimals()
    | st.sampled_from([*Colour, *Level, Address("a"), Plain(1, 0.5), Order(Decimal(1)), Point(1), object(), len, int]),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.lists(inner, max_size=3).map(tuple)
        | st.dictionaries(st.text(max_size=5) | st.integers(), inner, max_size=3)
        | st.sets(st.integers(), max_size=3)
        | st.frozensets(st.text(max_size=3), max_size=3)
    ),
    max_leaves=8,
)
"""Any value at all, for any hint."""


def is_same(one: Any, other: Any) -> bool:
    """Compare as a reader would: NaN is NaN, an instant is an instant, a tuple may be a list, objects have fields."""
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return len(one) == len(other) and all(is_same(*pair) for pair in zip(one, other, strict=True))
    if isinstance(one, Mapping) and isinstance(other, Mapping):
        return one.keys() == other.keys() and all(is_same(one[key], other[key]) for key in one)
    if isinstance(one, Plain | Order) and type(one) is type(other):
        names = ("number", "ratio") if isinstance(one, Plain) else ("total", "lines")
        return all(is_same(getattr(one, name), getattr(other, name)) for name in names)
    if isinstance(one, datetime) and isinstance(other, datetime) and one.tzinfo and other.tzinfo:
        return one.timestamp() == other.timestamp() and one.astimezone(UTC) == other.astimezone(UTC)
    if isinstance(one, time) and isinstance(other, time):
        return one == other and (one.tzinfo is None) == (other.tzinfo is None)
    if isinstance(one, float | Decimal) and isinstance(other, float | Decimal) and math.isnan(one):
        return math.isnan(other)
    return bool(one == other)
