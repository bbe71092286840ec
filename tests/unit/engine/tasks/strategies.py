"""Hypothesis strategies for type annotations and for values that do or do not match them."""

import enum
import math
import types
from collections.abc import Mapping
from dataclasses import dataclass, fields, is_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path, PurePath
from typing import Any, Literal, NamedTuple, NotRequired, TypedDict, Union
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
from hypothesis import strategies as st

from echomq.serialization.codecs import DICTS, FROZEN_DICTS, Encoding

__all__ = ["ANYTHING", "Case", "cases", "is_identical", "is_same", "union_cases"]

EARLIEST = datetime(1921, 1, 1)  # noqa: DTZ001 - Hypothesis adds the time zone
BERLIN = ZoneInfo("Europe/Berlin")
TEXT = st.text(st.characters(exclude_categories=["Cs"]), max_size=20)
ZONES: st.SearchStrategy[Any] = st.none() | st.sampled_from(
    [UTC, BERLIN, ZoneInfo("Asia/Kathmandu"), timezone(timedelta(hours=-5, minutes=30))]
)


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


class Plan(enum.StrEnum):
    RED = "red"
    GOLD = "gold"


class Metal(enum.StrEnum):
    GOLD = "gold"


class UserId(int):
    pass


@dataclass(frozen=True)
class Address:
    street: str
    number: int | None = None


@dataclass(eq=False)
class NoEquality:
    """Compares by identity."""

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
    """A type annotation, a strategy for valid values, and examples of invalid values."""

    hint: Any
    values: st.SearchStrategy[Any]
    invalid_values: tuple[Any, ...]


def _leaves(encoding: Encoding) -> list[Case]:
    is_json = encoding == "json"
    integers = st.integers() if is_json else st.integers(-(2**63), 2**64 - 1)
    decimals = st.decimals(allow_nan=True, allow_infinity=True).filter(lambda value: not value.is_snan())
    return [
        Case(int, integers, (1.5, "1", None, True, [1])),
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
        Case(Color, st.sampled_from(Color), (1, "green", None)),
        Case(Level, st.sampled_from(Level), (3, "LOW", None)),
        Case(Plan, st.sampled_from(Plan), (1, "green", None)),
        Case(Literal[Color.RED, Plan.GOLD], st.sampled_from([Color.RED, Plan.GOLD]), (Color.BLUE, "blue", None)),
        Case(Literal["a", 1], st.sampled_from(["a", 1]), ("b", 2, None)),
        Case(Address, st.builds(Address, TEXT, st.none() | integers), (1, "app", None, {"street": 1}, {})),
        Case(
            NoEquality, st.builds(NoEquality, integers, st.floats(allow_nan=not is_json, allow_infinity=False)), (1, {})
        ),
        Case(Order, st.builds(Order, decimals, st.lists(TEXT, max_size=3)), (1, None, {"total": "x"})),
        Case(Movie, st.fixed_dictionaries({"title": TEXT}, optional={"year": integers}), (1, None, {})),
        Case(
            Point, st.builds(Point, integers, st.floats(allow_nan=not is_json, allow_infinity=False)), (1, None, ["x"])
        ),
    ]


def _list_of(case: Case) -> Case:
    items = st.lists(case.values, max_size=3)
    return Case(types.GenericAlias(list, (case.hint,)), items, (1, None, [case.invalid_values[0]]))


def _pair_of(case: Case) -> Case:
    pairs = st.tuples(case.values, case.values)
    return Case(types.GenericAlias(tuple, (case.hint, case.hint)), pairs, (1, None, ()))


def _tuple_of(case: Case) -> Case:
    items = st.lists(case.values, max_size=3).map(tuple)
    return Case(types.GenericAlias(tuple, (case.hint, ...)), items, (1, None, (case.invalid_values[0],)))


def _dict_of(case: Case) -> Case:
    maps = st.dictionaries(TEXT, case.values, max_size=3)
    return Case(types.GenericAlias(dict, (str, case.hint)), maps, (1, None, {"a": case.invalid_values[0]}, {1: 1}))


def _frozen_dict_of(case: Case) -> Case:
    [cls] = FROZEN_DICTS
    maps = st.dictionaries(TEXT, case.values, max_size=3).map(cls)
    return Case(types.GenericAlias(cls, (str, case.hint)), maps, (1, None, cls(a=case.invalid_values[0])))


def _optional(case: Case) -> Case:
    if case.hint is None:
        return case
    return Case(
        case.hint | None, st.none() | case.values, tuple(value for value in case.invalid_values if value is not None)
    )


def cases(encoding: Encoding) -> st.SearchStrategy[Case]:
    """Generate a simple type, optionally nested in containers."""
    leaves = st.sampled_from(_leaves(encoding))
    return _nested(leaves)


def union_cases(encoding: Encoding) -> st.SearchStrategy[Case]:
    """Generate unions, whose members often have values that are equal or are stored alike."""
    small = st.integers(1, 2)
    lookalikes = [
        Case(str, st.sampled_from(["red", "gold", "1"]), (None,)),
        *(Case(cls, st.sampled_from(cls), (None,)) for cls in (Plan, Metal, Color, Level)),
        *(Case(cls, small.map(cls), (None,)) for cls in (int, UserId, Decimal)),
        *(Case(cls, st.just(cls(b"a")), (None,)) for cls in (bytes, bytearray)),
        *(Case(cls[int], st.lists(small).map(cls), (None,)) for cls in (list, set, frozenset)),
        *(Case(cls[str, int], st.just(cls(a=1)), (None,)) for cls in DICTS),  # type: ignore[index]
        Case(tuple[int, float], st.just((1, 0.5)), (None,)),
        Case(Point, st.just(Point(1, 0.5)), (None,)),
    ]
    members = st.sampled_from(lookalikes) | st.sampled_from(lookalikes).map(_list_of)
    alike = st.integers(0, len(lookalikes) - 3).flatmap(lambda start: st.permutations(lookalikes[start : start + 3]))
    return _nested((alike | st.lists(members | st.sampled_from(_leaves(encoding)), min_size=2, max_size=3)).map(_union))


def _union(members: list[Case]) -> Case:
    hint = Union[tuple(member.hint for member in members)]  # type: ignore[valid-type]  # noqa: UP007 - built at runtime
    return Case(hint, st.one_of([member.values for member in members]), (object(),))


def _nested(leaves: st.SearchStrategy[Case]) -> st.SearchStrategy[Case]:
    wrappers = (_list_of, _pair_of, _tuple_of, _dict_of, _optional, *(_frozen_dict_of for _ in FROZEN_DICTS))
    return st.recursive(
        leaves, lambda inner: st.builds(lambda wrap, case: wrap(case), st.sampled_from(wrappers), inner)
    )


ANYTHING = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text(max_size=10)
    | st.binary(max_size=10)
    | st.datetimes(timezones=ZONES)
    | st.times(timezones=ZONES)
    | st.dates()
    | st.timedeltas()
    | st.uuids()
    | st.decimals()
    | st.sampled_from(
        [*Color, *Level, Address("a"), NoEquality(1, 0.5), Order(Decimal(1)), Point(1), object(), len, int]
    ),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.lists(inner, max_size=3).map(tuple)
        | st.dictionaries(st.text(max_size=5) | st.integers(), inner, max_size=3)
        | st.sets(st.integers(), max_size=3)
        | st.frozensets(st.text(max_size=3), max_size=3)
        | st.one_of([st.dictionaries(TEXT, inner, max_size=3).map(cls) for cls in FROZEN_DICTS])
    ),
    max_leaves=8,
)
"""Arbitrary values, including some that cannot be serialized."""


def is_identical(left: Any, right: Any) -> bool:
    """Like `is_same`, but every part also has to have the same class, and a time has to have the same named zone."""
    if type(left) is not type(right) or not is_same(left, right):
        return False
    if isinstance(left, datetime | time):
        return getattr(left.tzinfo, "key", None) == getattr(right.tzinfo, "key", None)
    if isinstance(left, Mapping):
        return is_identical(set(left), set(right)) and all(is_identical(left[key], right[key]) for key in left)
    if isinstance(left, set | frozenset):
        return all(any(is_identical(item, other) for other in right) for item in left)
    if is_dataclass(left):
        return all(is_identical(getattr(left, field.name), getattr(right, field.name)) for field in fields(left))
    return not isinstance(left, list | tuple) or all(map(is_identical, left, right, strict=True))


def is_same(left: Any, right: Any) -> bool:
    """Compare values by meaning: NaN equals NaN, datetimes are compared in UTC, and tuples equal lists."""
    if isinstance(left, list | tuple) and isinstance(right, list | tuple):
        return len(left) == len(right) and all(is_same(*pair) for pair in zip(left, right, strict=True))
    if isinstance(left, Mapping) and isinstance(right, Mapping):
        return left.keys() == right.keys() and all(is_same(left[key], right[key]) for key in left)
    if isinstance(left, NoEquality | Order) and type(left) is type(right):
        names = ("number", "ratio") if isinstance(left, NoEquality) else ("total", "lines")
        return all(is_same(getattr(left, name), getattr(right, name)) for name in names)
    if isinstance(left, datetime) and isinstance(right, datetime) and left.tzinfo and right.tzinfo:
        return left.timestamp() == right.timestamp() and left.astimezone(UTC) == right.astimezone(UTC)
    if isinstance(left, time) and isinstance(right, time):
        return left == right and (left.tzinfo is None) == (right.tzinfo is None)
    if isinstance(left, float | Decimal) and isinstance(right, float | Decimal) and math.isnan(left):
        return math.isnan(right)
    return bool(left == right)
