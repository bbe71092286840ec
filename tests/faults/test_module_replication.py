"""The module replicates as built-in commands, so neither replicas nor the AOF need it."""

from collections.abc import Iterator

import pytest

from echomq.connector.dispatch import NATIVE_COMMANDS
from echomq.protocol import Completion
from echomq.protocol.ack.calls import complete_recorded
from echomq.protocol.call import ErrorReply
from echomq.protocol.claim.calls import claim
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Token
from tests.contract.samples import SAMPLES
from tests.module.helpers import RETENTION
from tests.support.case import Case
from tests.support.connection import RawConnection
from tests.support.features import needs
from tests.support.jobs import J1, J2, J3, PARENT
from tests.support.module_body import ModuleBody
from tests.support.servers import RealServer, valkey_server
from tests.support.state import HOUR

pytestmark = pytest.mark.slow


@pytest.fixture
def primary(module: str) -> Iterator[RealServer]:
    with valkey_server("--loadmodule", module, "--repl-diskless-sync-delay", "0", tcp=True, persistent=True) as server:
        yield server


@pytest.fixture
def replica(primary: RealServer) -> Iterator[RealServer]:
    with valkey_server("--replicaof", f"127.0.0.1 {primary.port}") as server:
        with RawConnection(primary.unix_path) as connection:
            assert connection.execute("SET", "{emq}:joined", "1") == b"OK"
            assert connection.execute("WAIT", 1, 10_000) == 1
        yield server


@needs("field_ttl")
def test_ttls_match_on_replica(primary: RealServer, replica: RealServer) -> None:
    """HSET clears a field's TTL and HINCRBY keeps it, so the replicated command must match the actual write."""
    body, keys = ModuleBody(primary.unix_path), QueueKeys("ttl")
    rows = [keys.job(J1), keys.job(J2)]
    fields = [(keys.metrics_completed, "count"), *[(row, name) for row in rows for name in ("attempts", "state")]]
    try:
        seed = Case(body, keys).seed().pending(J1).pending(J2, parent=PARENT.encode()).pending(J3).completed(3)
        seed.row(PARENT, state=b"awaiting_children").string(keys.job(PARENT) + b":dependencies", b"2")
        body.load(seed.state())
        for key, name in fields:
            assert body.connection.execute("HPEXPIRE", key, 900_000, "FIELDS", 1, name) == [1]
        assert body.connection.execute("PEXPIRE", keys.job(PARENT) + b":dependencies", 900_000) == 1
        completions = [complete_recorded(keys, [Completion(job, Token(1))], b"", RETENTION) for job in (J2, J3)]
        for call in (*[claim(keys, lease_ms=HOUR)] * 3, *completions):
            assert not isinstance(body.reply(call), ErrorReply)
        assert body.connection.execute("WAIT", 1, 10_000) == 1
        with RawConnection(replica.unix_path) as replica_connection:
            replica_connection.execute("SELECT", 9)
            field_expiries = [
                [connection.execute("HPEXPIRETIME", *field_args(key, name)) for key, name in fields]
                for connection in (body.connection, replica_connection)
            ]
            key_expiries = [
                connection.execute("PEXPIRETIME", keys.job(PARENT) + b":dependencies")
                for connection in (body.connection, replica_connection)
            ]
        assert field_expiries[0] == field_expiries[1]
        assert key_expiries[0] == key_expiries[1]
        assert key_expiries[0] != -1
    finally:
        body.flush()
        body.close()


def field_args(key: bytes, field: str) -> tuple[bytes | str | int, ...]:
    return (key, "FIELDS", 1, field)


def digest(connection: RawConnection) -> object:
    return connection.execute("DEBUG", "DIGEST")


def test_replica_and_aof_do_not_need_module(primary: RealServer, replica: RealServer, module: str) -> None:
    body = ModuleBody(primary.unix_path)
    ran: set[str] = set()
    try:
        with RawConnection(replica.unix_path) as replica_connection:
            for number, sample in enumerate(SAMPLES):
                case = Case(body, QueueKeys(f"q{number}"))
                seed, call = sample.build(case)
                if call.transition.name not in NATIVE_COMMANDS:
                    continue
                body.load(seed.state())
                body.reply(call)
                ran.add(call.transition.name)
                assert body.connection.execute("WAIT", 1, 10_000) == 1
                assert digest(replica_connection) == digest(body.connection), (
                    f"the replica differs after {call.description}"
                )
            with_module = digest(body.connection)
            assert replica_connection.execute("COMMAND", "INFO", "EMQ.CLAIM") == [None], (
                "the replica must not have the module"
            )
    finally:
        body.close()
    assert ran == NATIVE_COMMANDS, "a command has no sample"
    arguments, primary._arguments = (
        primary._arguments,
        tuple(arg for arg in primary._arguments if arg not in ("--loadmodule", module)),
    )
    try:
        primary.restart()
        with RawConnection(primary.unix_path) as restarted:
            assert restarted.execute("COMMAND", "INFO", "EMQ.CLAIM") == [None]
            assert digest(restarted) == with_module
    finally:
        primary._arguments = arguments
