"""The module lets itself be unloaded while nobody is connected but who asks (docs/module.md, "Take it out").

A server keeps pointers to the commands that a client ran last, has queued or has sent ahead, and falls over them after
an unload. The servers here tell every link that ends, which is one of the moments.
"""

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from echomq.keys import QueueKeys
from echomq.resp.reply import ErrorReply
from tests.harness.jobs import J1
from tests.harness.unloading import go_on, unload
from tests.harness.wire import Part, Wire
from tests.module.waiters import Asked, await_blocked
from tests.servers import RealServer, valkey_server

KEYS = QueueKeys("leaving")
ENQUEUE: tuple[Part, ...] = ("EMQ.ENQUEUE", KEYS.job(J1), KEYS.pending, KEYS.wake, J1, "x")
_COMMANDS = ("--enable-module-command", "yes", "--loglevel", "verbose")


@pytest.fixture
def server(module: str) -> Iterator[RealServer]:
    with valkey_server("--loadmodule", module, *_COMMANDS, alone=True) as server:
        yield server


@pytest.fixture
def other(server: RealServer) -> Iterator[Wire]:
    with Wire(server.unix_path) as other:
        yield other


def log(server: RealServer) -> str:
    return (server.directory / "server.log").read_text(encoding="utf-8")


def is_there(wire: Wire) -> bool:
    listed = wire.ask("MODULE", "LIST")
    return b"echomq" in repr(listed).encode()


def refused(server: RealServer, wire: Wire, *, named: str, kind: str = "normal") -> None:
    """Be refused, find the reason in the log, and find module and server sound."""
    reply = wire.ask("MODULE", "UNLOAD", "echomq")
    assert isinstance(reply, ErrorReply)
    assert "Error unloading module: operation not possible." in reply.text
    assert f"connected (its last command: {named})" in log(server)
    assert f"CLIENT KILL TYPE {kind}, MODULE UNLOAD echomq" in log(server)
    assert is_there(wire)
    go_on(wire)


def test_while_a_client_has_run_a_command_of_it(server: RealServer, wire: Wire, other: Wire) -> None:
    assert other.ask(*ENQUEUE) == 1
    refused(server, wire, named="EMQ.ENQUEUE")
    assert other.ask("PING") == b"PONG"


def test_while_a_client_has_queued_a_command_of_it(server: RealServer, wire: Wire, other: Wire) -> None:
    assert other.pipeline([("MULTI",), ENQUEUE, ("ECHO", "x")])[1:] == [b"QUEUED", b"QUEUED"]
    refused(server, wire, named="echo")
    assert other.ask("EXEC") == [1, b"x"]


def test_while_a_client_that_waits_has_sent_a_command_of_it_ahead(server: RealServer, wire: Wire, other: Wire) -> None:
    """A server that reads ahead knows the command already, and tells nobody."""
    other.send([("BLPOP", "list", 0), ENQUEUE])
    await_blocked(wire, 1)
    refused(server, wire, named="blpop")
    wire.ask("LPUSH", "list", "x")
    assert [other.receive(), other.receive()] == [[b"list", b"x"], 1]


def test_while_a_client_is_connected_that_has_run_nothing_of_it(server: RealServer, wire: Wire, other: Wire) -> None:
    other.ask("PING")
    refused(server, wire, named="ping")


def test_while_a_subscriber_has_run_a_command_of_it(server: RealServer, wire: Wire, other: Wire) -> None:
    """It is of another type, and is told so: only who speaks RESP3 subscribes and does more besides."""
    other.pipeline([("HELLO", 3), ("SUBSCRIBE", "x")])
    assert other.ask(*ENQUEUE) == 1
    refused(server, wire, named="EMQ.ENQUEUE", kind="pubsub")
    assert wire.ask("CLIENT", "KILL", "TYPE", "pubsub") == 1
    assert wire.ask("MODULE", "UNLOAD", "echomq") == b"OK"
    go_on(wire)


def test_a_subscriber_may_stay(server: RealServer, wire: Wire, other: Wire) -> None:
    other.ask("SUBSCRIBE", "x")
    assert wire.ask("MODULE", "UNLOAD", "echomq") == b"OK"
    go_on(wire)
    assert wire.ask("PUBLISH", "x", "still there") == 1
    assert other.receive() == [b"message", b"x", b"still there"]


def test_replica_and_primary_may_stay(module: str) -> None:
    with (
        valkey_server("--loadmodule", module, *_COMMANDS, tcp=True) as first,
        valkey_server("--loadmodule", module, *_COMMANDS) as second,
        Wire(first.unix_path) as primary,
        Wire(second.unix_path) as replica,
    ):
        replica.ask("REPLICAOF", "127.0.0.1", first.port)
        while b"master_link_status:up" not in (replica.ask("INFO", "replication") or b""):  # type: ignore[operator]  # text
            pass
        assert primary.ask(*ENQUEUE) == 1
        assert primary.ask("WAIT", 1, 10_000) == 1
        for each in (replica, primary):
            assert unload(each) == b"OK"
            go_on(each) if each is primary else each.ask("CLIENT", "LIST")
        primary.ask("SET", "x", "y")
        assert primary.ask("WAIT", 1, 10_000) == 1


@pytest.mark.parametrize("again", [False, True], ids=["out", "anew"])
def test_in_the_transaction_that_cuts_everybody_off(server: RealServer, wire: Wire, module: str, again: bool) -> None:
    with ExitStack() as stack:
        ran, queued, ahead = (stack.enter_context(Wire(server.unix_path)) for _ in range(3))
        ran.ask(*ENQUEUE)
        queued.pipeline([("MULTI",), ENQUEUE])
        ahead.send([("BLPOP", "list", 0), ENQUEUE])
        await_blocked(wire, 1)
        wire.ask(*ENQUEUE)
        assert unload(wire) == b"OK"
        if again:
            assert wire.ask("MODULE", "LOAD", module) == b"OK"
        wire.ask("LPUSH", "list", "x")
        go_on(wire)
        for each in (ran, queued, ahead):
            with pytest.raises(OSError):
                each.ask("EXEC")
        go_on(wire)
    with Wire(server.unix_path) as late:
        reply = late.ask(*ENQUEUE)
        assert reply == 0 if again else isinstance(reply, ErrorReply)
    go_on(wire)


def test_whoever_waits_for_jobs_is_cut_off_and_the_second_attempt_succeeds(
    server: RealServer, wire: Wire, other: Wire
) -> None:
    other.send([Asked().words(KEYS)])
    await_blocked(wire, 1)
    reply = unload(wire)
    assert isinstance(reply, ErrorReply)
    assert "the module has blocked clients" in reply.text
    assert unload(wire) == b"OK"
    go_on(wire)


def test_a_load_with_settings_that_it_does_not_have_leaves_nothing_behind(wire: Wire, module: str) -> None:
    assert unload(wire) == b"OK"
    assert isinstance(wire.ask("MODULE", "LOADEX", module, "CONFIG", "echomq.none", "1"), ErrorReply)
    assert not is_there(wire)
    assert wire.ask("MODULE", "LOAD", module) == b"OK"


def test_where_nobody_can_be_asked_who_is_connected_it_stays(module: str) -> None:
    with (
        valkey_server("--loadmodule", module, *_COMMANDS, "--rename-command", "CLIENT", "") as server,
        Wire(server.unix_path) as wire,
    ):
        assert isinstance(wire.ask("MODULE", "UNLOAD", "echomq"), ErrorReply)
        assert "CLIENT LIST cannot be asked who is connected. Restart the server" in log(server)
        assert is_there(wire)
