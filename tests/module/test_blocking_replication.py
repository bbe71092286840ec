"""Replication, persistence and failover of EMQ.TAKE ... BLOCK."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import cast

import pytest

from echomq.protocol.keys import QueueKeys
from tests.module.simulation import Simulation
from tests.support.blocking_take import BlockingTaker, TakeRequest, blocked_takers, wait_for_blocked
from tests.support.connection import CommandPart, RawConnection
from tests.support.jobs import J1, J2
from tests.support.servers import RealServer, valkey_server

TAKE_ONE = TakeRequest()


def _wait_for_replica(connection: RawConnection) -> None:
    """Wait for the replica. Write first, because WAIT covers only writes up to this connection's last one."""
    connection.execute("SET", "{emq}:joined", "1")
    assert connection.execute("WAIT", 1, 20_000) == 1


@pytest.mark.slow
def test_replica_and_aof_do_not_need_module(module: str, keys: QueueKeys) -> None:
    load_args = ("--loadmodule", module)
    with (
        valkey_server(*load_args, "--repl-diskless-sync-delay", "0", tcp=True, persistent=True) as primary,
        valkey_server("--replicaof", f"127.0.0.1 {primary.port}") as replica,
    ):
        with RawConnection(primary.unix_path) as connection, RawConnection(replica.unix_path) as replica_connection:
            _wait_for_replica(connection)
            with Simulation(primary, keys, Random(7), reliable_wakeups=False) as simulation:
                for _ in range(4):
                    simulation.add_worker(uses_blpop=False)
                for _ in range(150):
                    simulation.step()
                    simulation.process_replies()
                    _wait_for_replica(connection)
                    assert replica_connection.execute("DEBUG", "DIGEST") == connection.execute("DEBUG", "DIGEST"), (
                        simulation.history[-3:]
                    )
                assert simulation.completed > 10
            with_module = connection.execute("DEBUG", "DIGEST")
            assert replica_connection.execute("COMMAND", "INFO", "EMQ.TAKE") == [None], (
                "the replica must not have the module"
            )
        primary._arguments = tuple(arg for arg in primary._arguments if arg not in load_args)
        primary.restart()
        with RawConnection(primary.unix_path) as restarted:
            assert restarted.execute("COMMAND", "INFO", "EMQ.TAKE") == [None]
            assert restarted.execute("DEBUG", "DIGEST") == with_module


def _transactions(directory: Path) -> list[list[list[bytes]]]:
    """Parse the AOF and return the commands of each transaction."""
    (file,) = directory.glob("appendonlydir/*.incr.aof")
    transactions: list[list[list[bytes]]] = []
    args, index, is_open = file.read_bytes().split(b"\r\n"), 0, False
    while index < len(args) - 1:
        count = int(args[index][1:])
        command = [args[index + 2 + 2 * position] for position in range(count)]
        index += 1 + 2 * count
        if command == [b"MULTI"]:
            transactions.append([])
            is_open = True
        elif command == [b"EXEC"]:
            is_open = False
        elif is_open:
            transactions[-1].append(command)
    return transactions


@pytest.mark.parametrize("token", ["no token", "a token"])
def test_each_unblocked_take_is_one_transaction(module: str, keys: QueueKeys, token: str) -> None:
    with (
        valkey_server("--loadmodule", module, "--appendfsync", "always", persistent=True) as server,
        RawConnection(server.unix_path) as connection,
        blocked_takers(server, keys, TAKE_ONE, TAKE_ONE) as waiters,
    ):
        row = ("state", "pending", "attempts", 0, "payload", "x")
        connection.pipeline([("HSET", keys.job(job), *row) for job in (J1, J2)])
        connection.pipeline(
            [
                ("MULTI",),
                ("ZADD", keys.pending, 0, J1, 0, J2),
                ("LPUSH", keys.wake, 2) if token == "a token" else ("PING",),
                ("EXEC",),
            ]
        )
        assert [waiter.receive().ids for waiter in waiters] == [[J1], [J2]]
        takes = [item for item in _transactions(server.directory) if any(args[0] == b"ZREM" for args in item)]
    assert len(takes) == 2
    for take, job in zip(takes, (J1, J2), strict=True):
        assert [b"ZREM", keys.pending, job.encode()] in take
        assert [args[:2] for args in take if args[0] == b"HSET"] == [[b"HSET", keys.job(job)]]
        assert [args[::3] for args in take if args[0] == b"ZADD"] == [[b"ZADD", job.encode()]]
        assert any(args[0] in (b"LPOP", b"RPOP") for args in take) == (token == "a token")


def _enqueue(keys: QueueKeys) -> tuple[CommandPart, ...]:
    return ("EMQ.ENQUEUE", keys.job(J1), keys.pending, keys.wake, J1, "x")


@pytest.mark.parametrize("mode", ["WRITE", "ALL"])
def test_job_enqueued_with_client_pause_is_taken_afterwards(module: str, keys: QueueKeys, mode: str) -> None:
    """The server runs the callbacks of blocked clients during the pause, and would crash if they wrote."""
    with (
        valkey_server("--loadmodule", module, persistent=True) as server,
        RawConnection(server.unix_path) as connection,
        blocked_takers(server, keys, TAKE_ONE, TAKE_ONE) as waiters,
    ):
        args: list[tuple[CommandPart, ...]] = [("MULTI",), _enqueue(keys), ("CLIENT", "PAUSE", 300, mode), ("EXEC",)]
        assert connection.pipeline(args)[-1] == [1, b"OK"]
        assert [waiter.receive().status for waiter in waiters] == [b"empty", b"empty"]
        assert waiters[1].take(keys, TAKE_ONE).ids == [J1]


def _wait_for_promotion(connection: RawConnection) -> None:
    deadline = time.monotonic() + 20
    while b"role:master" not in cast("bytes", connection.execute("INFO", "replication")):
        assert time.monotonic() < deadline, "the replica was not promoted"


@contextmanager
def _replicated_pair(module: str) -> Iterator[tuple[RealServer, RawConnection, RealServer, RawConnection]]:
    """Yield a primary and its replica, each with a connection."""
    load_args = ("--loadmodule", module)
    with (
        valkey_server(*load_args, "--repl-diskless-sync-delay", "0", tcp=True) as old,
        valkey_server(*load_args, "--replicaof", f"127.0.0.1 {old.port}", tcp=True) as new,
        RawConnection(old.unix_path) as old_connection,
        RawConnection(new.unix_path) as new_connection,
    ):
        _wait_for_replica(old_connection)
        yield old, old_connection, new, new_connection


@pytest.mark.slow
@pytest.mark.parametrize("how", ["failover", "demotion"])
def test_demotion_unblocks_clients(module: str, keys: QueueKeys, how: str) -> None:
    with _replicated_pair(module) as (old, old_connection, new, new_connection):
        with blocked_takers(old, keys, TAKE_ONE) as (waiter,):
            if how == "failover":
                assert old_connection.execute("FAILOVER") == b"OK"
            else:
                assert new_connection.execute("REPLICAOF", "NO", "ONE") == b"OK"
                assert old_connection.execute("REPLICAOF", "127.0.0.1", new.port) == b"OK"
            assert waiter.receive_error().code == "UNBLOCKED"
        _wait_for_promotion(new_connection)
        with blocked_takers(new, keys, TAKE_ONE) as (waiter,):
            assert new_connection.execute(*_enqueue(keys)) == 1
            assert waiter.receive().ids == [J1]


@pytest.mark.slow
def test_job_enqueued_with_failover_is_taken_on_new_primary(module: str, keys: QueueKeys) -> None:
    with _replicated_pair(module) as (old, old_connection, new, new_connection):
        with blocked_takers(old, keys, TAKE_ONE) as (waiter,):
            assert old_connection.pipeline([("MULTI",), _enqueue(keys), ("FAILOVER",), ("EXEC",)])[-1] == [1, b"OK"]
            assert waiter.receive().status == b"empty"
        _wait_for_promotion(new_connection)
        waiter = BlockingTaker(new.unix_path)
        assert waiter.take(keys, TAKE_ONE).ids == [J1]
        waiter.close()


def test_replica_rejects_blocking_take(module: str, keys: QueueKeys) -> None:
    load_args = ("--loadmodule", module)
    with (
        valkey_server(*load_args, tcp=True) as primary,
        valkey_server(*load_args, "--replicaof", f"127.0.0.1 {primary.port}") as replica,
        RawConnection(replica.unix_path) as connection,
    ):
        waiter = BlockingTaker(replica.unix_path)
        waiter.send(keys)
        assert waiter.receive_error().code == "READONLY"
        waiter.close()
        wait_for_blocked(connection, 0)
