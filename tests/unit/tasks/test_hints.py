"""Which hints can travel, and what is said about those that cannot."""

import enum
import socket
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path, PosixPath, PurePath
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, Protocol, TypedDict, TypeVar
from uuid import UUID

import msgspec
import pytest

from echomq.tasks.serialization.hints import UnresolvedHintError, UnsupportedHintError, check_hint, resolve_hints

T = TypeVar("T")
UserId = NewType("UserId", int)


class Colour(enum.Enum):
    RED = "red"


class Mixed(enum.Enum):
    ONE = 1
    RED = "red"


@dataclass
class Tree:
    name: str
    children: "list[Tree]" = field(default_factory=list)


@dataclass
class Holder:
    trees: dict[str, Tree]
    link: socket.socket | None = None


class Shape(msgspec.Struct, tag=True):
    sides: int


class Circle(msgspec.Struct, tag=True):
    radius: float


class Movie(TypedDict, total=False):
    title: str


class Point(NamedTuple):
    x: int
    y: int = 0


class Box(msgspec.Struct, Generic[T]):
    content: T


class Named(Protocol):
    name: str


KNOWN: list[Any] = [
    int, float, str, bytes, bool, None, bytearray, Any, object, date, datetime, time, timedelta, UUID, Decimal,
    list, tuple, set, dict, frozenset, list[int], tuple[int, str], tuple[int, ...], tuple[()], set[str], dict[str, Any],
    dict[str, object], dict[int, float], frozenset[UUID], Sequence[int], Mapping[str, int], Colour, Tree, list[Tree],
    Shape, Shape | Circle, Movie, Point, Box[int], UserId, int | str | None, Literal["a", "b", 3],
    Annotated[int, msgspec.Meta(ge=1)], Annotated[datetime, msgspec.Meta(tz=True)], dict[str, list[Tree | None]],
    Path, PurePath, list[Path | None],
]  # fmt: skip


@pytest.mark.parametrize("hint", KNOWN, ids=str)
def test_values_of_these_can_travel(hint: Any) -> None:
    check_hint("value", hint)


UNKNOWN: list[tuple[Any, str]] = [
    (socket.socket, "has the hint socket.socket, whose values cannot travel in a payload: hint what it is made from"),
    (list[socket.socket], r"list\[socket.socket\], and values of socket.socket in it cannot travel"),
    (socket.socket | None, "and values of socket.socket in it cannot travel"),
    (Holder, r"Holder, and values of socket.socket in it cannot travel"),
    (Callable[[int], int], "Callable"),
    (PosixPath, "PosixPath"),
    (complex, "complex"),
    (type, "type"),
    (deque[int], "deque"),
    (Iterable[int], "Iterable"),
    (Named, "Named"),
    (Exception, "Exception"),
    (T, "~T stands for no certain type"),
    (list[T], "~T stands for no certain type"),  # type: ignore[valid-type]  # that is the point
    (Annotated[list[T], "x"], "~T stands for no certain type"),  # type: ignore[valid-type]  # that is the point
    (Mixed, "either all str or all int"),
    (Tree | Movie, "more than one dict-like type"),
    (list[int] | set[int], "more than one array-like"),
    (Literal[b"a"], "Literal may only contain"),
    (socket.socket | int, "custom type"),
]


@pytest.mark.parametrize(("hint", "sentence"), UNKNOWN, ids=[str(hint) for hint, _ in UNKNOWN])
def test_values_of_these_cannot(hint: Any, sentence: str) -> None:
    with pytest.raises(UnsupportedHintError, match=sentence) as refused:
        check_hint("value", hint)
    assert refused.value.parameter == "value"
    assert "\n" not in str(refused.value)


def test_a_hint_in_quotes_is_read_with_the_names_of_its_module() -> None:
    def function(one: "Tree", other: "list['Tree']", plain: int) -> "str | None": ...

    assert resolve_hints(function) == {"one": Tree, "other": list[Tree], "plain": int, "return": str | None}


def test_a_hint_that_names_what_does_not_exist_says_which() -> None:
    def function(one: int, other: "dict[str, Missing]") -> None: ...  # type: ignore[name-defined]  # noqa: F821

    with pytest.raises(
        UnresolvedHintError, match="names Missing, which does not exist when the program runs"
    ) as refused:
        resolve_hints(function)
    assert refused.value.parameter == "other"


@dataclass
class Dangling:
    other: "Nowhere"  # type: ignore[name-defined]  # noqa: F821


def test_a_class_whose_own_hints_cannot_be_read_says_which() -> None:
    with pytest.raises(UnresolvedHintError, match="Nowhere"):
        check_hint("value", list[Dangling])


@pytest.mark.parametrize("text", ["1 +", "1 / 0", "int[str]", "", "()"])
def test_a_hint_that_is_none_at_all_is_refused(text: str) -> None:
    def function(one: Any) -> None: ...

    function.__annotations__["one"] = text
    with pytest.raises(UnsupportedHintError):
        check_hint("one", resolve_hints(function)["one"])
