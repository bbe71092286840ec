"""A primary with the module hands over to a replica without it, under load: scripts go on with jobs in every state."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from typing import cast

import pytest

from echomq.connector.dispatch import NATIVE_COMMANDS
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import ReadOnlyError
from echomq.protocol.call import ErrorReply
from echomq.protocol.keys import QueueKeys
from tests.faults.workload import Workload
from tests.fuzz.server import wait_for_replication
from tests.support.blocking_take import TakeRequest, wait_for_blocked
from tests.support.connection import RawConnection
from tests.support.servers import RealServer, valkey_server

STEPS = 1200
POLLS = 200_000
EVERY_STATE = {"pending", "active", "scheduled", "dead", "lanes"}


@contextmanager
def pair(module: str) -> Iterator[tuple[RealServer, RealServer]]:
    """A primary that has the module, and a replica that has not."""
    with (
        valkey_server("--loadmodule", module, "--repl-diskless-sync-delay", "0", tcp=True) as primary,
        valkey_server("--replicaof", f"127.0.0.1 {primary.port}", tcp=True) as replica,
        RawConnection(replica.unix_path) as wire,
    ):
        wait_for_replication(wire)
        yield primary, replica


def catch_up(primary: RawConnection) -> None:
    """Wait until the replica has everything: the server goes by the last write of this very connection."""
    assert primary.execute("INCR", "{emq}:joined")
    assert primary.execute("WAIT", 1, 20_000) == 1


def unlike(one: RawConnection, other: RawConnection) -> list[bytes]:
    """Return the keys that differ, but for what expires: one server may have forgotten it and the other not."""
    keys: set[bytes] = {
        *cast("list[bytes]", one.execute("KEYS", "*")),
        *cast("list[bytes]", other.execute("KEYS", "*")),
    }
    values = [[wire.execute("DEBUG", "DIGEST-VALUE", key) for key in keys] for wire in (one, other)]
    lasting = [one.execute("PTTL", key) in (-1, -2) and other.execute("PTTL", key) in (-1, -2) for key in keys]
    return [key for key, one, other, lasts in zip(keys, *values, lasting, strict=True) if lasts and one != other]


def role(wire: RawConnection) -> bytes:
    return cast("list[bytes]", wire.execute("ROLE"))[0]


def states(wire: RawConnection, keys: QueueKeys) -> set[str]:
    """Return in which states there are jobs."""
    sets = {"pending": keys.pending, "active": keys.active, "scheduled": keys.schedule, "dead": keys.dead}
    found = {name for name, key in sets.items() if wire.execute("ZCARD", key)}
    return found | ({"lanes"} if wire.execute("ZCARD", keys.lanes) else set())


def go_on(load: Workload) -> None:
    """Go on until the server lets nobody."""
    for _ in range(POLLS):
        load.step()


@pytest.mark.parametrize("seed", range(2))
def test_a_failover_under_load_loses_no_job_and_doubles_none(keys: QueueKeys, seed: int, module: str) -> None:
    with ExitStack() as stack:
        primary, replica = stack.enter_context(pair(module))
        old, new, idle = (stack.enter_context(RawConnection(s.unix_path)) for s in (primary, replica, primary))
        client = stack.enter_context(SyncConnector(ConnectionOptions(url=primary.url)))
        load = Workload(client, keys, Random(seed))
        load.begin(old)
        for number in range(STEPS):
            load.step()
            if number % 200 == 199:
                catch_up(old)
                assert unlike(new, old) == [], f"the replica differs after {number} steps"
        stats = cast("bytes", old.execute("INFO", "commandstats")).decode().lower()
        assert all(f"cmdstat_emq.{name}:" in stats for name in NATIVE_COMMANDS), "a command was not used"
        idle.send([TakeRequest(block_ms=60_000).command(QueueKeys("idle"))])
        wait_for_blocked(old, 1)

        while states(old, keys) != EVERY_STATE:
            load.step()
        assert old.execute("FAILOVER") == b"OK"
        with pytest.raises(ReadOnlyError):
            go_on(load)
        reply = idle.receive()
        assert isinstance(reply, ErrorReply)
        assert reply.code == "UNBLOCKED"
        assert any(role(new) == b"master" for _ in range(POLLS))

        load.client = stack.enter_context(SyncConnector(ConnectionOptions(url=replica.url)))
        for _ in range(200):
            load.step()
        assert "emq." not in cast("bytes", new.execute("INFO", "commandstats")).decode().lower()
        load.finish()
        assert load.completed.keys() == load.admitted
        assert set(load.completed.values()) == {1}
        assert new.execute("HGET", keys.metrics_completed, "count") == b"%d" % len(load.admitted)
        assert states(new, keys) == set()
        assert not cast("list[bytes]", new.execute("KEYS", keys.base + b"job:*[^t]"))
