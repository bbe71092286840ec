"""A Call as EVALSHA, without a server."""

import pytest

from echomq.connector.dispatch import LuaDispatcher
from echomq.errors import ProtocolError
from echomq.protocol.call import Call, ErrorReply
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.scripts import load_script
from echomq.protocol.transitions.claim import TAKE_BLOCKING
from echomq.protocol.transitions.enqueue import ENQUEUE, enqueue
from tests.unit.connector.packed import parse_command

KEYS = QueueKeys("mail")
JOB = JobId.parse("JOB0JZGkP8smrw")
BODY = load_script(ENQUEUE)


def call(*args: bytes | int) -> Call[object]:
    return Call(ENQUEUE, (KEYS.job(JOB), KEYS.pending), args, lambda reply: reply, JOB)


def test_a_call_is_evalsha_with_its_keys_and_arguments() -> None:
    command = LuaDispatcher().encode(enqueue(KEYS, JOB, b"a\r\n\x00b"))
    keys = [KEYS.job(JOB), KEYS.pending, KEYS.wake]
    assert parse_command(command) == [b"EVALSHA", BODY.sha1, b"3", *keys, bytes(JOB), b"a\r\n\x00b"]


def test_numbers_travel_as_decimal_text() -> None:
    assert parse_command(LuaDispatcher().encode(call(b"%d", -7, 2**63)))[-3:] == [b"%d", b"-7", b"9223372036854775808"]


def test_calls_of_one_transition_may_differ_in_length() -> None:
    carrier = LuaDispatcher()
    for count in (0, 3, 1, 3, 100, 0):
        assert len(parse_command(carrier.encode(call(*[b"x"] * count)))) == 5 + count


def test_a_script_is_loaded_before_its_first_use_and_once() -> None:
    carrier = LuaDispatcher()
    assert parse_command(carrier.prepare(ENQUEUE)) == [b"SCRIPT", b"LOAD", BODY.text]
    assert carrier.prepare(ENQUEUE) is None
    assert LuaDispatcher().prepare(ENQUEUE) is not None, "another connection may be another server"


def test_the_digest_of_a_load_is_checked() -> None:
    LuaDispatcher().on_prepared(ENQUEUE, BODY.sha1)
    with pytest.raises(ProtocolError, match="enqueue"):
        LuaDispatcher().on_prepared(ENQUEUE, b"0" * 40)


def test_a_refused_load_is_left_to_the_call() -> None:
    LuaDispatcher().on_prepared(ENQUEUE, ErrorReply("NOPERM no"))


def test_a_forgotten_script_is_repeated_with_its_text_and_loaded_again_later() -> None:
    carrier = LuaDispatcher()
    carrier.prepare(ENQUEUE)
    again = carrier.fallback(call(b"a", 1), ErrorReply("NOSCRIPT No matching script."))
    assert parse_command(again) == [b"EVAL", BODY.text, b"2", KEYS.job(JOB), KEYS.pending, b"a", b"1"]
    assert carrier.prepare(ENQUEUE) is not None


@pytest.mark.parametrize("text", ["WRONGTYPE no", "EMQKIND no", "ERR NOSCRIPT inside", "UNKILLABLE x"])
def test_any_other_error_stands(text: str) -> None:
    assert LuaDispatcher().fallback(call(), ErrorReply(text)) is None


def test_an_error_of_a_line_names_its_file() -> None:
    line = next(place for place, origin in enumerate(BODY.origins, start=1) if origin.startswith("enqueue.lua"))
    reply = ErrorReply(f"ERR user_script:{line}: attempt to index a nil value script: abc, on @user_script:{line}.")
    explained = LuaDispatcher().annotate_error(call(), reply)
    assert explained.text == f"{reply.text} [at {BODY.origins[line - 1]}]"
    assert explained.code == "ERR"


def test_an_error_without_a_line_stays_as_it_is() -> None:
    reply = ErrorReply("OOM command not allowed")
    assert LuaDispatcher().annotate_error(call(), reply) is reply


def test_no_script_waits() -> None:
    assert LuaDispatcher().supports(ENQUEUE)
    assert not LuaDispatcher().supports(TAKE_BLOCKING)
