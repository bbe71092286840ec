"""The commands are in the server's categories of rights, so `-@write` takes them from a user like any other write."""

import re
from collections.abc import Iterator

import pytest

from echomq.connector.dispatch import NATIVE_COMMANDS
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import NoPermissionError
from echomq.protocol.call import ErrorReply
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Taken
from echomq.protocol.transitions.claim import claim, take
from echomq.protocol.transitions.enqueue import enqueue
from tests.support.connection import RawConnection
from tests.support.features import needs
from tests.support.jobs import J1
from tests.support.servers import RealServer, valkey_server
from tests.support.unloading import unload

KEYS = QueueKeys("kinds")
FAST = {"enqueue", "genqueue", "claim", "gclaim", "wake", "complete", "retry", "release", "extend"}


@pytest.fixture(scope="module")
def server(module: str) -> Iterator[RealServer]:
    with valkey_server("--loadmodule", module, "--enable-module-command", "local") as server:
        yield server


@pytest.fixture
def admin(server: RealServer) -> Iterator[RawConnection]:
    with RawConnection(server.unix_path) as wire:
        yield wire
        wire.execute("FLUSHALL")
        wire.execute("ACL", "DELUSER", "guest")
        wire.execute("CONFIG", "RESETSTAT")


def guest(server: RealServer, admin: RawConnection, *rights: str) -> SyncConnector:
    """Connect as a user with these rights."""
    assert admin.execute("ACL", "SETUSER", "guest", "on", "nopass", *rights) == b"OK"
    return SyncConnector(ConnectionOptions(url=f"unix://guest:x@{server.unix_path}"))


def of_category(admin: RawConnection, category: str) -> set[str]:
    """Return the module's commands in a category."""
    named = admin.execute("ACL", "CAT", category)
    assert isinstance(named, list)
    names = {name.decode().lower() for name in named if isinstance(name, bytes)}
    return {name.removeprefix("emq.") for name in names if name.startswith("emq.")}


@needs("module_categories")
def test_each_command_is_in_its_categories(admin: RawConnection) -> None:
    assert of_category(admin, "write") == NATIVE_COMMANDS
    assert of_category(admin, "fast") == FAST
    assert of_category(admin, "slow") == NATIVE_COMMANDS - FAST
    assert of_category(admin, "blocking") == {"take"}


@needs("module_categories")
def test_who_may_not_write_runs_none_of_them_and_its_scripts_change_nothing(
    server: RealServer, admin: RawConnection
) -> None:
    with guest(server, admin, "~*", "+@all", "-@write") as client, pytest.raises(NoPermissionError):
        client.run(enqueue(KEYS, J1, b"x"))
    assert admin.execute("DBSIZE") == 0
    with RawConnection(server.unix_path) as wire:
        assert wire.execute("AUTH", "guest", "x") == b"OK"
        for name in sorted(NATIVE_COMMANDS):
            reply = wire.execute(f"EMQ.{name}")
            assert isinstance(reply, ErrorReply)
            assert reply.code == "NOPERM", name


@needs("module_categories")
def test_a_right_that_is_given_after_the_category_holds(server: RealServer, admin: RawConnection) -> None:
    with guest(server, admin, "~*", "+@all", "-@write", "+emq.enqueue") as client:
        client.run(enqueue(KEYS, J1, b"x"))
        with pytest.raises(NoPermissionError):
            client.run(claim(KEYS, lease_ms=1000))
    assert admin.execute("ZCARD", KEYS.pending) == 1


@needs("module_categories")
def test_who_may_not_wait_takes_by_the_script(server: RealServer, admin: RawConnection) -> None:
    with guest(server, admin, "~*", "+@all", "-@blocking") as client:
        client.run(enqueue(KEYS, J1, b"x"))
        taken = client.run(take(KEYS, lease_ms=1000, size=1))
        assert isinstance(taken, Taken)
        assert [claimed.job_id for claimed in taken.jobs] == [J1]
        client.run(claim(KEYS, lease_ms=1000))
    stats = admin.execute("INFO", "commandstats")
    assert isinstance(stats, bytes)
    assert set(re.findall(r"cmdstat_EMQ.(\w+):calls=[1-9]", stats.decode())) == {"ENQUEUE", "CLAIM"}


@needs("module_categories")
def test_a_user_with_a_category_does_not_keep_the_module_loaded(admin: RawConnection, module: str) -> None:
    assert admin.execute("ACL", "SETUSER", "guest", "on", "nopass", "~*", "+@all", "-@write") == b"OK"
    assert unload(admin) == b"OK"
    assert admin.execute("MODULE", "LOAD", module) == b"OK"
    refused = admin.execute("ACL", "DRYRUN", "guest", "EMQ.CLAIM", KEYS.pending, KEYS.active, KEYS.base, "1000")
    assert isinstance(refused, bytes)
    assert b"no permissions to run" in refused


@pytest.mark.parametrize("rights", [("%R~*", "+@all"), ("~*", "+@read")], ids=str)
def test_a_reader_of_any_server_runs_none_of_them(
    server: RealServer, admin: RawConnection, rights: tuple[str, ...]
) -> None:
    admin.execute("ACL", "SETUSER", "guest", "on", "nopass", *rights)
    call = enqueue(KEYS, J1, b"x")
    with RawConnection(server.unix_path) as wire:
        assert wire.execute("AUTH", "guest", "x") == b"OK"
        reply = wire.execute("EMQ.ENQUEUE", *call.keys, *call.args)
    assert isinstance(reply, ErrorReply)
    assert reply.code == "NOPERM"
    assert admin.execute("DBSIZE") == 0
