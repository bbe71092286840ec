"""Failover under load from a primary with the module to a replica without it."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from typing import cast

import pytest

from echomq.connector.dispatch import NATIVE_COMMANDS
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import ServerError
from echomq.protocol.keys import QueueKeys
from tests.faults.workload import Workload
from tests.fuzz.server import wait_for_replication
from tests.support.connection import RawConnection
from tests.support.errors import raises
from tests.support.servers import RealServer, valkey_server

STEPS = 1200
POLLS = 200_000
EVERY_STATE = {"pending", "active", "scheduled", "dead", "lanes"}


@contextmanager
def replicated_pair(module: str) -> Iterator[tuple[RealServer, RealServer]]:
    """Start a primary with the module and a replica without it."""
    with (
        valkey_server("--loadmodule", module, "--repl-diskless-sync-delay", "0", tcp=True) as primary,
        valkey_server("--replicaof", f"127.0.0.1 {primary.port}", tcp=True) as replica,
        RawConnection(replica.unix_path) as connection,
    ):
        wait_for_replication(connection)
        yield primary, replica


def catch_up(primary: RawConnection) -> None:
    """Wait for the replica. Write first, because WAIT covers only writes up to this connection's last one."""
    assert primary.execute("INCR", "{emq}:joined")
    assert primary.execute("WAIT", 1, 20_000) == 1


def differing_keys(one: RawConnection, other: RawConnection) -> list[bytes]:
    """Return the keys that differ, ignoring those with a TTL."""
    keys: set[bytes] = {
        *cast("list[bytes]", one.execute("KEYS", "*")),
        *cast("list[bytes]", other.execute("KEYS", "*")),
    }
    # The TTLs come first. A key that expires between the two digests would otherwise count as having no TTL.
    persistent = [one.execute("PTTL", key) in (-1, -2) and other.execute("PTTL", key) in (-1, -2) for key in keys]
    values = [[connection.execute("DEBUG", "DIGEST-VALUE", key) for key in keys] for connection in (one, other)]
    return [
        key
        for key, one, other, is_persistent in zip(keys, *values, persistent, strict=True)
        if is_persistent and one != other
    ]


def role(connection: RawConnection) -> bytes:
    return cast("list[bytes]", connection.execute("ROLE"))[0]


def states(connection: RawConnection, keys: QueueKeys) -> set[str]:
    """Return the states that currently have jobs."""
    sets = {"pending": keys.pending, "active": keys.active, "scheduled": keys.schedule, "dead": keys.dead}
    found = {name for name, key in sets.items() if connection.execute("ZCARD", key)}
    return found | ({"lanes"} if connection.execute("ZCARD", keys.lanes) else set())


def run_until_error(workload: Workload) -> None:
    """Run the workload until the server raises an error."""
    for _ in range(POLLS):
        workload.step()


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(2))
def test_failover_completes_every_job_exactly_once(keys: QueueKeys, seed: int, module: str) -> None:
    with ExitStack() as stack:
        primary, replica = stack.enter_context(replicated_pair(module))
        old, new = (stack.enter_context(RawConnection(s.unix_path)) for s in (primary, replica))
        client = stack.enter_context(SyncConnector(ConnectionOptions(url=primary.url)))
        workload = Workload(client, keys, Random(seed))
        workload.set_up(old)
        for number in range(STEPS):
            workload.step()
            if number % 200 == 199:
                catch_up(old)
                assert differing_keys(new, old) == [], f"the replica differs after {number} steps"
        stats = cast("bytes", old.execute("INFO", "commandstats")).decode().lower()
        assert all(f"cmdstat_emq.{name}:" in stats for name in NATIVE_COMMANDS), "a command was not used"

        while states(old, keys) != EVERY_STATE:
            workload.step()
        assert old.execute("FAILOVER") == b"OK"
        with raises(ServerError, code="READONLY"):
            run_until_error(workload)
        assert any(role(new) == b"master" for _ in range(POLLS))

        workload.client = stack.enter_context(SyncConnector(ConnectionOptions(url=replica.url)))
        for _ in range(200):
            workload.step()
        assert "emq." not in cast("bytes", new.execute("INFO", "commandstats")).decode().lower()
        workload.finish()
        assert workload.completed.keys() == workload.enqueued
        assert set(workload.completed.values()) == {1}
        assert new.execute("HGET", keys.metrics_completed, "count") == b"%d" % len(workload.enqueued)
        assert states(new, keys) == set()
        assert not cast("list[bytes]", new.execute("KEYS", keys.base + b"job:*[^t]"))
