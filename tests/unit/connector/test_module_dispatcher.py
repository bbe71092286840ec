"""A Call as EMQ.<NAME>, without a server."""

import pytest
from msgspec.structs import replace

from echomq.connector.dispatch import NATIVE_COMMANDS, ModuleDispatcher
from echomq.connector.handshake import ServerInfo
from echomq.protocol.call import ErrorReply
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.scripts import load_script
from echomq.protocol.transitions.claim import TAKE_BLOCKING, take_blocking
from echomq.protocol.transitions.enqueue import ENQUEUE, enqueue
from echomq.protocol.transitions.queries import counts
from tests.unit.connector.packed import parse_command

KEYS = QueueKeys("mail")
JOB = JobId.parse("JOB0JZGkP8smrw")
CALL = enqueue(KEYS, JOB, b"a\r\n\x00b")
UNKNOWN = ErrorReply("ERR unknown command 'EMQ.ENQUEUE', with args beginning with: 'emq:{mail}:job:JOB0JZGkP8smrw' ")
WITH, WITHOUT = ServerInfo(resp=3, version=None, module_version=1), ServerInfo(resp=3, version=None)


@pytest.fixture
def carrier() -> ModuleDispatcher:
    carrier = ModuleDispatcher()
    carrier.on_handshake(WITH)
    return carrier


def test_a_call_is_the_command_with_its_keys_and_arguments(carrier: ModuleDispatcher) -> None:
    keys = [KEYS.job(JOB), KEYS.pending, KEYS.wake]
    assert parse_command(carrier.encode(CALL)) == [b"EMQ.ENQUEUE", *keys, bytes(JOB), b"a\r\n\x00b"]
    capped = enqueue(KEYS, JOB, b"x", max_attempts=3)
    assert parse_command(carrier.encode(capped))[-2:] == [b"x", b"3"]


def test_nothing_is_loaded_for_a_command(carrier: ModuleDispatcher) -> None:
    assert carrier.prepare(ENQUEUE) is None


def test_what_the_module_lacks_goes_by_its_script(carrier: ModuleDispatcher) -> None:
    call = counts(KEYS)
    assert call.transition.name not in NATIVE_COMMANDS
    assert parse_command(carrier.prepare(call.transition))[:2] == [b"SCRIPT", b"LOAD"]
    assert parse_command(carrier.encode(call))[0] == b"EVALSHA"


def test_a_call_that_leaves_keys_out_is_the_scripts(carrier: ModuleDispatcher) -> None:
    assert parse_command(carrier.encode(replace(CALL, keys=CALL.keys[:2])))[0] == b"EVALSHA"


@pytest.mark.parametrize("found", [WITHOUT, None])
def test_without_the_module_all_goes_by_scripts(found: ServerInfo | None) -> None:
    carrier = ModuleDispatcher()
    if found is not None:
        carrier.on_handshake(found)
    assert parse_command(carrier.prepare(ENQUEUE))[:2] == [b"SCRIPT", b"LOAD"]
    assert parse_command(carrier.encode(CALL))[0] == b"EVALSHA"


@pytest.mark.parametrize(
    "reply",
    [
        UNKNOWN,
        ErrorReply("ERR enqueue takes the keys job pending [wake] and the arguments id"),  # an older module
        ErrorReply("ERR unknown command `EMQ.ENQUEUE`, with args beginning with: "),
        ErrorReply("NOPERM User app has no permissions to run the 'emq.enqueue' command"),
        ErrorReply("NOPERM this user has no permissions to run the 'emq.enqueue' command or its subcommand"),
    ],
)
def test_a_command_that_is_not_there_is_repeated_as_its_script_for_each_call_in_flight(
    carrier: ModuleDispatcher, reply: ErrorReply
) -> None:
    whole = [b"EVAL", load_script(ENQUEUE).text, b"3", *CALL.keys, bytes(JOB), b"a\r\n\x00b"]
    assert parse_command(carrier.fallback(CALL, reply)) == whole
    assert parse_command(carrier.fallback(CALL, reply)) == whole, (
        "the second of a pipeline has run as little as the first"
    )
    assert parse_command(carrier.encode(CALL))[0] == b"EVALSHA", "the next one knows it"


def test_the_script_that_the_server_forgot_is_repeated_too(carrier: ModuleDispatcher) -> None:
    assert parse_command(carrier.fallback(CALL, ErrorReply("NOSCRIPT No matching script.")))[0] == b"EVAL"


@pytest.mark.parametrize(
    "text", ["NOPERM No permissions to access a key", "EMQKIND x", "ERR unknown command 'EVALSHA', with args"]
)
def test_any_other_error_stands(carrier: ModuleDispatcher, text: str) -> None:
    assert carrier.fallback(CALL, ErrorReply(text)) is None


# --- calls that wait -------------------------------------------------------------------------------------------------

WAITING = take_blocking(KEYS, lease_ms=5, size=2, block_ms=9)


def test_a_call_that_waits_is_the_command_and_nothing_else(carrier: ModuleDispatcher) -> None:
    assert carrier.supports(TAKE_BLOCKING)
    assert parse_command(carrier.encode(WAITING))[:2] == [b"EMQ.TAKE", KEYS.ring]
    assert parse_command(carrier.encode(WAITING))[-2:] == [b"BLOCK", b"9"]
    assert carrier.prepare(TAKE_BLOCKING) is None


def test_nothing_waits_without_the_module() -> None:
    carrier = ModuleDispatcher()
    assert not carrier.supports(TAKE_BLOCKING)
    carrier.on_handshake(WITHOUT)
    assert not carrier.supports(TAKE_BLOCKING)
    assert carrier.supports(ENQUEUE)


@pytest.mark.parametrize(
    "text",
    [
        "ERR unknown command 'EMQ.TAKE', with args beginning with: ",
        "NOPERM User app has no permissions to run the 'emq.take' command",
        TAKE_BLOCKING.usage.join(("ERR ", "")),
    ],
)
def test_a_call_that_waits_and_is_refused_is_no_script(carrier: ModuleDispatcher, text: str) -> None:
    assert carrier.fallback(WAITING, ErrorReply(text)) is None
    assert not carrier.supports(TAKE_BLOCKING)
    assert carrier.supports(ENQUEUE)


@pytest.mark.parametrize("text", ["NOPERM No permissions to access a key", "WRONGTYPE x", "UNBLOCKED x", "NOSCRIPT x"])
def test_any_other_error_of_a_call_that_waits_says_nothing_about_the_next(carrier: ModuleDispatcher, text: str) -> None:
    assert carrier.fallback(WAITING, ErrorReply(text)) is None
    assert carrier.supports(TAKE_BLOCKING)


def test_the_commands_are_transitions() -> None:
    assert {transition.name for transition in TRANSITIONS} >= NATIVE_COMMANDS
