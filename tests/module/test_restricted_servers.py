"""The module on servers that reject writes or evict keys."""

from collections.abc import Iterator
from random import Random
from typing import cast

import pytest

from echomq.connector.dispatch import NATIVE_COMMANDS
from echomq.protocol.call import Call, ErrorReply, Reply
from echomq.protocol.catalog import TRANSITIONS
from echomq.protocol.keys import QueueKeys
from tests.contract.samples import Sample
from tests.fuzz.calls import random_call
from tests.fuzz.server import wait_for_replication
from tests.module.helpers import NATIVE_SAMPLES
from tests.support.connection import RawConnection
from tests.support.module_body import ModuleBody
from tests.support.servers import RealServer, valkey_server

KEYS = QueueKeys("restricted")


@pytest.fixture(scope="module")
def server(module: str) -> Iterator[RealServer]:
    with valkey_server("--loadmodule", module, "--repl-diskless-sync-delay", "0", tcp=True) as server:
        yield server


def send(connection: RawConnection, call: Call[object]) -> Reply:
    return connection.execute(f"EMQ.{call.transition.name.upper()}", *call.keys, *call.args)


@pytest.mark.parametrize("sample", NATIVE_SAMPLES, ids=str)
@pytest.mark.sample(6)
def test_respects_min_replicas_to_write(body: ModuleBody, sample: Sample) -> None:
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


@pytest.mark.slow
def test_replica_rejects_commands(server: RealServer, body: ModuleBody, module: str) -> None:
    with (
        valkey_server("--loadmodule", module, "--replicaof", f"127.0.0.1 {server.port}") as replica_server,
        RawConnection(replica_server.unix_path) as replica,
    ):
        wait_for_replication(replica)
        replica.execute("SELECT", 9)
        for sample in NATIVE_SAMPLES:
            call = sample.load(body, KEYS)
            assert body.connection.execute("WAIT", 1, 10_000) == 1
            before = replica.execute("DEBUG", "DIGEST")
            reply = send(replica, call)
            assert isinstance(reply, ErrorReply)
            assert reply.code == "READONLY"
            assert replica.execute("DEBUG", "DIGEST") == before == body.connection.execute("DEBUG", "DIGEST")


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-random"])
def test_replica_stays_consistent_under_eviction(module: str, policy: str) -> None:
    """Any key may disappear between two commands."""
    rng = Random(policy)
    evicting = ("--maxmemory-policy", policy, "--repl-diskless-sync-delay", "0", "--maxmemory-samples", "10")
    with (
        valkey_server("--loadmodule", module, *evicting, tcp=True) as full,
        valkey_server("--replicaof", f"127.0.0.1 {full.port}") as replica_server,
        RawConnection(full.unix_path) as connection,
        RawConnection(replica_server.unix_path) as replica,
    ):
        wait_for_replication(replica)
        used = cast("bytes", connection.execute("INFO", "memory")).split(b"used_memory:")[1].split()[0]
        assert connection.execute("CONFIG", "SET", "maxmemory", int(used) + 300_000) == b"OK"
        transitions = [t for t in TRANSITIONS if t.name in NATIVE_COMMANDS]
        error_codes: set[str] = set()
        for number in range(6000):
            tokens = {b"JOB%02d" % n: b"%d" % rng.choice([1, 2, 3]) for n in range(8)}
            call = random_call(rng, transitions, tokens)
            reply = connection.execute(*call.command)
            error_codes.add(reply.code if isinstance(reply, ErrorReply) else "")
            connection.execute("SET", b"ballast:%d" % number, b"x" * 500)
        assert error_codes <= {"", "OOM", "ERR", "EMQDECLINE", "EMQSTALE", "EMQKIND", "WRONGTYPE"}
        assert b"evicted_keys:0\r" not in cast("bytes", connection.execute("INFO", "stats")), "nothing was evicted"
        assert connection.execute("CONFIG", "SET", "maxmemory", 0) == b"OK"
        assert connection.execute("WAIT", 1, 10_000) == 1
        assert connection.execute("DEBUG", "DIGEST") == replica.execute("DEBUG", "DIGEST")
