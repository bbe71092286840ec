"""The C module's command metadata matches the transition catalog and the connector."""

import re
from collections.abc import Iterator
from typing import cast

import pytest

from echomq.connector.dispatch import NATIVE_COMMANDS
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.protocol import Claimed
from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.claim.calls import claim
from echomq.protocol.enqueue.calls import enqueue
from echomq.protocol.keys import QueueKeys
from tests.support.connection import RawConnection
from tests.support.jobs import J1, J2
from tests.support.module_body import documented_usage, native_commands
from tests.support.servers import RealServer, valkey_server
from tests.support.unloading import assert_server_survives, unload

NATIVE_TRANSITIONS = [transition for transition in TRANSITIONS if transition.name in NATIVE_COMMANDS]


@pytest.fixture
def connection(module_server: RealServer) -> Iterator[RawConnection]:
    with RawConnection(module_server.unix_path) as connection:
        yield connection


def test_connector_lists_exactly_the_native_commands(connection: RawConnection) -> None:
    assert native_commands(connection) == NATIVE_COMMANDS


@pytest.mark.parametrize("name", sorted(NATIVE_COMMANDS))
def test_command_declares_its_keys(connection: RawConnection, name: str) -> None:
    """ACLs and cluster routing rely on this. The base is not a key, although it determines the slot."""
    transition = next(transition for transition in NATIVE_TRANSITIONS if transition.name == name)
    keys = [f"key-{key}" for key in transition.keys]
    args = ["1"] * (len(transition.args) + len(transition.more_args))
    reply = connection.execute("COMMAND", "GETKEYS", f"EMQ.{name.upper()}", *keys, *args)
    assert reply == [key.encode() for key in keys if key != "key-base"]


@pytest.mark.parametrize("name", sorted(NATIVE_COMMANDS))
def test_command_docs_match_transition(connection: RawConnection, name: str) -> None:
    transition = next(transition for transition in NATIVE_TRANSITIONS if transition.name == name)
    words = re.sub(r"[\[\]]", "", documented_usage(connection, f"EMQ.{name.upper()}"))
    group = ["{" + " ".join(transition.more_args) + "}"] if transition.more_args else []
    assert words == " ".join([*transition.keys, *transition.args, *group])


def test_only_enqueue_commands_are_denied_when_out_of_memory(connection: RawConnection) -> None:
    for transition in NATIVE_TRANSITIONS:
        reply = cast("list[list[Reply]]", connection.execute("COMMAND", "INFO", f"EMQ.{transition.name.upper()}"))
        flags = cast("list[bytes]", reply[0][2])
        assert b"write" in flags
        assert (b"denyoom" in flags) == (transition.name in ("enqueue", "genqueue", "enqueue_many", "schedule"))


def test_connector_falls_back_to_lua_after_unload(keys: QueueKeys, module: str) -> None:
    with (
        valkey_server("--loadmodule", module, "--enable-module-command", "yes") as server,
        SyncConnector(ConnectionOptions(url=server.url)) as client,
        RawConnection(server.unix_path) as connection,
    ):
        client.run(enqueue(keys, J1, b"x"))
        client.run(enqueue(keys, J2, b"x"))
        assert "EMQ.ENQUEUE:calls=2" in _stats(connection)
        assert unload(connection) == b"OK"
        assert_server_survives(connection)
        verdicts = [client.run(claim(keys, lease_ms=1000)) for _ in range(2)]
        assert [verdict.job_id for verdict in verdicts if isinstance(verdict, Claimed)] == [J1, J2]
        assert connection.execute("MODULE", "LOAD", module) == b"OK"
    assert not any(isinstance(verdict, ErrorReply) for verdict in verdicts)


def _stats(connection: RawConnection) -> str:
    return cast("bytes", connection.execute("INFO", "commandstats")).decode().upper().replace("CALLS", "calls")
