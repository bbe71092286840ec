"""Removing lanes from the ring matches Lua in result and cost, for any position and number of lanes.

Each lane holds one reaped job. Completing that job empties the lane, which removes it from the ring.
"""

from collections.abc import Iterator, Sequence
from typing import cast

import pytest

from echomq.protocol.ack.calls import COMPLETE_RECORDED
from echomq.protocol.call import Reply
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.scripts import load_script
from tests.support.connection import CommandPart, RawConnection
from tests.support.servers import valkey_server

NATIVE_QUEUE, LUA_QUEUE = QueueKeys("module"), QueueKeys("script")
_CHUNK = 5000
_NO_HISTORY = (0, 1, 1, 1, "")


@pytest.fixture
def connection(module: str) -> Iterator[RawConnection]:
    """A connection to a new server with AOF enabled."""
    args = ("--loadmodule", module, "--enable-debug-command", "yes", "--save", "", "--appendonly", "yes")
    with valkey_server(*args) as server, RawConnection(server.unix_path) as connection:
        yield connection


def job(number: int) -> JobId:
    return JobId(b"JOB%011d" % number)


def lane(number: int) -> bytes:
    return b"lane%d" % number


def fill(connection: RawConnection, keys: QueueKeys, ring: Sequence[int]) -> None:
    """Create lanes with one previously claimed job each, in this order on the ring."""
    lanes = sorted(set(ring))
    for start in range(0, len(lanes), _CHUNK):
        args: list[tuple[CommandPart, ...]] = []
        for number in lanes[start : start + _CHUNK]:
            row = ("payload", "x", "state", "pending", "attempts", 1, "group", lane(number))
            args.append(("HSET", keys.job(job(number)), *row))
            args.append(("ZADD", keys.base + b"g:%b:pending" % lane(number), 0, job(number)))
        names = [lane(number) for number in lanes[start : start + _CHUNK]]
        connection.pipeline([*args, ("ZADD", keys.base + b"lanes", *[part for name in names for part in (0, name)])])
    for start in range(0, len(ring), _CHUNK):
        connection.execute("RPUSH", keys.ring, *[lane(number) for number in ring[start : start + _CHUNK]])


def complete(connection: RawConnection, keys: QueueKeys, leaving: Sequence[int]) -> Reply:
    completions = [part for number in leaving for part in (job(number), 1, "", "")]
    if keys is NATIVE_QUEUE:
        return connection.execute("EMQ.COMPLETE_RECORDED", keys.active, keys.base, *_NO_HISTORY, *completions)
    return connection.execute(
        "EVAL", load_script(COMPLETE_RECORDED).text, 2, keys.active, keys.base, *_NO_HISTORY, *completions
    )


def server_time_us(connection: RawConnection, keys: QueueKeys, leaving: Sequence[int]) -> int:
    """Complete the jobs and return the server time in microseconds."""
    connection.execute("CONFIG", "RESETSTAT")
    complete(connection, keys, leaving)
    stats = cast("bytes", connection.execute("INFO", "commandstats")).lower()
    name = b"emq.complete_recorded" if keys is NATIVE_QUEUE else b"eval"
    return int(stats.split(b"cmdstat_%b:calls=1,usec=" % name)[1].split(b",")[0])


def ring_of(connection: RawConnection, keys: QueueKeys) -> Reply:
    return connection.execute("LRANGE", keys.ring, 0, -1)


LONG_RING = list(range(300))


@pytest.mark.parametrize(
    ("ring", "leaving"),
    [
        (list(range(20)), list(range(20))),
        (LONG_RING, LONG_RING),
        (LONG_RING, list(range(295, 300))),
        (LONG_RING, [0]),
        (LONG_RING, [0, 1, 150, 299]),
        (LONG_RING, [150, 3, 299, 7, 251, 249, 0, 298, 151]),
        (LONG_RING, list(range(0, 300, 2))),
        (LONG_RING + LONG_RING[::-1] + LONG_RING[:20], [0, 5, 19, 20, 150, 299, 298, 7]),
        (LONG_RING + LONG_RING[::-1] + LONG_RING[:20], [250, 150, 5]),
        ([number for number in LONG_RING for _ in range(3)], [299, 0, 1, 2, 3, 4, 5, 6, 7]),
    ],
    ids=["all", "all of many", "near", "far", "few", "more", "half", "twice", "twice and few", "thrice"],
)
def test_resulting_ring_matches_lua(connection: RawConnection, ring: list[int], leaving: list[int]) -> None:
    for keys in (NATIVE_QUEUE, LUA_QUEUE):
        fill(connection, keys, ring)
    replies = [complete(connection, keys, leaving) for keys in (NATIVE_QUEUE, LUA_QUEUE)]
    assert replies == [[b"completed"] * len(leaving)] * 2
    left = ring_of(connection, LUA_QUEUE)
    assert ring_of(connection, NATIVE_QUEUE) == left
    assert isinstance(left, list)
    assert len(left) == len(ring) - len(leaving)
    connection.execute("DEBUG", "LOADAOF")
    assert ring_of(connection, NATIVE_QUEUE) == left


def test_lane_missing_from_ring_removes_nothing_else(connection: RawConnection) -> None:
    for keys in (NATIVE_QUEUE, LUA_QUEUE):
        fill(connection, keys, LONG_RING)
        for number in (0, 10, 20):
            connection.execute("LREM", keys.ring, 0, lane(number))
        for leaving in ([0], [10, *range(30, 40)], list(range(20, 30))):
            assert complete(connection, keys, leaving) == [b"completed"] * len(leaving)
    assert ring_of(connection, NATIVE_QUEUE) == ring_of(connection, LUA_QUEUE)


@pytest.mark.extended
@pytest.mark.parametrize("count", [1, 4, 300])
def test_cost_is_comparable_to_lua(connection: RawConnection, count: int) -> None:
    """The worst case: the lanes are at the head, 20,000 entries from where the search starts."""
    connection.execute("CONFIG", "SET", "appendonly", "no")
    lanes = list(range(20_000))
    for keys in (NATIVE_QUEUE, LUA_QUEUE):
        fill(connection, keys, lanes)
    rounds = [lanes[start : start + count] for start in range(0, 5 * count, count)]
    module, script = (
        min(server_time_us(connection, keys, batch) for batch in rounds) for keys in (NATIVE_QUEUE, LUA_QUEUE)
    )
    assert module < 5 * script  # about equal, with a margin for noise
