"""What the server is told about the module's commands, and what the connector takes them to be."""

import re
from collections.abc import Iterator
from typing import cast

import pytest

from echomq.connector.dispatch import NATIVE_COMMANDS
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Claimed
from echomq.protocol.transitions.claim import claim
from echomq.protocol.transitions.enqueue import enqueue
from tests.support.connection import RawConnection
from tests.support.jobs import J1, J2
from tests.support.module_body import documented_usage, native_commands
from tests.support.servers import RealServer, valkey_server
from tests.support.unloading import assert_server_survives, unload

served = [transition for transition in TRANSITIONS if transition.name in NATIVE_COMMANDS]


@pytest.fixture
def wire(module_server: RealServer) -> Iterator[RawConnection]:
    with RawConnection(module_server.unix_path) as wire:
        yield wire


def test_the_connector_knows_exactly_the_commands_there_are(wire: RawConnection) -> None:
    assert native_commands(wire) == NATIVE_COMMANDS


@pytest.mark.parametrize("name", sorted(NATIVE_COMMANDS))
def test_a_command_says_which_keys_it_has(wire: RawConnection, name: str) -> None:
    """COMMAND GETKEYS, the access lists and a cluster go by that. The base is no key, but says the slot."""
    transition = next(transition for transition in served if transition.name == name)
    keys = [f"key-{key}" for key in transition.keys]
    args = ["1"] * (len(transition.args) + len(transition.more_args))
    told = wire.execute("COMMAND", "GETKEYS", f"EMQ.{name.upper()}", *keys, *args)
    assert told == [key.encode() for key in keys if key != "key-base"]


@pytest.mark.parametrize("name", sorted(NATIVE_COMMANDS))
def test_a_command_is_documented_by_the_names_of_its_transition(wire: RawConnection, name: str) -> None:
    transition = next(transition for transition in served if transition.name == name)
    words = re.sub(r"[\[\]]", "", documented_usage(wire, f"EMQ.{name.upper()}"))
    group = ["{" + " ".join(transition.more_args) + "}"] if transition.more_args else []
    waits = ["BLOCK block_ms"] if name == "take" else []  # a script cannot wait, so its transition does not have it
    assert words == " ".join([*transition.keys, *transition.args, *group, *waits])


def test_admission_alone_is_refused_by_a_full_server(wire: RawConnection) -> None:
    for transition in served:
        told = cast("list[list[Reply]]", wire.execute("COMMAND", "INFO", f"EMQ.{transition.name.upper()}"))
        flags = cast("list[bytes]", told[0][2])
        assert b"write" in flags
        assert (b"denyoom" in flags) == (transition.name in ("enqueue", "genqueue", "enqueue_many", "schedule"))


def test_the_connector_goes_on_by_scripts_when_the_module_is_unloaded(keys: QueueKeys, module: str) -> None:
    with (
        valkey_server("--loadmodule", module, "--enable-module-command", "yes") as server,
        SyncConnector(ConnectionOptions(url=server.url)) as client,
        RawConnection(server.unix_path) as wire,
    ):
        client.run(enqueue(keys, J1, b"x"))
        client.run(enqueue(keys, J2, b"x"))
        assert "EMQ.ENQUEUE:calls=2" in _stats(wire)
        assert unload(wire) == b"OK"
        assert_server_survives(wire)
        answers = [client.run(claim(keys, lease_ms=1000)) for _ in range(2)]
        assert [answer.job_id for answer in answers if isinstance(answer, Claimed)] == [J1, J2]
        assert wire.execute("MODULE", "LOAD", module) == b"OK"
    assert not any(isinstance(answer, ErrorReply) for answer in answers)


def _stats(wire: RawConnection) -> str:
    return cast("bytes", wire.execute("INFO", "commandstats")).decode().upper().replace("CALLS", "calls")
