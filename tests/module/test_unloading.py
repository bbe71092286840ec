"""The module can be unloaded only while no other client is connected.

The server keeps pointers to each client's last, queued and prefetched commands, which dangle after an unload. Verbose
logging dereferences them on every disconnect, so these servers enable it.
"""

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from echomq.protocol.call import ErrorReply
from echomq.protocol.keys import QueueKeys
from tests.fuzz.server import wait_for_replication
from tests.support.blocked_clients import wait_for_blocked
from tests.support.connection import CommandPart, RawConnection
from tests.support.jobs import J1
from tests.support.servers import RealServer, valkey_server
from tests.support.unloading import assert_server_survives, unload

KEYS = QueueKeys("leaving")
ENQUEUE: tuple[CommandPart, ...] = ("EMQ.ENQUEUE", KEYS.job(J1), KEYS.pending, KEYS.wake, J1, "x")
_SERVER_ARGS = ("--enable-module-command", "yes", "--loglevel", "verbose")


@pytest.fixture
def server(module: str) -> Iterator[RealServer]:
    with valkey_server("--loadmodule", module, *_SERVER_ARGS, exclusive=True) as server:
        yield server


@pytest.fixture
def other(server: RealServer) -> Iterator[RawConnection]:
    with RawConnection(server.unix_path) as other:
        yield other


def log(server: RealServer) -> str:
    return (server.directory / "server.log").read_text(encoding="utf-8")


def is_loaded(connection: RawConnection) -> bool:
    modules = connection.execute("MODULE", "LIST")
    return b"echomq" in repr(modules).encode()


def assert_unload_rejected(
    server: RealServer, connection: RawConnection, *, last_command: str, client_type: str = "normal"
) -> None:
    """Assert that unloading fails, that the log explains why, and that the server is healthy."""
    reply = connection.execute("MODULE", "UNLOAD", "echomq")
    assert isinstance(reply, ErrorReply)
    assert "Error unloading module: operation not possible." in reply.text
    assert f"connected (last command: {last_command})" in log(server)
    assert f"CLIENT KILL TYPE {client_type}, MODULE UNLOAD echomq" in log(server)
    assert is_loaded(connection)
    assert_server_survives(connection)


def test_rejected_after_client_ran_module_command(
    server: RealServer, connection: RawConnection, other: RawConnection
) -> None:
    assert other.execute(*ENQUEUE) == 1
    assert_unload_rejected(server, connection, last_command="EMQ.ENQUEUE")
    assert other.execute("PING") == b"PONG"


def test_rejected_while_module_command_is_queued(
    server: RealServer, connection: RawConnection, other: RawConnection
) -> None:
    assert other.pipeline([("MULTI",), ENQUEUE, ("ECHO", "x")])[1:] == [b"QUEUED", b"QUEUED"]
    assert_unload_rejected(server, connection, last_command="echo")
    assert other.execute("EXEC") == [1, b"x"]


def test_rejected_while_module_command_is_pipelined(
    server: RealServer, connection: RawConnection, other: RawConnection
) -> None:
    """The server may have prefetched the command, which CLIENT LIST does not show."""
    other.send([("BLPOP", "list", 0), ENQUEUE])
    wait_for_blocked(connection, 1)
    assert_unload_rejected(server, connection, last_command="blpop")
    connection.execute("LPUSH", "list", "x")
    assert [other.receive(), other.receive()] == [[b"list", b"x"], 1]


def test_rejected_while_unrelated_client_is_connected(
    server: RealServer, connection: RawConnection, other: RawConnection
) -> None:
    other.execute("PING")
    assert_unload_rejected(server, connection, last_command="ping")


def test_rejected_after_subscriber_ran_module_command(
    server: RealServer, connection: RawConnection, other: RawConnection
) -> None:
    """RESP3 lets a subscriber run commands. The log must name its client type."""
    other.pipeline([("HELLO", 3), ("SUBSCRIBE", "x")])
    assert other.execute(*ENQUEUE) == 1
    assert_unload_rejected(server, connection, last_command="EMQ.ENQUEUE", client_type="pubsub")
    assert connection.execute("CLIENT", "KILL", "TYPE", "pubsub") == 1
    assert connection.execute("MODULE", "UNLOAD", "echomq") == b"OK"
    assert_server_survives(connection)


def test_allowed_with_subscriber(server: RealServer, connection: RawConnection, other: RawConnection) -> None:
    other.execute("SUBSCRIBE", "x")
    assert connection.execute("MODULE", "UNLOAD", "echomq") == b"OK"
    assert_server_survives(connection)
    assert connection.execute("PUBLISH", "x", "still there") == 1
    assert other.receive() == [b"message", b"x", b"still there"]


@pytest.mark.slow
def test_allowed_with_replication(module: str) -> None:
    with (
        valkey_server("--loadmodule", module, *_SERVER_ARGS, "--repl-diskless-sync-delay", "0", tcp=True) as first,
        valkey_server("--loadmodule", module, *_SERVER_ARGS) as second,
        RawConnection(first.unix_path) as primary,
        RawConnection(second.unix_path) as replica,
    ):
        replica.execute("REPLICAOF", "127.0.0.1", first.port)
        wait_for_replication(replica)
        assert primary.execute(*ENQUEUE) == 1
        assert primary.execute("WAIT", 1, 10_000) == 1
        assert unload(replica) == b"OK"
        replica.execute("CLIENT", "LIST")
        assert unload(primary) == b"OK"
        assert_server_survives(primary)
        primary.execute("SET", "x", "y")
        assert primary.execute("WAIT", 1, 10_000) == 1


@pytest.mark.parametrize("reload", [False, True])
def test_allowed_in_transaction_that_kills_clients(
    server: RealServer, connection: RawConnection, module: str, reload: bool
) -> None:
    with ExitStack() as stack:
        ran, queued, pipelined = (stack.enter_context(RawConnection(server.unix_path)) for _ in range(3))
        ran.execute(*ENQUEUE)
        queued.pipeline([("MULTI",), ENQUEUE])
        pipelined.send([("BLPOP", "list", 0), ENQUEUE])
        wait_for_blocked(connection, 1)
        connection.execute(*ENQUEUE)
        assert unload(connection) == b"OK"
        if reload:
            assert connection.execute("MODULE", "LOAD", module) == b"OK"
        connection.execute("LPUSH", "list", "x")
        assert_server_survives(connection)
        for client in (ran, queued, pipelined):
            with pytest.raises(OSError):
                client.execute("EXEC")
        assert_server_survives(connection)
    with RawConnection(server.unix_path) as new_client:
        reply = new_client.execute(*ENQUEUE)
        assert reply == 0 if reload else isinstance(reply, ErrorReply)
    assert_server_survives(connection)


def test_loadex_with_unknown_setting_unloads_cleanly(connection: RawConnection, module: str) -> None:
    assert unload(connection) == b"OK"
    assert isinstance(connection.execute("MODULE", "LOADEX", module, "CONFIG", "echomq.none", "1"), ErrorReply)
    assert not is_loaded(connection)
    assert connection.execute("MODULE", "LOAD", module) == b"OK"


def test_rejected_if_client_command_is_disabled(module: str) -> None:
    with (
        valkey_server("--loadmodule", module, *_SERVER_ARGS, "--rename-command", "CLIENT", "") as server,
        RawConnection(server.unix_path) as connection,
    ):
        assert isinstance(connection.execute("MODULE", "UNLOAD", "echomq"), ErrorReply)
        assert "CLIENT LIST is unavailable. Restart the server" in log(server)
        assert is_loaded(connection)
