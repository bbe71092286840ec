"""Encoding calls as Lua script invocations."""

import pytest

from echomq.connector.dispatch import MAX_RESENDS, LuaDispatcher
from echomq.connector.handshake import ServerInfo
from echomq.errors import ProtocolError
from echomq.protocol.call import Call, ErrorReply
from echomq.protocol.enqueue.calls import ENQUEUE, enqueue
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.queries.calls import counts
from echomq.protocol.scripts import load_script
from tests.unit.connector.packed import parse_command

KEYS = QueueKeys("mail")
JOB = JobId.parse("JOB0JZGkP8smrw")
SCRIPT = load_script(ENQUEUE)


def call(*args: bytes | int) -> Call[object]:
    return Call(ENQUEUE, (KEYS.job(JOB), KEYS.pending), args, lambda reply: reply, JOB)


def test_encodes_evalsha_with_keys_and_arguments() -> None:
    command = LuaDispatcher().encode(enqueue(KEYS, JOB, b"a\r\n\x00b"))
    keys = [KEYS.job(JOB), KEYS.pending, KEYS.wake]
    assert parse_command(command) == [b"EVALSHA", SCRIPT.sha1, b"3", *keys, JOB.encode(), b"a\r\n\x00b"]


def test_encodes_integers_as_decimal() -> None:
    assert parse_command(LuaDispatcher().encode(call(b"%d", -7, 2**63)))[-3:] == [b"%d", b"-7", b"9223372036854775808"]


def test_argument_count_may_vary() -> None:
    dispatcher = LuaDispatcher()
    for count in (0, 3, 1, 3, 100, 0):
        assert len(parse_command(dispatcher.encode(call(*[b"x"] * count)))) == 5 + count


def test_loads_script_once_per_connection() -> None:
    dispatcher = LuaDispatcher()
    assert parse_command(dispatcher.prepare(ENQUEUE)) == [b"SCRIPT", b"LOAD", SCRIPT.text]
    assert dispatcher.prepare(ENQUEUE) is None
    assert LuaDispatcher().prepare(ENQUEUE) is not None, "another connection may be another server"


def test_verifies_script_digest() -> None:
    LuaDispatcher().on_prepared(ENQUEUE, SCRIPT.sha1)
    with pytest.raises(ProtocolError, match="enqueue"):
        LuaDispatcher().on_prepared(ENQUEUE, b"0" * 40)


def test_ignores_rejected_script_load() -> None:
    LuaDispatcher().on_prepared(ENQUEUE, ErrorReply("NOPERM no"))


def test_noscript_falls_back_to_eval_and_reloads() -> None:
    dispatcher = LuaDispatcher()
    dispatcher.prepare(ENQUEUE)
    fallback = dispatcher.fallback(call(b"a", 1), ErrorReply("NOSCRIPT No matching script."))
    assert parse_command(fallback) == [b"EVAL", SCRIPT.text, b"2", KEYS.job(JOB), KEYS.pending, b"a", b"1"]
    assert dispatcher.prepare(ENQUEUE) is not None


def resend(dispatcher: LuaDispatcher, calls: list[Call[object]]) -> list[bytes]:
    return [parse_command(dispatcher.fallback(each, ErrorReply("NOSCRIPT No matching script.")))[0] for each in calls]


def test_pipeline_resends_each_script_once() -> None:
    calls: list[Call[object]] = [call(), counts(KEYS), call(), counts(KEYS)]
    assert resend(LuaDispatcher(), calls) == [b"EVAL", b"EVAL", b"EVALSHA", b"EVALSHA"]


def test_resends_are_bounded_if_the_script_is_flushed_after_every_call() -> None:
    dispatcher, calls = LuaDispatcher(), [call() for _ in range(100)]
    for _ in range(MAX_RESENDS - 1):
        assert resend(dispatcher, calls) == [b"EVAL", *[b"EVALSHA"] * (len(calls) - 1)]
        del calls[0]
    assert set(resend(dispatcher, calls)) == {b"EVAL"}

    dispatcher.on_prepared(ENQUEUE, SCRIPT.sha1)
    assert resend(dispatcher, calls[:2]) == [b"EVAL", b"EVALSHA"], "the next pipeline starts afresh"


@pytest.mark.parametrize("text", ["WRONGTYPE no", "EMQKIND no", "ERR NOSCRIPT inside", "UNKILLABLE x"])
def test_other_errors_have_no_fallback(text: str) -> None:
    assert LuaDispatcher().fallback(call(), ErrorReply(text)) is None


def test_annotates_error_with_source_location() -> None:
    line = next(index for index, origin in enumerate(SCRIPT.origins, start=1) if origin.startswith("enqueue.lua"))
    reply = ErrorReply(f"ERR user_script:{line}: attempt to index a nil value script: abc, on @user_script:{line}.")
    annotated = LuaDispatcher().annotate_error(call(), reply)
    assert annotated.text == f"{reply.text} [at {SCRIPT.origins[line - 1]}]"
    assert annotated.code == "ERR"


def test_error_without_line_number_is_unchanged() -> None:
    reply = ErrorReply("OOM command not allowed")
    assert LuaDispatcher().annotate_error(call(), reply) is reply


@pytest.mark.parametrize("is_standalone", [False, True])
def test_only_a_standalone_server_gets_scripts_without_the_slot_check(*, is_standalone: bool) -> None:
    dispatcher = LuaDispatcher()
    dispatcher.on_handshake(ServerInfo(resp=3, version=None, is_standalone=is_standalone))
    script = load_script(ENQUEUE, standalone=is_standalone)
    assert (b"check_slot_stable" in script.text) != is_standalone
    assert parse_command(dispatcher.encode(call()))[1] == script.sha1
    assert parse_command(dispatcher.encode(call(), with_source=True))[1] == script.text
    dispatcher.on_prepared(ENQUEUE, script.sha1)
