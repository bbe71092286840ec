"""Resolution and validation of type annotations."""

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

from echomq.serialization.hints import UnresolvedHintError, UnsupportedHintError, check_hint, resolve_hints
from echomq.serialization.tags import TypeRegistry

T = TypeVar("T")
UserId = NewType("UserId", int)


class Color(enum.Enum):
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
    connection: socket.socket | None = None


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


SUPPORTED: list[Any] = [
    int, float, str, bytes, bool, None, bytearray, Any, object, date, datetime, time, timedelta, UUID, Decimal,
    list, tuple, set, dict, frozenset, list[int], tuple[int, str], tuple[int, ...], tuple[()], set[str], dict[str, Any],
    dict[str, object], dict[int, float], frozenset[UUID], Sequence[int], Mapping[str, int], Color, Tree, list[Tree],
    Shape, Shape | Circle, Movie, Point, Box[int], UserId, int | str | None, Literal["a", "b", 3],
    Annotated[int, msgspec.Meta(ge=1)], Annotated[datetime, msgspec.Meta(tz=True)], dict[str, list[Tree | None]],
    Path, PurePath, list[Path | None], Iterable[int], Tree | Movie, list[int] | set[int], str | Path,
]  # fmt: skip


@pytest.mark.parametrize("hint", SUPPORTED, ids=str)
def test_accepts_supported_type(hint: Any) -> None:
    check_hint("value", hint, TypeRegistry())


UNSUPPORTED: list[tuple[Any, str]] = [
    (socket.socket, "has type socket.socket, which cannot be serialized. Use an id"),
    (list[socket.socket], r"list\[socket.socket\], and socket.socket cannot be serialized"),
    (socket.socket | None, "and socket.socket cannot be serialized"),
    (Holder, r"Holder, and socket.socket cannot be serialized"),
    (Callable[[int], int], "Callable"),
    (PosixPath, "PosixPath"),
    (complex, "complex"),
    (type, "type"),
    (deque[int], "deque"),
    (Named, "Named"),
    (Exception, "Exception"),
    (T, "~T is a type variable"),
    (list[T], "~T is a type variable"),  # type: ignore[valid-type]
    (Annotated[list[T], "x"], "~T is a type variable"),  # type: ignore[valid-type]
    (Mixed, "either all str or all int"),
    (Literal[b"a"], "Literal may only contain"),
    (socket.socket | int, "and socket.socket cannot be serialized"),
]


@pytest.mark.parametrize(("hint", "expected"), UNSUPPORTED, ids=[str(hint) for hint, _ in UNSUPPORTED])
def test_rejects_unsupported_type(hint: Any, expected: str) -> None:
    with pytest.raises(UnsupportedHintError, match=expected) as exc_info:
        check_hint("value", hint, TypeRegistry())
    assert exc_info.value.parameter == "value"
    assert "\n" not in str(exc_info.value)


def test_resolves_string_annotations_in_module_namespace() -> None:
    def function(one: "Tree", other: "list['Tree']", plain: int) -> "str | None": ...

    assert resolve_hints(function, function.__annotations__) == {
        "one": Tree,
        "other": list[Tree],
        "plain": int,
        "return": str | None,
    }


def test_unresolved_annotation_names_the_missing_symbol() -> None:
    def function(one: int, other: "dict[str, Missing]") -> None: ...  # type: ignore[name-defined]  # noqa: F821

    with pytest.raises(UnresolvedHintError, match="refers to Missing, which is not defined") as exc_info:
        resolve_hints(function, function.__annotations__)
    assert exc_info.value.parameter == "other"


@dataclass
class Dangling:
    other: "Nowhere"  # type: ignore[name-defined]  # noqa: F821


def test_unresolved_field_annotation_names_the_missing_symbol() -> None:
    with pytest.raises(UnresolvedHintError, match="Nowhere"):
        check_hint("value", list[Dangling], TypeRegistry())


@pytest.mark.parametrize("text", ["1 +", "1 / 0", "int[str]", "", "()"])
def test_rejects_malformed_annotation(text: str) -> None:
    def function(one: Any) -> None: ...

    function.__annotations__["one"] = text
    with pytest.raises(UnsupportedHintError):
        check_hint("one", resolve_hints(function, function.__annotations__)["one"], TypeRegistry())
