"""The arguments and results of the cases."""

import functools
import hashlib
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

from pydantic import BaseModel, TypeAdapter

ROWS = 2_000  # 190 kB of JSON.


class RowModel(BaseModel):
    """A row as a pydantic model."""

    id: int
    name: str
    email: str
    score: float
    active: bool


@dataclass
class RowClass:
    """A row as a dataclass."""

    id: int
    name: str
    email: str
    score: float
    active: bool


def _unchanged(value: Any) -> Any:
    return value


@dataclass(frozen=True)
class Value:
    """An input.

    Attributes:
        title: Its name in a case's name.
        build: Returns the value. Each process calls it once.
        annotation: The annotation of the parameter or the result, if it has one.
        to_json: What a user of a queue that cannot send the value would convert it with.
        from_json: The reverse.
        is_known_to_celery: Whether Celery sends the value without that conversion.
    """

    title: str
    build: Callable[[], Any]
    annotation: object = None
    to_json: Callable[[Any], Any] = _unchanged
    from_json: Callable[[Any], Any] = _unchanged
    is_known_to_celery: bool = False

    @functools.cached_property
    def content(self) -> Any:
        """The value."""
        return self.build()

    def unconverted(self) -> "Value":
        """Return the input for a queue that sends it as it is."""
        return replace(self, to_json=_unchanged, from_json=_unchanged)


def _rows(count: int) -> list[dict[str, Any]]:
    return [
        {"id": n, "name": f"Customer {n}", "email": f"user{n}@example.com", "score": n / 8, "active": n % 3 > 0}
        for n in range(count)
    ]


def _document(depth: int) -> dict[str, Any]:
    children = [_document(depth - 1) for _ in range(4)] if depth else []
    return {"type": "section", "attrs": {"level": depth, "tags": ["a", "b"], "note": None}, "children": children}


def _digest(number: int) -> bytes:
    return hashlib.sha256(b"%d" % number).digest()


def _text(lines: int) -> str:
    return "".join(f'Line {n} of the café\'s "report": {_digest(n).hex()[:20]}\n' for n in range(lines))


def _datetimes(count: int) -> Value:
    return Value(
        f"{count:,} datetimes",
        lambda: [datetime(2030, 1, 1, tzinfo=UTC) + timedelta(seconds=61.5 * n) for n in range(count)],
        list[datetime],
        lambda items: [item.isoformat() for item in items],
        lambda items: [datetime.fromisoformat(item) for item in items],
        is_known_to_celery=True,
    )


def _uuids(count: int) -> Value:
    return Value(
        f"{count:,} UUIDs",
        lambda: [UUID(bytes=_digest(n)[:16], version=4) for n in range(count)],
        list[UUID],
        lambda items: [str(item) for item in items],
        lambda items: [UUID(item) for item in items],
        is_known_to_celery=True,
    )


def _models(count: int) -> Value:
    adapter = TypeAdapter(list[RowModel])
    return Value(
        f"{count:,} pydantic models",
        lambda: adapter.validate_python(_rows(count)),
        list[RowModel],
        adapter.dump_python,
        adapter.validate_python,
    )


NOTHING = Value("nothing", lambda: None)
TEN_DICTS = Value("10 dicts", lambda: _rows(10))
TEN_TYPED_DICTS = Value("10 dicts, annotated", lambda: _rows(10), list[dict[str, Any]])
DICTS = Value(f"{ROWS:,} dicts", lambda: _rows(ROWS))
TYPED_DICTS = Value(f"{ROWS:,} dicts, annotated", lambda: _rows(ROWS), list[dict[str, Any]])
LISTED_DICTS = Value("230 kB", lambda: _rows(2_400))
TEN_MODELS, MODELS = _models(10), _models(ROWS)
DATACLASSES = Value(
    f"{ROWS:,} dataclasses",
    lambda: [RowClass(**row) for row in _rows(ROWS)],
    list[RowClass],
    lambda items: [asdict(item) for item in items],
    lambda items: [RowClass(**item) for item in items],
)
DOCUMENT = Value("a document of 1,365 nodes", lambda: _document(5), dict[str, Any])
NESTED_DICTS = Value(
    f"{ROWS:,} dicts with a list each",
    lambda: [{**row, "email": None, "tags": ["new", "retail"][: row["id"] % 3]} for row in _rows(ROWS)],
    list[dict[str, Any]],
)
DATETIMES, UUIDS = _datetimes(ROWS), _uuids(ROWS)
TEXT = Value("200 kB of text", lambda: _text(3_200), str)
IDS = Value("20,000 ids", lambda: list(range(10**6, 10**6 + 20_000)), list[int])
SMALL_SHAPES = (Value("a document of 5 nodes", lambda: _document(1), dict[str, Any]), _datetimes(10), _uuids(10))
LARGE_SHAPES = (NESTED_DICTS, DOCUMENT, DATETIMES, UUIDS, TEXT, IDS)
