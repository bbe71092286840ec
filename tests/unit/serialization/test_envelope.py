"""Encoding and decoding of the payload envelope."""

from typing import Any

import msgspec
import pytest

from echomq.errors import DecodeError
from echomq.serialization.codecs import Encoding
from echomq.serialization.envelope import Envelope, EnvelopeWriter, decode_envelope


def test_minimal_envelope() -> None:
    assert EnvelopeWriter("welcome", 1, "json").write(b'{"user_id":42}') == b'{"task":"welcome","args":{"user_id":42}}'


def test_envelope_with_all_fields() -> None:
    written = EnvelopeWriter("welcome", 2, "json").write_with_options(
        b'{"user_id":42}', expires_at=5, timeout_ms=6, headers={"trace": 'a"b'}
    )
    assert written == (
        b'{"task":"welcome","v":2,"args":{"user_id":42},"expires_at":5,"timeout_ms":6,"headers":{"trace":"a\\"b"}}'
    )


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
@pytest.mark.parametrize("version", [1, 2, 0xC0, 2**31 - 1])
@pytest.mark.parametrize("options", [{}, {"expires_at": 5}, {"timeout_ms": 6, "headers": {"a": "b"}}])
def test_round_trip(encoding: Encoding, version: int, options: dict[str, Any]) -> None:
    writer = EnvelopeWriter("mail.null", version, encoding)
    arguments = msgspec.json.encode({"a": None}) if encoding == "json" else msgspec.msgpack.encode({"a": None})
    payload = writer.write_with_options(arguments, **options) if options else writer.write(arguments)

    envelope, detected = decode_envelope(payload)
    assert (detected, envelope.task, envelope.v) == (encoding, "mail.null", version)
    assert bytes(envelope.arguments(encoding)) == arguments
    assert {name: getattr(envelope, name) for name in options} == options
    if not options:
        assert (envelope.expires_at, envelope.timeout_ms, envelope.headers) == (None, None, None)


@pytest.mark.parametrize(
    "payload",
    [
        b'{"task":"a"}',
        b' \r\n\t{"task" : "a" }\n',
        b'{"v":1,"task":"\\u0061","future":{"deep":[1,{}]},"args":{}}',
        b'{"task":"a","expires_at":null,"timeout_ms":null,"headers":null}',
        b'{"task":"b","task":"a"}',
        b"\x81\xa4task\xa1a",
        b"\xde\x00\x01\xa4task\xa1a",
        b"\xdf\x00\x00\x00\x01\xa4task\xa1a",
        b"\x82\xa4task\xa1a\xa4args\x80",
    ],
)
def test_accepts_omitted_reordered_repeated_and_unknown_keys(payload: bytes) -> None:
    envelope, encoding = decode_envelope(payload)
    assert (envelope.task, envelope.v) == ("a", 1)
    assert (envelope.expires_at, envelope.timeout_ms, envelope.headers) == (None, None, None)
    assert bytes(envelope.arguments(encoding)) in (b"{}", b"\x80")


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        (None, "it is empty"),
        (b"", "it is empty"),
        (b"hello", "it starts with b'h'"),
        (b"[]", "it starts with b'['"),
        (b'"a"', "it starts with"),
        (b"\xef\xbb\xbf{}", "it starts with"),
        (b"\x92\x01\x02", "it starts with"),
        (b"   ", "invalid envelope"),
        (b"{}", "missing required field `task`"),
        (b'{"task":5}', "Expected `str`, got `int` - at `$.task`"),
        (b'{"task":""}', "length >= 1 - at `$.task`"),
        (b'{"task":"%b"}' % (b"a" * 129), "length <= 128 - at `$.task`"),
        (b'{"task":"a","v":0}', ">= 1 - at `$.v`"),
        (b'{"task":"a","v":1.0}', "Expected `int`, got `float` - at `$.v`"),
        (b'{"task":"a","v":2147483648}', "<= 2147483647 - at `$.v`"),
        (b'{"task":"a","v":true}', "Expected `int`, got `bool` - at `$.v`"),
        (b'{"task":"a","expires_at":"soon"}', "got `str` - at `$.expires_at`"),
        (b'{"task":"a","timeout_ms":0}', ">= 1 - at `$.timeout_ms`"),
        (b'{"task":"a","headers":{"a":1}}', "Expected `str`, got `int` - at `$.headers[...]`"),
        (b'{"task":"a","args":{"a":tru}}', "malformed"),
        (b'{"task":"a","args":{}}{}', "malformed"),
        (b'{"task":"a","args":' + b"[" * 1_000_000 + b"]" * 1_000_000 + b"}", "nested too deeply"),
        (b"\x81\xa4task", "truncated"),
        (b"\x81\x01\x02", "Expected `str`"),
    ],
)
def test_rejects_invalid_envelope(payload: bytes | None, expected: str) -> None:
    with pytest.raises(DecodeError) as exc_info:
        decode_envelope(payload)
    assert expected in str(exc_info.value)
    assert str(exc_info.value).startswith("Cannot decode payload: ")
    assert exc_info.value.task is None


def test_envelope_is_immutable() -> None:
    with pytest.raises(AttributeError):
        Envelope(task="a").task = "b"  # type: ignore[misc]
