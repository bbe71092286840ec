"""Encoding and decoding of event messages."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from echomq.protocol.events import EventType, QueueEvent, decode_event, encode_event
from tests.support.jobs import J1


def message(rest: bytes = b"", name: bytes = b"custom") -> bytes:
    return b'{"job":"%b"%b,"event":"%b"}' % (J1.encode(), rest, name)


def test_message_is_a_flat_object_of_strings() -> None:
    encoded = encode_event(EventType.FAILED, J1, task='a"b', attempt=2, delay_ms=0, lane=None, state="")
    assert json.loads(encoded) == {"event": "failed", "job": str(J1), "task": 'a"b', "attempt": "2", "delay_ms": "0"}
    assert b'"event":"failed"' in encoded, "other clients search for this exact text"
    event = decode_event("mail", encoded)
    assert event is not None
    assert (event.type, event.job_id, event.task, event.attempt, event.lane) == (EventType.FAILED, J1, 'a"b', 2, None)


@pytest.mark.parametrize(
    ("rest", "fields"),
    [
        (b"", {}),
        (b',"new":"x"', {"new": "x"}),
        (b',"progress":"a\nb"', {"progress": "a\nb"}),
        (b',"progress":"a\xff"', {"progress": "a\ufffd"}),
        (b',"progress":"\\ud800"', {"progress": "?"}),
        (b',"attempt":3,"nested":{"a":[1]},"empty":null', {"attempt": "3"}),
    ],
)
def test_unknown_and_irregular_events_of_other_clients_are_accepted(rest: bytes, fields: dict[str, str]) -> None:
    assert decode_event("mail", message(rest)) == QueueEvent("custom", "mail", J1, fields)


@pytest.mark.parametrize(
    "malformed",
    [b"", b"[]", b"7", b"[" * 100_000, b'{"event":"x"}', b'{"event":"x","job":"1"}', b'{"job":"%b"}' % J1.encode()],
    ids=lambda value: repr(value[:30]),
)
def test_message_without_a_name_or_a_job_id_is_ignored(malformed: bytes) -> None:
    assert decode_event("mail", malformed) is None


@given(st.binary(max_size=20), st.text(max_size=20))
@pytest.mark.slow
def test_decoding_never_raises(noise: bytes, attempt: str) -> None:
    decode_event("mail", message(b',"x":"%b"' % noise, noise))
    event = decode_event("mail", encode_event(EventType.STARTED, J1, attempt=attempt))
    assert event is not None
    assert event.attempt is None or event.attempt >= 0
