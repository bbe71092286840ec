import re
from typing import Any

import msgspec
import pytest

from echomq.errors import DecodeError
from echomq.tasks.serialization.codecs import Encoding
from echomq.tasks.serialization.envelope import Envelope, EnvelopeWriter, decode_envelope
from tests.docs.pages import page

MS_MAX = 2**53 - 1


def test_an_envelope_says_no_more_than_it_must() -> None:
    assert EnvelopeWriter("welcome", 1, "json").write(b'{"user_id":42}') == b'{"task":"welcome","args":{"user_id":42}}'


def test_the_example_of_the_page_is_an_envelope() -> None:
    [example] = re.findall(r"^    (\{\"task\".*\})$", page("docs/wire.md"), re.MULTILINE)
    envelope, encoding = decode_envelope(example.encode())
    assert (envelope.task, bytes(envelope.arguments(encoding))) == ("welcome", b'{"user_id": 42}')


def test_the_table_of_the_page_has_the_keys_that_there_are() -> None:
    [section] = re.findall(r"^## The envelope\n(.*?)^\*\*Two", page("docs/wire.md"), re.MULTILINE | re.DOTALL)
    assert tuple(re.findall(r"^\| `(\w+)` \|", section, re.MULTILINE)) == Envelope.__struct_fields__


def test_all_that_an_envelope_can_say() -> None:
    written = EnvelopeWriter("welcome", 2, "json").write_with_options(
        b'{"user_id":42}', expires_at=5, timeout_ms=6, headers={"trace": 'a"b'}
    )
    assert written == (
        b'{"task":"welcome","v":2,"args":{"user_id":42},"expires_at":5,"timeout_ms":6,"headers":{"trace":"a\\"b"}}'
    )


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
@pytest.mark.parametrize("v", [1, 2, 0xC0, 2**31 - 1])
@pytest.mark.parametrize("more", [{}, {"expires_at": 5}, {"timeout_ms": 6, "headers": {"a": "b"}}])
def test_what_is_written_is_read(encoding: Encoding, v: int, more: dict[str, Any]) -> None:
    writer = EnvelopeWriter("mail.null", v, encoding)
    arguments = msgspec.json.encode({"a": None}) if encoding == "json" else msgspec.msgpack.encode({"a": None})
    payload = writer.write_with_options(arguments, **more) if more else writer.write(arguments)

    envelope, found = decode_envelope(payload)
    assert (found, envelope.task, envelope.v) == (encoding, "mail.null", v)
    assert bytes(envelope.arguments(encoding)) == arguments
    assert {name: getattr(envelope, name) for name in more} == more
    if not more:
        assert (envelope.expires_at, envelope.timeout_ms, envelope.headers) == (None, None, None)


@pytest.mark.parametrize(
    "payload",
    [
        b'{"task":"a"}',
        b' \r\n\t{"task" : "a" }\n',
        b'{"v":1,"task":"\\u0061","priority":{"deep":[1,{}]},"args":{}}',
        b'{"task":"a","expires_at":null,"timeout_ms":null,"headers":null}',
        b'{"task":"b","task":"a"}',
        b"\x81\xa4task\xa1a",
        b"\xde\x00\x01\xa4task\xa1a",
        b"\xdf\x00\x00\x00\x01\xa4task\xa1a",
        b"\x82\xa4task\xa1a\xa4args\x80",
    ],
)
def test_other_writers_may_leave_out_reorder_repeat_and_add(payload: bytes) -> None:
    envelope, encoding = decode_envelope(payload)
    assert (envelope.task, envelope.v) == ("a", 1)
    assert (envelope.expires_at, envelope.timeout_ms, envelope.headers) == (None, None, None)
    assert bytes(envelope.arguments(encoding)) in (b"{}", b"\x80")


@pytest.mark.parametrize(
    ("payload", "sentence"),
    [
        (None, "it is empty"),
        (b"", "it is empty"),
        (b"hello", "it begins with b'h'"),
        (b"[]", "it begins with b'['"),
        (b'"a"', "it begins with"),
        (b"\xef\xbb\xbf{}", "it begins with"),
        (b"\x92\x01\x02", "it begins with"),
        (b"   ", "it is no envelope"),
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
        (b'{"task":"a","args":' + b"[" * 100_000 + b"]" * 100_000 + b"}", "nested too deeply"),
        (b"\x81\xa4task", "truncated"),
        (b"\x81\x01\x02", "Expected `str`"),
    ],
)
def test_what_is_no_envelope_is_refused_with_the_reason(payload: bytes | None, sentence: str) -> None:
    with pytest.raises(DecodeError) as refused:
        decode_envelope(payload)
    assert sentence in str(refused.value)
    assert str(refused.value).startswith("the payload names no task that can be run: ")
    assert refused.value.task is None


def test_an_envelope_is_frozen() -> None:
    with pytest.raises(AttributeError):
        Envelope(task="a").task = "b"  # type: ignore[misc]
