"""Result serialization and validation."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Annotated, Any

import msgspec
import pytest
from msgspec import Meta

from echomq.errors import DecodeError, InvalidResultError
from echomq.serialization import results
from echomq.serialization.codecs import Encoding
from echomq.serialization.results import ResultCodec, task_mark
from echomq.serialization.tags import TypeRegistry
from tests.unit.engine.tasks.helpers import make_app


@dataclass
class Bill:
    total: int


def signature_hint(hint: Any) -> Any:
    return type(None) if hint is None else hint


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
@pytest.mark.parametrize(
    ("hint", "value"), [(int, 5), (Bill, Bill(3)), (None, None), (list[bytes], [b"a"]), (Any, {"a": [1.5]})]
)
def test_round_trip(encoding: Encoding, hint: Any, value: Any) -> None:
    codec = ResultCodec("bill", hint, encoding, TypeRegistry())
    assert codec.decode(codec.encode(value)) == value


def test_task_mark_is_the_checksum_of_the_name_in_whitespace() -> None:
    digits = task_mark("123456789").translate(bytes.maketrans(b" \t\n\r", b"0123"))
    assert int(digits[::-1], 4) == 0xCBF43926  # The check value of CRC-32.


def test_decode_detects_the_encoding() -> None:
    json, msgpack = (
        ResultCodec("bill", Bill, "json", TypeRegistry()),
        ResultCodec("bill", Bill, "msgpack", TypeRegistry()),
    )

    assert json.encode(Bill(3)) == b'{"total":3}' + task_mark("bill")
    assert msgpack.encode(Bill(3)) == b"\xc1\x81\xa5total\x03"
    assert json.decode(msgpack.encode(Bill(3))) == msgpack.decode(json.encode(Bill(3))) == Bill(3)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (len, "value of type builtin_function_or_method"),
        ("\ud800", "lone surrogate"),
        ([object()], "value of type object"),
    ],
)
def test_rejects_unserializable_result(value: Any, expected: str) -> None:
    codec = ResultCodec("bill", Any, "json", TypeRegistry())
    with pytest.raises(InvalidResultError, match=r"Task bill returned \w+, which cannot be encoded") as exc_info:
        codec.encode(value)
    assert expected in str(exc_info.value)
    with pytest.raises(DecodeError, match=expected):
        codec.decode(codec.encode_error(exc_info.value))


async def test_awaitable_result_error_suggests_await() -> None:
    future = asyncio.get_running_loop().create_future()
    with pytest.raises(InvalidResultError, match=r"returned Future, which cannot be encoded.*Await the value"):
        ResultCodec("bill", Any, "json", TypeRegistry()).encode(future)


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
@pytest.mark.parametrize(
    ("hint", "value", "expected"),
    [
        (int, "three", "returned str, but its return type is int: Expected `int`, got `str`"),
        (int, None, "returned None, but its return type is int: Expected `int`, got `(null|None)`"),
        (None, 5, "returned int, but its return type is None: Expected `null`, got `int`"),
        (Bill, {"sum": 3}, r"returned dict, but its return type is .*\.Bill: Bill missing required field `total`"),
        (list[int], [1, "2"], r"returned list, but its return type is list\[int\]: Expected `int`, got `str`"),
        (str | None, 5, r"returned int, but its return type is str \| None: Expected `str \| null`, got `int`"),
        (Annotated[int, Meta(gt=3)], 3, "returned int, but its return type is .*: Expected `int` >= 4"),
    ],
)
def test_rejects_result_of_wrong_type(encoding: Encoding, hint: Any, value: Any, expected: str) -> None:
    with pytest.raises(InvalidResultError, match=f"^Task bill {expected}") as exc_info:
        ResultCodec("bill", signature_hint(hint), encoding, TypeRegistry()).encode(value)
    assert "will not be retried" in str(exc_info.value)


@pytest.mark.parametrize(
    ("hint", "value", "expected"),
    [
        (str, b"abc", "Expected `str`, got `bytes`"),
        (bytes, "abcd", "would be decoded as bytes"),
        (Bill, {"total": 3, "tip": 1}, "key 'tip' would be changed or dropped"),
        (dict[str, Any], {"bills": [Bill(3)]}, r"decoded as dict. Annotate it .* at `\$\['bills'\]\[0\]`"),
    ],
)
def test_rejects_result_that_json_would_change(hint: Any, value: Any, expected: str) -> None:
    with pytest.raises(InvalidResultError, match=expected):
        ResultCodec("bill", hint, "json", TypeRegistry()).encode(value)


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
@pytest.mark.parametrize(
    ("hint", "value", "expected"),
    [
        (float, 5, 5.0),
        (list[int], (1, 2), [1, 2]),
        (Bill, {"total": 3}, Bill(3)),
        (float | None, None, None),
        (bool, True, True),
        (int, True, 1),
        (float | None, False, 0),
        (int | bool, True, True),
        (object, {"any": [1, None]}, {"any": [1, None]}),
        (bytes, bytearray(b"ab"), b"ab"),
    ],
)
def test_converts_equivalent_values_to_the_return_type(
    encoding: Encoding, hint: Any, value: Any, expected: Any
) -> None:
    codec = ResultCodec("bill", hint, encoding, TypeRegistry())
    assert codec.decode(codec.encode(value)) == expected


@pytest.mark.parametrize(
    ("hint", "value"),
    [(int, 2**70), (str, "a"), (float, 0.5), (bool, True), (str | None, "a"), (Any, 1), (Any, None)],
)
def test_scalar_result_skips_validation(hint: Any, value: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise AssertionError("it was decoded")

    monkeypatch.setattr(results, "ValueCodec", fail)
    codec = ResultCodec("bill", hint, "json", TypeRegistry())
    assert codec.encode(value) == msgspec.json.encode(value)


def test_decode_rejects_stored_result_of_wrong_type() -> None:
    with pytest.raises(DecodeError, match="result of task bill: Expected `int`, got `str`") as exc_info:
        ResultCodec("bill", int, "json", TypeRegistry()).decode(b'"three"')
    assert exc_info.value.kind == "result"


@pytest.mark.parametrize("result", [b"", b"\xc1", b"\xc1\xc1", b"{", b"\xff", b'"\xff"'])
def test_decode_rejects_malformed_bytes(result: bytes) -> None:
    with pytest.raises(DecodeError):
        ResultCodec("bill", Any, "json", TypeRegistry()).decode(result)


def test_generator_uses_its_yield_type() -> None:
    async def function() -> AsyncIterator[Bill]:
        yield Bill(1)

    assert make_app().task(function).definition.schema.results.decode(b'{"total":3}') == Bill(3)
