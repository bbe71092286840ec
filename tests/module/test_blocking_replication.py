"""What EMQ.TAKE … BLOCK writes for those who wait reaches replicas and the append-only file as core commands."""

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

ONE = TakeRequest()


def _await_replica(wire: RawConnection) -> None:
    """Return when the replica has all that was written up to here: WAIT is for what the own line has written."""
    wire.execute("SET", "{emq}:joined", "1")
    assert wire.execute("WAIT", 1, 20_000) == 1


def test_a_replica_and_the_append_only_file_need_no_module(module: str, keys: QueueKeys) -> None:
    loads = ("--loadmodule", module)
    with (
        valkey_server(*loads, "--repl-diskless-sync-delay", "0", tcp=True, persistent=True) as primary,
        valkey_server("--replicaof", f"127.0.0.1 {primary.port}") as replica,
    ):
        with RawConnection(primary.unix_path) as wire, RawConnection(replica.unix_path) as copy:
            _await_replica(wire)
            with Simulation(primary, keys, Random(7), exact=False) as program:
                for _ in range(4):
                    program.hire(on_list=False)
                for _ in range(150):
                    program.step()
                    program.settle()
                    _await_replica(wire)
                    assert copy.execute("DEBUG", "DIGEST") == wire.execute("DEBUG", "DIGEST"), program.done[-3:]
                assert program.completed > 10
            with_module = wire.execute("DEBUG", "DIGEST")
            assert copy.execute("COMMAND", "INFO", "EMQ.TAKE") == [None], "the replica has it too, so nothing was shown"
        primary._arguments = tuple(word for word in primary._arguments if word not in loads)
        primary.restart()
        with RawConnection(primary.unix_path) as alone:
            assert alone.execute("COMMAND", "INFO", "EMQ.TAKE") == [None]
            assert alone.execute("DEBUG", "DIGEST") == with_module


def _transactions(directory: Path) -> list[list[list[bytes]]]:
    """Return the transactions of the append-only file: the commands of each."""
    (file,) = directory.glob("appendonlydir/*.incr.aof")
    found: list[list[list[bytes]]] = []
    words, at, is_open = file.read_bytes().split(b"\r\n"), 0, False
    while at < len(words) - 1:
        count = int(words[at][1:])
        command = [words[at + 2 + 2 * place] for place in range(count)]
        at += 1 + 2 * count
        if command == [b"MULTI"]:
            found.append([])
            is_open = True
        elif command == [b"EXEC"]:
            is_open = False
        elif is_open:
            found[-1].append(command)
    return found


@pytest.mark.parametrize("token", ["no token", "a token"])
def test_each_take_of_one_who_waits_is_one_transaction(module: str, keys: QueueKeys, token: str) -> None:
    with (
        valkey_server("--loadmodule", module, "--appendfsync", "always", persistent=True) as server,
        RawConnection(server.unix_path) as wire,
        blocked_takers(server, keys, ONE, ONE) as waiters,
    ):
        row = ("state", "pending", "attempts", 0, "payload", "x")
        wire.pipeline([("HSET", keys.job(job), *row) for job in (J1, J2)])
        wire.pipeline(
            [
                ("MULTI",),
                ("ZADD", keys.pending, 0, J1, 0, J2),
                ("LPUSH", keys.wake, 2) if token == "a token" else ("PING",),
                ("EXEC",),
            ]
        )
        assert [waiter.receive().ids for waiter in waiters] == [[J1], [J2]]
        takes = [each for each in _transactions(server.directory) if any(words[0] == b"ZREM" for words in each)]
    assert len(takes) == 2
    for take, job in zip(takes, (J1, J2), strict=True):
        assert [b"ZREM", keys.pending, job] in take
        assert [words[:2] for words in take if words[0] == b"HSET"] == [[b"HSET", keys.job(job)]]
        assert [words[::3] for words in take if words[0] == b"ZADD"] == [[b"ZADD", job]]
        assert any(words[0] in (b"LPOP", b"RPOP") for words in take) == (token == "a token")


def _enqueue(keys: QueueKeys) -> tuple[CommandPart, ...]:
    return ("EMQ.ENQUEUE", keys.job(J1), keys.pending, keys.wake, J1, "x")


@pytest.mark.parametrize("mode", ["WRITE", "ALL"])
def test_a_job_of_the_transaction_that_pauses_writes_is_taken_when_the_pause_ends(
    module: str, keys: QueueKeys, mode: str
) -> None:
    """The server looks after those who wait at once, and falls over whatever is written for them then."""
    with (
        valkey_server("--loadmodule", module, persistent=True) as server,
        RawConnection(server.unix_path) as wire,
        blocked_takers(server, keys, ONE, ONE) as waiters,
    ):
        words: list[tuple[CommandPart, ...]] = [("MULTI",), _enqueue(keys), ("CLIENT", "PAUSE", 300, mode), ("EXEC",)]
        assert wire.pipeline(words)[-1] == [1, b"OK"]
        assert [waiter.receive().status for waiter in waiters] == [b"empty", b"empty"]
        assert waiters[1].take(keys, ONE).ids == [J1]


def _await_primary(wire: RawConnection) -> None:
    deadline = time.monotonic() + 20
    while b"role:master" not in cast("bytes", wire.execute("INFO", "replication")):
        assert time.monotonic() < deadline, "the replica does not take over"


@contextmanager
def _successors(module: str) -> Iterator[tuple[RealServer, RawConnection, RealServer, RawConnection]]:
    """Give a primary and the replica that can take its place, each with a line to it."""
    loads = ("--loadmodule", module)
    with (
        valkey_server(*loads, "--repl-diskless-sync-delay", "0", tcp=True) as old,
        valkey_server(*loads, "--replicaof", f"127.0.0.1 {old.port}", tcp=True) as new,
        RawConnection(old.unix_path) as before,
        RawConnection(new.unix_path) as after,
    ):
        _await_replica(before)
        yield old, before, new, after


@pytest.mark.parametrize("how", ["failover", "demotion"])
def test_a_server_that_is_a_replica_from_now_on_sends_away_whoever_waits(
    module: str, keys: QueueKeys, how: str
) -> None:
    with _successors(module) as (old, before, new, after):
        with blocked_takers(old, keys, ONE) as (waiter,):
            if how == "failover":
                assert before.execute("FAILOVER") == b"OK"
            else:
                assert after.execute("REPLICAOF", "NO", "ONE") == b"OK"
                assert before.execute("REPLICAOF", "127.0.0.1", new.port) == b"OK"
            assert waiter.receive_error().code == "UNBLOCKED"
        _await_primary(after)
        with blocked_takers(new, keys, ONE) as (waiter,):
            assert after.execute(*_enqueue(keys)) == 1
            assert waiter.receive().ids == [J1]


def test_a_job_of_the_transaction_that_hands_over_is_taken_at_the_new_primary(module: str, keys: QueueKeys) -> None:
    with _successors(module) as (old, before, new, after):
        with blocked_takers(old, keys, ONE) as (waiter,):
            assert before.pipeline([("MULTI",), _enqueue(keys), ("FAILOVER",), ("EXEC",)])[-1] == [1, b"OK"]
            assert waiter.receive().status == b"empty"
        _await_primary(after)
        waiter = BlockingTaker(new.unix_path)
        assert waiter.take(keys, ONE).ids == [J1]
        waiter.close()


def test_a_replica_lets_nobody_wait(module: str, keys: QueueKeys) -> None:
    loads = ("--loadmodule", module)
    with (
        valkey_server(*loads, tcp=True) as primary,
        valkey_server(*loads, "--replicaof", f"127.0.0.1 {primary.port}") as replica,
        RawConnection(replica.unix_path) as wire,
    ):
        waiter = BlockingTaker(replica.unix_path)
        waiter.send(keys)
        assert waiter.receive_error().code == "READONLY"
        waiter.close()
        wait_for_blocked(wire, 0)
