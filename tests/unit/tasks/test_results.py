import asyncio
import math
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Annotated, Any

import pytest
from msgspec import Meta

from echomq.errors import DecodeError, InvalidResultError
from echomq.tasks.serialization import results
from echomq.tasks.serialization.codecs import Encoding
from echomq.tasks.serialization.results import ResultCodec
from tests.unit.tasks.helpers import make_app


@dataclass
class Bill:
    total: int


def signature_hint(hint: Any) -> Any:
    return type(None) if hint is None else hint


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
@pytest.mark.parametrize(
    ("hint", "value"), [(int, 5), (Bill, Bill(3)), (None, None), (list[bytes], [b"a"]), (Any, {"a": [1.5]})]
)
def test_a_result_comes_back_as_its_hint(encoding: Encoding, hint: Any, value: Any) -> None:
    coder = ResultCodec("bill", hint, encoding)
    assert coder.decode(coder.encode(value)) == value


def test_a_reader_need_not_know_how_the_writer_was_set() -> None:
    json, msgpack = ResultCodec("bill", Bill, "json"), ResultCodec("bill", Bill, "msgpack")

    assert json.encode(Bill(3)) == b'{"total":3}'
    assert msgpack.encode(Bill(3)) == b"\xc1\x81\xa5total\x03"
    assert json.decode(msgpack.encode(Bill(3))) == msgpack.decode(json.encode(Bill(3))) == Bill(3)


@pytest.mark.parametrize(
    ("value", "sentence"),
    [
        (len, "a value of the type builtin_function_or_method has no form"),
        ("\ud800", "half a surrogate pair"),
        ([object()], "object has no form"),
    ],
)
def test_a_result_that_cannot_be_encoded_says_so(value: Any, sentence: str) -> None:
    coder = ResultCodec("bill", Any, "json")
    for refuse in (coder.encode, coder.check_encodable):
        with pytest.raises(InvalidResultError, match=r"the task bill returned a.*, which cannot be encoded") as refused:
            refuse(value)
        assert sentence in str(refused.value)


async def test_what_nobody_awaits_is_no_result_and_says_so() -> None:
    future = asyncio.get_running_loop().create_future()
    with pytest.raises(InvalidResultError, match=r"returned a Future, which cannot be encoded.*await what is returned"):
        ResultCodec("bill", Any, "json").encode(future)


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
@pytest.mark.parametrize(
    ("hint", "value", "sentence"),
    [
        (int, "three", "returned a str, and its hint says int: Expected `int`, got `str`"),
        (int, None, "returned None, and its hint says int: Expected `int`, got `(null|None)`"),
        (None, 5, "returned an int, and its hint says None: Expected `null`, got `int`"),
        (Bill, {"sum": 3}, r"returned a dict, and its hint says .*\.Bill: Bill missing required field `total`"),
        (list[int], [1, "2"], r"returned a list, and its hint says list\[int\]: Expected `int`, got `str`"),
        (str | None, 5, r"returned an int, and its hint says str \| None: Expected `str \| null`, got `int`"),
        (Annotated[int, Meta(gt=3)], 3, "returned an int, and its hint says .*: Expected `int` >= 4"),
    ],
)
def test_a_result_that_does_not_fit_its_hint_says_so(encoding: Encoding, hint: Any, value: Any, sentence: str) -> None:
    with pytest.raises(InvalidResultError, match=f"^the task bill {sentence}") as refused:
        ResultCodec("bill", signature_hint(hint), encoding).encode(value)
    assert "Its work was done, so it does not run again: correct the hint" in str(refused.value)


@pytest.mark.parametrize(
    ("hint", "value", "sentence"),
    [
        (str, b"abc", "its reader would be given a str"),
        (bytes, "abcd", "its reader would be given a bytes"),
        (float, math.nan, "NaN and infinities have no form in JSON"),
        (float | None, math.inf, "NaN and infinities have no form in JSON"),
    ],
)
def test_a_result_that_json_would_change_is_refused(hint: Any, value: Any, sentence: str) -> None:
    with pytest.raises(InvalidResultError, match=sentence):
        ResultCodec("bill", hint, "json").encode(value)


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
@pytest.mark.parametrize(
    ("hint", "value", "arrives"),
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
def test_a_result_fits_when_its_reader_is_given_one_of_the_hint(
    encoding: Encoding, hint: Any, value: Any, arrives: Any
) -> None:
    coder = ResultCodec("bill", hint, encoding)
    assert coder.decode(coder.encode(value)) == arrives


@pytest.mark.parametrize(
    ("hint", "value"),
    [(int, 2**70), (str, "a"), (float, 0.5), (bool, True), (bytes, b"a"), (str | None, "a"), (Any, object), (None, "")],
)
def test_a_value_of_a_plain_type_is_not_decoded(hint: Any, value: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def looked(*_: object) -> None:
        raise AssertionError("it was decoded")

    monkeypatch.setattr(results, "make_decoder", looked)
    coder = ResultCodec("bill", hint, "json")
    if hint is None:
        coder.check_encodable(value)  # nothing is kept, whatever it is
    else:
        coder.encode([1] if hint is Any else value)


def test_a_stored_result_of_another_type_is_told_to_its_reader() -> None:
    with pytest.raises(
        DecodeError, match="the result does not fit the task bill: Expected `int`, got `str`"
    ) as refused:
        ResultCodec("bill", int, "json").decode(b'"three"')
    assert refused.value.kind == "result"


@pytest.mark.parametrize("result", [b"", b"\xc1", b"\xc1\xc1", b"{", b"\xff", b'"\xff"'])
def test_any_other_bytes_are_no_result(result: bytes) -> None:
    with pytest.raises(DecodeError):
        ResultCodec("bill", Any, "json").decode(result)


def test_what_a_generator_yields_is_encoded_by_its_hint() -> None:
    async def function() -> AsyncIterator[Bill]:
        yield Bill(1)

    assert make_app().task(function).definition.schema.results.decode(b'{"total":3}') == Bill(3)
