"""The module lets itself be unloaded while nobody is connected but who asks (docs/module.md, "Take it out").

A server keeps pointers to the commands that a client ran last, has queued or has sent ahead, and falls over them after
an unload. The servers here tell every link that ends, which is one of the moments.
"""

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from echomq.protocol.call import ErrorReply
from echomq.protocol.keys import QueueKeys
from tests.support.blocking_take import TakeRequest, wait_for_blocked
from tests.support.connection import CommandPart, RawConnection
from tests.support.jobs import J1
from tests.support.servers import RealServer, valkey_server
from tests.support.unloading import assert_server_survives, unload

KEYS = QueueKeys("leaving")
ENQUEUE: tuple[CommandPart, ...] = ("EMQ.ENQUEUE", KEYS.job(J1), KEYS.pending, KEYS.wake, J1, "x")
_COMMANDS = ("--enable-module-command", "yes", "--loglevel", "verbose")


@pytest.fixture
def server(module: str) -> Iterator[RealServer]:
    with valkey_server("--loadmodule", module, *_COMMANDS, exclusive=True) as server:
        yield server


@pytest.fixture
def other(server: RealServer) -> Iterator[RawConnection]:
    with RawConnection(server.unix_path) as other:
        yield other


def log(server: RealServer) -> str:
    return (server.directory / "server.log").read_text(encoding="utf-8")


def is_there(wire: RawConnection) -> bool:
    listed = wire.execute("MODULE", "LIST")
    return b"echomq" in repr(listed).encode()


def refused(server: RealServer, wire: RawConnection, *, named: str, kind: str = "normal") -> None:
    """Be refused, find the reason in the log, and find module and server sound."""
    reply = wire.execute("MODULE", "UNLOAD", "echomq")
    assert isinstance(reply, ErrorReply)
    assert "Error unloading module: operation not possible." in reply.text
    assert f"connected (its last command: {named})" in log(server)
    assert f"CLIENT KILL TYPE {kind}, MODULE UNLOAD echomq" in log(server)
    assert is_there(wire)
    assert_server_survives(wire)


def test_while_a_client_has_run_a_command_of_it(server: RealServer, wire: RawConnection, other: RawConnection) -> None:
    assert other.execute(*ENQUEUE) == 1
    refused(server, wire, named="EMQ.ENQUEUE")
    assert other.execute("PING") == b"PONG"


def test_while_a_client_has_queued_a_command_of_it(
    server: RealServer, wire: RawConnection, other: RawConnection
) -> None:
    assert other.pipeline([("MULTI",), ENQUEUE, ("ECHO", "x")])[1:] == [b"QUEUED", b"QUEUED"]
    refused(server, wire, named="echo")
    assert other.execute("EXEC") == [1, b"x"]


def test_while_a_client_that_waits_has_sent_a_command_of_it_ahead(
    server: RealServer, wire: RawConnection, other: RawConnection
) -> None:
    """A server that reads ahead knows the command already, and tells nobody."""
    other.send([("BLPOP", "list", 0), ENQUEUE])
    wait_for_blocked(wire, 1)
    refused(server, wire, named="blpop")
    wire.execute("LPUSH", "list", "x")
    assert [other.receive(), other.receive()] == [[b"list", b"x"], 1]


def test_while_a_client_is_connected_that_has_run_nothing_of_it(
    server: RealServer, wire: RawConnection, other: RawConnection
) -> None:
    other.execute("PING")
    refused(server, wire, named="ping")


def test_while_a_subscriber_has_run_a_command_of_it(
    server: RealServer, wire: RawConnection, other: RawConnection
) -> None:
    """It is of another type, and is told so: only who speaks RESP3 subscribes and does more besides."""
    other.pipeline([("HELLO", 3), ("SUBSCRIBE", "x")])
    assert other.execute(*ENQUEUE) == 1
    refused(server, wire, named="EMQ.ENQUEUE", kind="pubsub")
    assert wire.execute("CLIENT", "KILL", "TYPE", "pubsub") == 1
    assert wire.execute("MODULE", "UNLOAD", "echomq") == b"OK"
    assert_server_survives(wire)


def test_a_subscriber_may_stay(server: RealServer, wire: RawConnection, other: RawConnection) -> None:
    other.execute("SUBSCRIBE", "x")
    assert wire.execute("MODULE", "UNLOAD", "echomq") == b"OK"
    assert_server_survives(wire)
    assert wire.execute("PUBLISH", "x", "still there") == 1
    assert other.receive() == [b"message", b"x", b"still there"]


def test_replica_and_primary_may_stay(module: str) -> None:
    with (
        valkey_server("--loadmodule", module, *_COMMANDS, tcp=True) as first,
        valkey_server("--loadmodule", module, *_COMMANDS) as second,
        RawConnection(first.unix_path) as primary,
        RawConnection(second.unix_path) as replica,
    ):
        replica.execute("REPLICAOF", "127.0.0.1", first.port)
        while b"master_link_status:up" not in (replica.execute("INFO", "replication") or b""):  # type: ignore[operator]  # text
            pass
        assert primary.execute(*ENQUEUE) == 1
        assert primary.execute("WAIT", 1, 10_000) == 1
        for each in (replica, primary):
            assert unload(each) == b"OK"
            assert_server_survives(each) if each is primary else each.execute("CLIENT", "LIST")
        primary.execute("SET", "x", "y")
        assert primary.execute("WAIT", 1, 10_000) == 1


@pytest.mark.parametrize("again", [False, True], ids=["out", "anew"])
def test_in_the_transaction_that_cuts_everybody_off(
    server: RealServer, wire: RawConnection, module: str, again: bool
) -> None:
    with ExitStack() as stack:
        ran, queued, ahead = (stack.enter_context(RawConnection(server.unix_path)) for _ in range(3))
        ran.execute(*ENQUEUE)
        queued.pipeline([("MULTI",), ENQUEUE])
        ahead.send([("BLPOP", "list", 0), ENQUEUE])
        wait_for_blocked(wire, 1)
        wire.execute(*ENQUEUE)
        assert unload(wire) == b"OK"
        if again:
            assert wire.execute("MODULE", "LOAD", module) == b"OK"
        wire.execute("LPUSH", "list", "x")
        assert_server_survives(wire)
        for each in (ran, queued, ahead):
            with pytest.raises(OSError):
                each.execute("EXEC")
        assert_server_survives(wire)
    with RawConnection(server.unix_path) as late:
        reply = late.execute(*ENQUEUE)
        assert reply == 0 if again else isinstance(reply, ErrorReply)
    assert_server_survives(wire)


def test_whoever_waits_for_jobs_is_cut_off_and_the_second_attempt_succeeds(
    server: RealServer, wire: RawConnection, other: RawConnection
) -> None:
    other.send([TakeRequest().command(KEYS)])
    wait_for_blocked(wire, 1)
    reply = unload(wire)
    assert isinstance(reply, ErrorReply)
    assert "the module has blocked clients" in reply.text
    assert unload(wire) == b"OK"
    assert_server_survives(wire)


def test_a_load_with_settings_that_it_does_not_have_leaves_nothing_behind(wire: RawConnection, module: str) -> None:
    assert unload(wire) == b"OK"
    assert isinstance(wire.execute("MODULE", "LOADEX", module, "CONFIG", "echomq.none", "1"), ErrorReply)
    assert not is_there(wire)
    assert wire.execute("MODULE", "LOAD", module) == b"OK"


def test_where_nobody_can_be_asked_who_is_connected_it_stays(module: str) -> None:
    with (
        valkey_server("--loadmodule", module, *_COMMANDS, "--rename-command", "CLIENT", "") as server,
        RawConnection(server.unix_path) as wire,
    ):
        assert isinstance(wire.execute("MODULE", "UNLOAD", "echomq"), ErrorReply)
        assert "CLIENT LIST cannot be asked who is connected. Restart the server" in log(server)
        assert is_there(wire)
