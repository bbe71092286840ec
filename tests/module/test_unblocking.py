"""EMQ.TAKE ... BLOCK: timeouts, disconnects, and callers that must not block."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from echomq.protocol.call import ErrorReply
from echomq.protocol.keys import QueueKeys
from tests.support.blocking_take import (
    BlockingTaker,
    TakeReply,
    TakeRequest,
    blocked_clients,
    blocked_takers,
    take_command,
    wait_for_blocked,
)
from tests.support.connection import CommandPart, RawConnection
from tests.support.jobs import J1, J2
from tests.support.servers import RealServer
from tests.support.unloading import assert_server_survives, unload

TAKE_ONE = TakeRequest()
_HOUR_MS = 3_600_000


def enqueue(connection: RawConnection, keys: QueueKeys, *jobs: bytes) -> None:
    for job in jobs:
        assert connection.execute("EMQ.ENQUEUE", b"%bjob:%b" % (keys.base, job), keys.pending, keys.wake, job, "x") == 1


# Timeouts


@pytest.mark.parametrize("paused", [False, True])
def test_times_out_after_block_ms(server: RealServer, connection: RawConnection, keys: QueueKeys, paused: bool) -> None:
    if paused:
        connection.execute("HSET", keys.meta, "paused", 1)
    with closing(BlockingTaker(server.unix_path)) as waiter:
        result = waiter.take(keys, TakeRequest(block_ms=50))
        assert result == TakeReply(b"paused" if paused else b"empty", result.waited_ms)
        assert 50 <= result.waited_ms < 20_000
        assert blocked_clients(connection) == 0
        enqueue(connection, keys, J1.encode())
        assert connection.execute("ZSCORE", keys.pending, J1) is not None, "a timed-out client was given a job"


def test_park_ms_limits_wait(server: RealServer, keys: QueueKeys) -> None:
    with closing(BlockingTaker(server.unix_path)) as waiter:
        result = waiter.take(keys, TakeRequest(park_ms=50))
    assert result == TakeReply(b"empty", result.waited_ms)
    assert result.waited_ms >= 50


@pytest.mark.slow
def test_park_ms_defaults_to_one_second(server: RealServer, keys: QueueKeys) -> None:
    with closing(BlockingTaker(server.unix_path)) as waiter:
        assert 1000 <= waiter.take(keys, TakeRequest(park_ms=b"")).waited_ms < 20_000


def test_paused_queue_ignores_park_ms(server: RealServer, connection: RawConnection, keys: QueueKeys) -> None:
    connection.execute("HSET", keys.meta, "paused", 1)
    with closing(BlockingTaker(server.unix_path)) as waiter:
        assert waiter.take(keys, TakeRequest(park_ms=1, block_ms=200)).waited_ms >= 200


@pytest.mark.parametrize("reason", ["jobs", "due", "corrupt", "more"])
def test_replies_immediately_with_something_to_report(connection: RawConnection, keys: QueueKeys, reason: str) -> None:
    match reason:
        case "jobs":
            enqueue(connection, keys, J1.encode())
        case "due":
            connection.execute("ZADD", keys.schedule, 1, J1)
        case "corrupt":
            connection.execute("SET", keys.job(J1), "not a hash")
            connection.execute("ZADD", keys.pending, 0, J1)
        case _:
            connection.execute("ZADD", keys.pending, *[part for n in range(200) for part in (n, n)])
    result = TakeReply.decode(connection.execute(*TAKE_ONE.command(keys)))
    assert result.waited_ms == 0
    assert next(name for name in ("jobs", "due", "corrupt", "more") if getattr(result, name)) == reason


# Arguments


@pytest.mark.parametrize("word", ["BLOCK", "block", "bLoCk"])
def test_block_keyword_is_case_insensitive(
    server: RealServer, connection: RawConnection, keys: QueueKeys, word: str
) -> None:
    with closing(BlockingTaker(server.unix_path)) as waiter:
        waiter.connection.send([take_command(keys, 60_000, 1, "", "", _HOUR_MS, "", word, _HOUR_MS)])
        wait_for_blocked(connection, 1)
        enqueue(connection, keys, J1.encode())
        assert waiter.receive().ids == [J1]


@pytest.mark.parametrize(
    "rest",
    [
        ("BLOCK",),
        ("BLOCK", 1, 1),
        ("BLOCKS", 1),
        ("", 1),
        (b"BLOC\0", 1),
        ("BLOCK", 0),
        ("BLOCK", -1),
        ("BLOCK", _HOUR_MS + 1),
        ("BLOCK", "01"),
        ("BLOCK", "1.5"),
        ("BLOCK", ""),
    ],
)
def test_rejects_invalid_block_arguments(
    connection: RawConnection, keys: QueueKeys, rest: tuple[CommandPart, ...]
) -> None:
    enqueue(connection, keys, J1.encode())
    reply = connection.execute(*take_command(keys, 60_000, 1, "", "", "", "", *rest))
    assert isinstance(reply, ErrorReply)
    assert "take takes the keys" in reply.text or "BLOCK must be an integer from 1 to 3600000" in reply.text
    assert connection.execute("ZCARD", keys.pending) == 1


def test_reply_without_block_omits_waited_ms(connection: RawConnection, keys: QueueKeys) -> None:
    assert connection.execute(*take_command(keys, 1000, 1, "", "", 777)) == [b"empty", 0, 0, 777, [], []]
    connection.execute("HSET", keys.meta, "paused", 1)
    assert connection.execute(*take_command(keys, 1000, 1)) == [b"paused"]


# Callers that must not block


def test_transaction_does_not_block(connection: RawConnection, keys: QueueKeys) -> None:
    take = TAKE_ONE.command(keys)
    enqueues = [("EMQ.ENQUEUE", keys.job(job), keys.pending, keys.wake, job, "x") for job in (J1, J2)]
    *_, replies = connection.pipeline([("MULTI",), take, *enqueues, take, take, take, ("EXEC",)])
    assert isinstance(replies, list)
    result = [TakeReply.decode(replies[position]) for position in (0, 3, 4, 5)]
    assert [reply.ids for reply in result] == [[], [J1], [J2], []]
    assert [reply.waited_ms for reply in result] == [-1, 0, 0, -1]
    assert result[-1].wait_ms > 0


def test_transaction_leaves_wakeup_tokens_of_paused_queue(connection: RawConnection, keys: QueueKeys) -> None:
    connection.execute("HSET", keys.meta, "paused", 1)
    connection.execute("LPUSH", keys.wake, 1)
    assert connection.pipeline([("MULTI",), TAKE_ONE.command(keys), ("EXEC",)])[-1] == [[b"paused", -1]]
    assert connection.execute("LLEN", keys.wake) == 1


def test_script_does_not_block(connection: RawConnection, keys: QueueKeys) -> None:
    args = TAKE_ONE.command(keys)
    result = TakeReply.decode(connection.execute("EVAL", "return redis.call(unpack(ARGV))", 0, *args))
    assert result == TakeReply(b"empty", -1, wait_ms=60_000)


@pytest.fixture
def restore_blocking(connection: RawConnection) -> Iterator[None]:
    """Turn `echomq.blocking` back on after the test."""
    yield
    assert connection.execute("CONFIG", "SET", "echomq.blocking", "yes") == b"OK"


@pytest.mark.usefixtures("restore_blocking")
def test_setting_disables_blocking_for_new_calls(
    server: RealServer, connection: RawConnection, keys: QueueKeys
) -> None:
    assert connection.execute("CONFIG", "GET", "echomq.blocking") == [b"echomq.blocking", b"yes"]
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        assert connection.execute("CONFIG", "SET", "echomq.blocking", "no") == b"OK"
        assert TakeReply.decode(connection.execute(*TAKE_ONE.command(keys))) == TakeReply(b"empty", -1, wait_ms=60_000)
        assert blocked_clients(connection) == 1, "clients that are already blocked must stay blocked"
        enqueue(connection, keys, J1.encode())
        assert waiter.receive().ids == [J1]


# Disconnects


@pytest.mark.parametrize("how", ["killed", "disconnected"])
def test_disconnected_client_takes_nothing(
    server: RealServer, connection: RawConnection, keys: QueueKeys, how: str
) -> None:
    with blocked_takers(server, keys, TAKE_ONE, TAKE_ONE) as (victim, waiter):
        if how == "killed":
            assert connection.execute("CLIENT", "KILL", "ID", victim.id) == 1
        else:
            victim.close()
        wait_for_blocked(connection, 1)
        enqueue(connection, keys, J1.encode())
        assert waiter.receive().ids == [J1]
    enqueue(connection, keys, J2.encode())
    assert connection.execute("ZCARD", keys.pending) == 1
    assert connection.execute("ZCARD", keys.active) == 1


def test_client_killed_in_enqueuing_transaction_takes_nothing(
    server: RealServer, connection: RawConnection, keys: QueueKeys
) -> None:
    with blocked_takers(server, keys, TAKE_ONE) as (victim,):
        command = ("EMQ.ENQUEUE", keys.job(J1), keys.pending, keys.wake, J1, "x")
        assert connection.pipeline([("MULTI",), ("CLIENT", "KILL", "ID", victim.id), command, ("EXEC",)])[-1] == [1, 1]
    assert connection.execute("ZCARD", keys.pending) == 1


@pytest.mark.parametrize("how", ["TIMEOUT", "ERROR"])
def test_client_unblock(server: RealServer, connection: RawConnection, keys: QueueKeys, how: str) -> None:
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        assert connection.execute("CLIENT", "UNBLOCK", waiter.id, how) == 1
        if how == "ERROR":
            assert waiter.receive_error().code == "UNBLOCKED"
        else:
            result = waiter.receive()
            assert result == TakeReply(b"empty", result.waited_ms)
        enqueue(connection, keys, J1.encode())
        waiter.send(keys)
        assert waiter.receive().ids == [J1]


# Keys and databases


def test_client_stays_blocked_when_keys_are_deleted(
    server: RealServer, connection: RawConnection, keys: QueueKeys
) -> None:
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        connection.execute("HSET", keys.meta, "x", 1)
        connection.execute("FLUSHALL")
        connection.execute("RPUSH", keys.ring, "PRT00000000001")
        connection.execute("DEL", keys.ring, keys.pending, keys.wake)
        connection.execute("FLUSHDB", "ASYNC")
        assert connection.execute("DEBUG", "RELOAD") == b"OK"
        assert not waiter.has_reply()
        enqueue(connection, keys, J1.encode())
        assert waiter.receive().ids == [J1]


@pytest.mark.parametrize("key", ["pending", "ring", "wake", "active", "meta", "paused", "schedule", "rota", "watch"])
def test_wrong_type_key_does_not_crash(
    server: RealServer, connection: RawConnection, keys: QueueKeys, key: str
) -> None:
    """A client that is woken gets a normal reply or WRONGTYPE. The others stay blocked."""
    name = keys.base + key.encode()
    with blocked_takers(server, keys, TAKE_ONE, TakeRequest(watcher="me")) as waiters:
        connection.execute("DEL", name)
        if key in ("pending", "active", "schedule"):
            connection.execute("RPUSH", name, "x")
        else:
            connection.execute("GEOADD", name, 1, 1, "x")
        command = ("EMQ.ENQUEUE", keys.job(J1), keys.base + b"pending", keys.wake, J1, "x")
        reply = connection.execute(*command)
        if isinstance(reply, ErrorReply):
            assert reply.code == "WRONGTYPE"
        connection.execute("PING")
        for waiter in waiters:
            if waiter.has_reply():
                result = waiter.connection.receive()
                assert isinstance(result, list) or (isinstance(result, ErrorReply) and result.code == "WRONGTYPE")
        connection.execute("DEL", name)
        assert connection.execute("PING") == b"PONG"


def test_databases_are_isolated(server: RealServer, connection: RawConnection, keys: QueueKeys) -> None:
    with (
        blocked_takers(server, keys, TAKE_ONE) as (in_db_0,),
        blocked_takers(server, keys, TAKE_ONE, db=3) as (in_db_3,),
    ):
        with RawConnection(server.unix_path) as other:
            other.execute("SELECT", 3)
            enqueue(other, keys, J1.encode())
            assert in_db_3.receive().ids == [J1]
            assert other.execute("ZCARD", keys.active) == 1
        assert not in_db_0.has_reply()
        assert connection.execute("EXISTS", keys.active) == 0
        enqueue(connection, keys, J2.encode())
        assert in_db_0.receive().ids == [J2]


def test_swapdb_wakes_client(server: RealServer, connection: RawConnection, keys: QueueKeys) -> None:
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        with RawConnection(server.unix_path) as other:
            other.execute("SELECT", 3)
            enqueue(other, keys, J1.encode())
        assert connection.execute("SWAPDB", 0, 3) == b"OK"
        assert waiter.receive().ids == [J1]
    assert connection.execute("ZCARD", keys.active) == 1


# Unloading


def test_unload_succeeds_once_no_client_is_blocked(
    server: RealServer, connection: RawConnection, keys: QueueKeys, module: str
) -> None:
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        error = connection.execute("MODULE", "UNLOAD", "echomq")
        assert isinstance(error, ErrorReply)
        assert "blocked" in error.text
        assert connection.execute("CONFIG", "SET", "echomq.blocking", "no") == b"OK"
        assert connection.execute("CLIENT", "UNBLOCK", waiter.id) == 1
        assert waiter.receive().status == b"empty"
        waiter.send(keys)
        assert waiter.receive().waited_ms == -1
    assert unload(connection) == b"OK"
    assert_server_survives(connection)
    assert "unknown command" in str(connection.execute(*TAKE_ONE.command(keys)))
    assert connection.execute("MODULE", "LOAD", module) == b"OK"
    assert connection.execute("CONFIG", "GET", "echomq.blocking") == [b"echomq.blocking", b"yes"]


def test_loadex_accepts_blocking_setting(
    server: RealServer, connection: RawConnection, keys: QueueKeys, module: str
) -> None:
    assert unload(connection) == b"OK"
    try:
        assert connection.execute("MODULE", "LOADEX", module, "CONFIG", "echomq.blocking", "no") == b"OK"
        assert TakeReply.decode(connection.execute(*TAKE_ONE.command(keys))).waited_ms == -1
    finally:
        unload(connection)
        assert connection.execute("MODULE", "LOAD", module) == b"OK"
