"""The canonical form of a value. The keys of stored jobs and of other releases depend on its exact bytes."""

import hashlib
import math
from dataclasses import dataclass
from enum import StrEnum
from typing import Any
from uuid import UUID

import pytest

from echomq.serialization.codecs import Encoding, InvalidValueError
from echomq.serialization.tags import TypeRegistry
from echomq.serialization.values import ValueCodec


class Plan(StrEnum):
    PRO = "pro"


@dataclass
class Order:
    id: UUID
    price: float


VALUES: dict[str, object] = {
    "scalars": [None, True, 1, 1.0, -0.0, 1e22, 2**70, "", "1", 'é"\n', "x" * 300],
    "not_finite": [math.nan, math.inf, {"a": -math.inf}],
    "rows": [{"name": f"User {number}", "id": number, "score": number / 8, "": [number]} for number in range(20)],
    "equal_keys": [{key: 0} for key in (1, True, 1.0, "1", (1,), (True,))],
    "key_that_equals_a_string": [{"pro": 1}, {Plan.PRO: 1}, {"pro": 1}],
    "records": [Order(UUID(int=1), 1.5), {"id": {3, 2.5}, "price": b"x"}],
}
DIGESTS = {
    "scalars": "874e391ee2a067f7",
    "not_finite": "69da8bb2a4e37dbd",
    "rows": "4125df685fe838c9",
    "equal_keys": "b1d20396cb65fb1b",
    "key_that_equals_a_string": "4826e023d3d8a322",
    "records": "8903f454a66ffe4b",
}


def canonicalize(value: object, encoding: Encoding = "json") -> bytes:
    types = TypeRegistry()
    types.add(Plan)
    return ValueCodec(Any, encoding, types).canonicalize(value)


@pytest.mark.parametrize("name", VALUES)
def test_bytes_never_change(name: str) -> None:
    assert hashlib.sha256(canonicalize(VALUES[name])).hexdigest()[:16] == DIGESTS[name]


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
@pytest.mark.parametrize("value", ["\ud800", {"\ud800": 1}, [10**5000]], ids=["text", "key", "integer"])
def test_scalar_without_an_encoding_is_rejected(value: object, encoding: Encoding) -> None:
    with pytest.raises(InvalidValueError):
        canonicalize(value, encoding)
