"""How waiting in EMQ.TAKE … BLOCK ends without a job, and who may not wait at all (docs/wire.md)."""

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

ONE = TakeRequest()
_HOUR_MS = 3_600_000


def put(wire: RawConnection, keys: QueueKeys, *jobs: bytes) -> None:
    """Admit jobs."""
    for job in jobs:
        assert wire.execute("EMQ.ENQUEUE", b"%bjob:%b" % (keys.base, job), keys.pending, keys.wake, job, "x") == 1


# --- time ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("paused", [False, True])
def test_the_time_is_over(server: RealServer, wire: RawConnection, keys: QueueKeys, paused: bool) -> None:
    if paused:
        wire.execute("HSET", keys.meta, "paused", 1)
    with blocked_takers(server, keys, TakeRequest(block_ms=50)) as (waiter,):
        told = waiter.receive()
        assert told == TakeReply(b"paused" if paused else b"empty", told.waited_ms)
        assert 50 <= told.waited_ms < 20_000
        assert blocked_clients(wire) == 0
        put(wire, keys, J1)
        assert wire.execute("ZSCORE", keys.pending, J1) is not None, "whoever waits no more was given a job"


def test_nobody_waits_longer_than_the_take_before_allows(server: RealServer, keys: QueueKeys) -> None:
    with blocked_takers(server, keys, TakeRequest(park_ms=50)) as (waiter,):
        told = waiter.receive()
    assert told == TakeReply(b"empty", told.waited_ms)
    assert told.waited_ms >= 50


def test_without_park_ms_nobody_waits_longer_than_a_second(server: RealServer, keys: QueueKeys) -> None:
    with blocked_takers(server, keys, TakeRequest(park_ms=b"")) as (waiter,):
        assert 1000 <= waiter.receive().waited_ms < 20_000


def test_in_a_paused_queue_the_caller_waits_as_long_as_it_asked(
    server: RealServer, wire: RawConnection, keys: QueueKeys
) -> None:
    wire.execute("HSET", keys.meta, "paused", 1)
    with blocked_takers(server, keys, TakeRequest(park_ms=1, block_ms=200)) as (waiter,):
        assert waiter.receive().waited_ms >= 200


@pytest.mark.parametrize("found", [b"taken", b"due", b"broken", b"more"])
def test_what_the_first_look_finds_is_answered_at_once(wire: RawConnection, keys: QueueKeys, found: bytes) -> None:
    match found:
        case b"taken":
            put(wire, keys, J1)
        case b"due":
            wire.execute("ZADD", keys.schedule, 1, J1)
        case b"broken":
            wire.execute("SET", keys.job(J1), "no hash")
            wire.execute("ZADD", keys.pending, 0, J1)
        case _:
            wire.execute("ZADD", keys.pending, *[part for n in range(200) for part in (n, n)])
    told = TakeReply.decode(wire.execute(*ONE.command(keys)))
    assert told.waited_ms == 0
    assert [bool(told.jobs), told.due, bool(told.corrupt), told.more].index(True) == [
        b"taken", b"due", b"broken", b"more"
    ].index(found)  # fmt: skip


# --- arguments -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("word", ["BLOCK", "block", "bLoCk"])
def test_the_word_in_any_case(server: RealServer, wire: RawConnection, keys: QueueKeys, word: str) -> None:
    with closing(BlockingTaker(server.unix_path)) as waiter:
        waiter.wire.send([take_command(keys, 60_000, 1, "", "", "", word, _HOUR_MS)])
        wait_for_blocked(wire, 1)
        put(wire, keys, J1)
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
def test_other_arguments_are_refused(wire: RawConnection, keys: QueueKeys, rest: tuple[CommandPart, ...]) -> None:
    put(wire, keys, J1)
    reply = wire.execute(*take_command(keys, 60_000, 1, "", "", "", *rest))
    assert isinstance(reply, ErrorReply)
    assert "take takes the keys" in reply.text or "BLOCK must be a whole number from 1 to 3600000" in reply.text
    assert wire.execute("ZCARD", keys.pending) == 1


def test_without_block_the_reply_is_as_ever(wire: RawConnection, keys: QueueKeys) -> None:
    assert wire.execute(*take_command(keys, 1000, 1, "", "", 777)) == [b"empty", 0, 0, 777, [], []]
    wire.execute("HSET", keys.meta, "paused", 1)
    assert wire.execute(*take_command(keys, 1000, 1)) == [b"paused"]


# --- who may not wait ------------------------------------------------------------------------------------------------


def test_a_transaction_does_not_wait(wire: RawConnection, keys: QueueKeys) -> None:
    asked = ONE.command(keys)
    put_two = [("EMQ.ENQUEUE", keys.job(job), keys.pending, keys.wake, job, "x") for job in (J1, J2)]
    *_, replies = wire.pipeline([("MULTI",), asked, *put_two, asked, asked, asked, ("EXEC",)])
    assert isinstance(replies, list)
    told = [TakeReply.decode(replies[place]) for place in (0, 3, 4, 5)]
    assert [answer.ids for answer in told] == [[], [J1], [J2], []]
    assert [answer.waited_ms for answer in told] == [-1, 0, 0, -1]
    assert told[-1].wait_ms > 0


def test_a_paused_queue_keeps_its_tokens_for_those_who_do_not_wait(wire: RawConnection, keys: QueueKeys) -> None:
    wire.execute("HSET", keys.meta, "paused", 1)
    wire.execute("LPUSH", keys.wake, 1)
    assert wire.pipeline([("MULTI",), ONE.command(keys), ("EXEC",)])[-1] == [[b"paused", -1]]
    assert wire.execute("LLEN", keys.wake) == 1


def test_a_script_does_not_wait(wire: RawConnection, keys: QueueKeys) -> None:
    words = ONE.command(keys)
    told = TakeReply.decode(wire.execute("EVAL", "return redis.call(unpack(ARGV))", 0, *words))
    assert told == TakeReply(b"empty", -1, wait_ms=60_000)


@pytest.fixture
def blocking(wire: RawConnection) -> Iterator[None]:
    """The setting is as it was afterwards."""
    yield
    assert wire.execute("CONFIG", "SET", "echomq.blocking", "yes") == b"OK"


@pytest.mark.usefixtures("blocking")
def test_the_setting_lets_nobody_wait_from_then_on(server: RealServer, wire: RawConnection, keys: QueueKeys) -> None:
    assert wire.execute("CONFIG", "GET", "echomq.blocking") == [b"echomq.blocking", b"yes"]
    with blocked_takers(server, keys, ONE) as (waiter,):
        assert wire.execute("CONFIG", "SET", "echomq.blocking", "no") == b"OK"
        assert TakeReply.decode(wire.execute(*ONE.command(keys))) == TakeReply(b"empty", -1, wait_ms=60_000)
        assert blocked_clients(wire) == 1, "whoever waits already is left to wait"
        put(wire, keys, J1)
        assert waiter.receive().ids == [J1]


# --- clients that go -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["killed", "disconnected"])
def test_a_caller_that_is_gone_takes_nothing(
    server: RealServer, wire: RawConnection, keys: QueueKeys, how: str
) -> None:
    with blocked_takers(server, keys, ONE, ONE) as (gone, waiter):
        if how == "killed":
            assert wire.execute("CLIENT", "KILL", "ID", gone.id) == 1
        else:
            gone.close()
        wait_for_blocked(wire, 1)
        put(wire, keys, J1)
        assert waiter.receive().ids == [J1]
    put(wire, keys, J2)
    assert wire.execute("ZCARD", keys.pending) == 1
    assert wire.execute("ZCARD", keys.active) == 1


def test_a_caller_that_is_killed_in_the_transaction_that_admits_takes_nothing(
    server: RealServer, wire: RawConnection, keys: QueueKeys
) -> None:
    with blocked_takers(server, keys, ONE) as (gone,):
        admission = ("EMQ.ENQUEUE", keys.job(J1), keys.pending, keys.wake, J1, "x")
        assert wire.pipeline([("MULTI",), ("CLIENT", "KILL", "ID", gone.id), admission, ("EXEC",)])[-1] == [1, 1]
    assert wire.execute("ZCARD", keys.pending) == 1


@pytest.mark.parametrize("how", ["TIMEOUT", "ERROR"])
def test_a_caller_that_an_operator_unblocks(server: RealServer, wire: RawConnection, keys: QueueKeys, how: str) -> None:
    with blocked_takers(server, keys, ONE) as (waiter,):
        assert wire.execute("CLIENT", "UNBLOCK", waiter.id, how) == 1
        if how == "ERROR":
            assert waiter.receive_error().code == "UNBLOCKED"
        else:
            told = waiter.receive()
            assert told == TakeReply(b"empty", told.waited_ms)
        put(wire, keys, J1)
        waiter.send(keys)
        assert waiter.receive().ids == [J1]


# --- keys and databases ----------------------------------------------------------------------------------------------


def test_whoever_waits_outlives_its_keys(server: RealServer, wire: RawConnection, keys: QueueKeys) -> None:
    with blocked_takers(server, keys, ONE) as (waiter,):
        wire.execute("HSET", keys.meta, "x", 1)
        wire.execute("FLUSHALL")
        wire.execute("RPUSH", keys.ring, "PRT00000000001")
        wire.execute("DEL", keys.ring, keys.pending, keys.wake)
        wire.execute("FLUSHDB", "ASYNC")
        assert wire.execute("DEBUG", "RELOAD") == b"OK"
        assert not waiter.has_reply()
        put(wire, keys, J1)
        assert waiter.receive().ids == [J1]


@pytest.mark.parametrize("key", ["pending", "ring", "wake", "active", "meta", "paused", "schedule", "rota", "watch"])
def test_a_key_of_another_type_is_an_answer_or_none(
    server: RealServer, wire: RawConnection, keys: QueueKeys, key: str
) -> None:
    """Whoever is looked at is told; a key whose coming nobody waits for tells nobody."""
    name = keys.base + key.encode()
    with blocked_takers(server, keys, ONE, TakeRequest(watcher="me")) as waiters:
        wire.execute("DEL", name)
        wire.execute("GEOADD", name, 1, 1, "x") if key not in ("pending", "active", "schedule") else wire.execute(
            "RPUSH", name, "x"
        )
        put_one = ("EMQ.ENQUEUE", keys.job(J1), keys.base + b"pending", keys.wake, J1, "x")
        reply = wire.execute(*put_one)
        if isinstance(reply, ErrorReply):
            assert reply.code == "WRONGTYPE"
        wire.execute("PING")
        for waiter in waiters:
            if waiter.has_reply():
                told = waiter.wire.receive()
                assert isinstance(told, list) or (isinstance(told, ErrorReply) and told.code == "WRONGTYPE")
        wire.execute("DEL", name)
        assert wire.execute("PING") == b"PONG"


def test_a_database_is_a_world_of_its_own(server: RealServer, wire: RawConnection, keys: QueueKeys) -> None:
    with blocked_takers(server, keys, ONE) as (here,), blocked_takers(server, keys, ONE, db=3) as (there,):
        with RawConnection(server.unix_path) as other:
            other.execute("SELECT", 3)
            put(other, keys, J1)
            assert there.receive().ids == [J1]
            assert other.execute("ZCARD", keys.active) == 1
        assert not here.has_reply()
        assert wire.execute("EXISTS", keys.active) == 0
        put(wire, keys, J2)
        assert here.receive().ids == [J2]


def test_databases_that_are_swapped(server: RealServer, wire: RawConnection, keys: QueueKeys) -> None:
    with blocked_takers(server, keys, ONE) as (waiter,):
        with RawConnection(server.unix_path) as other:
            other.execute("SELECT", 3)
            put(other, keys, J1)
        assert wire.execute("SWAPDB", 0, 3) == b"OK"
        assert waiter.receive().ids == [J1]
    assert wire.execute("ZCARD", keys.active) == 1


# --- unloading -------------------------------------------------------------------------------------------------------


def test_the_module_is_unloaded_when_nobody_waits(
    server: RealServer, wire: RawConnection, keys: QueueKeys, module: str
) -> None:
    with blocked_takers(server, keys, TakeRequest(block_ms=100)) as (waiter,):
        refusal = wire.execute("MODULE", "UNLOAD", "echomq")
        assert isinstance(refusal, ErrorReply)
        assert "blocked" in refusal.text
        assert wire.execute("CONFIG", "SET", "echomq.blocking", "no") == b"OK"
        assert waiter.receive().status == b"empty"
        waiter.send(keys)
        assert waiter.receive().waited_ms == -1
    assert unload(wire) == b"OK"
    assert_server_survives(wire)
    assert "unknown command" in str(wire.execute(*ONE.command(keys)))
    assert wire.execute("MODULE", "LOAD", module) == b"OK"
    assert wire.execute("CONFIG", "GET", "echomq.blocking") == [b"echomq.blocking", b"yes"]


def test_the_setting_may_be_given_at_load(
    server: RealServer, wire: RawConnection, keys: QueueKeys, module: str
) -> None:
    assert unload(wire) == b"OK"
    try:
        assert wire.execute("MODULE", "LOADEX", module, "CONFIG", "echomq.blocking", "no") == b"OK"
        assert TakeReply.decode(wire.execute(*ONE.command(keys))).waited_ms == -1
    finally:
        unload(wire)
        assert wire.execute("MODULE", "LOAD", module) == b"OK"
