"""Module commands belong to ACL categories, so rules such as `-@write` apply to them."""

import re
from collections.abc import Iterator

import pytest

from echomq._utils.errors import NoPermissionError
from echomq.connector.dispatch import NATIVE_COMMANDS
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.protocol import Taken
from echomq.protocol.call import ErrorReply
from echomq.protocol.claim.calls import claim, take
from echomq.protocol.enqueue.calls import enqueue
from echomq.protocol.keys import QueueKeys
from tests.support.connection import RawConnection
from tests.support.features import needs
from tests.support.jobs import J1
from tests.support.servers import RealServer, valkey_server
from tests.support.unloading import unload

KEYS = QueueKeys("kinds")
FAST = {"enqueue", "genqueue", "claim"}


@pytest.fixture(scope="module")
def server(module: str) -> Iterator[RealServer]:
    with valkey_server("--loadmodule", module, "--enable-module-command", "local") as server:
        yield server


@pytest.fixture
def admin(server: RealServer) -> Iterator[RawConnection]:
    with RawConnection(server.unix_path) as connection:
        yield connection
        connection.execute("FLUSHALL")
        connection.execute("ACL", "DELUSER", "guest")
        connection.execute("CONFIG", "RESETSTAT")


def connect_guest(server: RealServer, admin: RawConnection, *rules: str) -> SyncConnector:
    """Connect as a user with these ACL rules."""
    assert admin.execute("ACL", "SETUSER", "guest", "on", "nopass", *rules) == b"OK"
    return SyncConnector(ConnectionOptions(url=f"unix://guest:x@{server.unix_path}"))


def commands_in(admin: RawConnection, category: str) -> set[str]:
    """Return the module's commands in a category."""
    members = admin.execute("ACL", "CAT", category)
    assert isinstance(members, list)
    names = {name.decode().lower() for name in members if isinstance(name, bytes)}
    return {name.removeprefix("emq.") for name in names if name.startswith("emq.")}


@needs("module_categories")
def test_command_categories(admin: RawConnection) -> None:
    assert commands_in(admin, "write") == NATIVE_COMMANDS
    assert commands_in(admin, "fast") == FAST
    assert commands_in(admin, "slow") == NATIVE_COMMANDS - FAST
    assert commands_in(admin, "blocking") == set()


@needs("module_categories")
def test_denying_write_denies_all_commands(server: RealServer, admin: RawConnection) -> None:
    with connect_guest(server, admin, "~*", "+@all", "-@write") as client, pytest.raises(NoPermissionError):
        client.run(enqueue(KEYS, J1, b"x"))
    assert admin.execute("DBSIZE") == 0
    with RawConnection(server.unix_path) as connection:
        assert connection.execute("AUTH", "guest", "x") == b"OK"
        for name in sorted(NATIVE_COMMANDS):
            reply = connection.execute(f"EMQ.{name}")
            assert isinstance(reply, ErrorReply)
            assert reply.code == "NOPERM", name


@needs("module_categories")
def test_explicit_grant_overrides_category(server: RealServer, admin: RawConnection) -> None:
    with connect_guest(server, admin, "~*", "+@all", "-@write", "+emq.enqueue") as client:
        client.run(enqueue(KEYS, J1, b"x"))
        with pytest.raises(NoPermissionError):
            client.run(claim(KEYS, lease_ms=1000))
    assert admin.execute("ZCARD", KEYS.pending) == 1


@needs("module_categories")
def test_denied_take_uses_lua(server: RealServer, admin: RawConnection) -> None:
    with connect_guest(server, admin, "~*", "+@all", "-emq.take") as client:
        client.run(enqueue(KEYS, J1, b"x"))
        taken = client.run(take(KEYS, lease_ms=1000, size=1))
        assert isinstance(taken, Taken)
        assert [claimed.job_id for claimed in taken.jobs] == [J1]
        client.run(claim(KEYS, lease_ms=1000))
    stats = admin.execute("INFO", "commandstats")
    assert isinstance(stats, bytes)
    assert set(re.findall(r"cmdstat_EMQ.(\w+):calls=[1-9]", stats.decode())) == {"ENQUEUE", "CLAIM"}


@needs("module_categories")
def test_category_rule_survives_module_reload(admin: RawConnection, module: str) -> None:
    assert admin.execute("ACL", "SETUSER", "guest", "on", "nopass", "~*", "+@all", "-@write") == b"OK"
    assert unload(admin) == b"OK"
    assert admin.execute("MODULE", "LOAD", module) == b"OK"
    denial = admin.execute("ACL", "DRYRUN", "guest", "EMQ.CLAIM", KEYS.pending, KEYS.active, KEYS.base, "1000")
    assert isinstance(denial, bytes)
    assert b"no permissions to run" in denial


@pytest.mark.parametrize("rules", [("%R~*", "+@all"), ("~*", "+@read")], ids=str)
def test_read_only_user_is_denied_on_every_server(
    server: RealServer, admin: RawConnection, rules: tuple[str, ...]
) -> None:
    admin.execute("ACL", "SETUSER", "guest", "on", "nopass", *rules)
    call = enqueue(KEYS, J1, b"x")
    with RawConnection(server.unix_path) as connection:
        assert connection.execute("AUTH", "guest", "x") == b"OK"
        reply = connection.execute("EMQ.ENQUEUE", *call.keys, *call.args)
    assert isinstance(reply, ErrorReply)
    assert reply.code == "NOPERM"
    assert admin.execute("DBSIZE") == 0
