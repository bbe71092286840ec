"""Counts the calls of echomq's functions that encode a large argument and decode it again."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import pydantic

from echomq.serialization.codecs import Encoding
from echomq.serialization.tags import TypeRegistry
from echomq.serialization.values import ValueCodec
from tools.budgets.measure import Breakdown, count_calls

VALUES_SCENARIO = "values"
START = datetime(2030, 1, 1, tzinfo=UTC)


@dataclass
class Record:
    """A row as a dataclass."""

    id: UUID
    at: datetime
    price: Decimal


class Model(pydantic.BaseModel):
    """A row as a model."""

    id: UUID
    at: datetime
    price: Decimal


class Page(pydantic.BaseModel):
    """One large model."""

    items: list[Model]


def measure_values() -> Breakdown:
    """Return the calls for 2,000 rows, by their shape and then by function."""
    rows = [{"id": number, "name": f"User {number}", "score": number / 2, "tags": ["new"]} for number in range(2000)]
    rich_rows: list[dict[str, Any]] = [
        {"id": UUID(int=number), "at": START + timedelta(seconds=number), "price": Decimal(number)}
        for number in range(2000)
    ]
    models = [Model(**row) for row in rich_rows]
    return {
        "rows": _count(Any, rows),
        "typed_rows": _count(list[dict[str, Any]], rows),
        "msgpack_rows": _count(Any, {f"user-{row['id']}": row for row in rows}, "msgpack"),
        "tagged_rows": _count(Any, rich_rows),
        "dataclasses": _count(list[Record], [Record(**row) for row in rich_rows]),
        "models": _count(list[Model], models),
        "large_model": _count(Page, Page(items=models)),
        "unique_key": count_calls(lambda: ValueCodec(Any, "json", TypeRegistry()).canonicalize(rows)),
    }


def _count(hint: object, value: object, encoding: Encoding = "json") -> dict[str, float]:
    codec = ValueCodec(hint, encoding, TypeRegistry())
    codec.decode(codec.encode(value))  # The first use fills caches.
    return count_calls(lambda: codec.decode(codec.encode(value)))
