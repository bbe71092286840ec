"""A server that takes no writes takes none by the module; one that throws keys away is served while it does."""

from collections.abc import Iterator
from random import Random
from typing import cast

import pytest

from echomq.connector.dispatch import NATIVE_COMMANDS
from echomq.protocol.call import Call, ErrorReply, Reply
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.keys import QueueKeys
from tests.contract.samples import SAMPLES, Sample
from tests.fuzz.calls import random_call
from tests.fuzz.server import wait_for_replication
from tests.support.connection import RawConnection
from tests.support.module_body import ModuleBody
from tests.support.servers import RealServer, valkey_server

SERVED = [sample for sample in SAMPLES if sample.name.split()[0] in NATIVE_COMMANDS]
KEYS = QueueKeys("unwilling")


@pytest.fixture(scope="module")
def server(module: str) -> Iterator[RealServer]:
    with valkey_server("--loadmodule", module, "--repl-diskless-sync-delay", "0", tcp=True) as server:
        yield server


def send(wire: RawConnection, call: Call[object]) -> Reply:
    return wire.execute(f"EMQ.{call.transition.name.upper()}", *call.keys, *call.args)


@pytest.mark.parametrize("sample", SERVED, ids=str)
def test_a_server_that_lacks_replicas_takes_no_writes(body: ModuleBody, sample: Sample) -> None:
    call = sample.load(body, KEYS)
    before = body.dump()
    body.connection.execute("CONFIG", "SET", "min-replicas-to-write", "1")
    try:
        reply = send(body.connection, call)
    finally:
        body.connection.execute("CONFIG", "SET", "min-replicas-to-write", "0")
    assert isinstance(reply, ErrorReply)
    assert reply.code == "NOREPLICAS"
    assert body.dump() == before


def test_a_replica_takes_no_writes(server: RealServer, body: ModuleBody, module: str) -> None:
    with (
        valkey_server("--loadmodule", module, "--replicaof", f"127.0.0.1 {server.port}") as following,
        RawConnection(following.unix_path) as replica,
    ):
        wait_for_replication(replica)
        replica.execute("SELECT", 9)
        for sample in SERVED:
            call = sample.load(body, KEYS)
            assert body.connection.execute("WAIT", 1, 10_000) == 1
            before = replica.execute("DEBUG", "DIGEST")
            reply = send(replica, call)
            assert isinstance(reply, ErrorReply)
            assert reply.code == "READONLY"
            assert replica.execute("DEBUG", "DIGEST") == before == body.connection.execute("DEBUG", "DIGEST")


@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-random"])
def test_a_server_that_evicts_goes_on_and_its_replica_stays_equal(module: str, policy: str) -> None:
    """Any key of a queue may vanish between two commands: each finds a queue with damage, and does what it can."""
    rng = Random(policy)
    evicting = ("--maxmemory-policy", policy, "--repl-diskless-sync-delay", "0", "--maxmemory-samples", "10")
    with (
        valkey_server("--loadmodule", module, *evicting, tcp=True) as full,
        valkey_server("--replicaof", f"127.0.0.1 {full.port}") as following,
        RawConnection(full.unix_path) as wire,
        RawConnection(following.unix_path) as replica,
    ):
        wait_for_replication(replica)
        used = cast("bytes", wire.execute("INFO", "memory")).split(b"used_memory:")[1].split()[0]
        assert wire.execute("CONFIG", "SET", "maxmemory", int(used) + 300_000) == b"OK"
        transitions = [t for t in TRANSITIONS if t.name in NATIVE_COMMANDS]
        words: set[str] = set()
        for number in range(6000):
            known = {b"JOB%02d" % n: b"%d" % rng.choice([1, 2, 3]) for n in range(8)}
            call = random_call(rng, transitions, known)
            reply = wire.execute(*call.command)
            words.add(reply.code if isinstance(reply, ErrorReply) else "")
            wire.execute("SET", b"ballast:%d" % number, b"x" * 500)
        assert words <= {"", "OOM", "ERR", "EMQSTALE", "EMQKIND", "WRONGTYPE"}
        assert b"evicted_keys:0\r" not in cast("bytes", wire.execute("INFO", "stats")), "nothing was thrown away"
        assert wire.execute("CONFIG", "SET", "maxmemory", 0) == b"OK"
        assert wire.execute("WAIT", 1, 10_000) == 1
        assert wire.execute("DEBUG", "DIGEST") == replica.execute("DEBUG", "DIGEST")
