"""Lanes leave the ring as by the script and in time of its order, wherever they stand and however many leave at once.

They leave here by late completions: each lane has one job, whose lease lapsed, so it waits again, and whoever held it
completes it.
"""

from collections.abc import Iterator, Sequence
from typing import cast

import pytest

from echomq.protocol.call import Reply
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.scripts import load_script
from echomq.protocol.transitions.ack import COMPLETE_MANY
from tests.support.connection import CommandPart, RawConnection
from tests.support.servers import valkey_server

BY_MODULE, BY_SCRIPT = QueueKeys("module"), QueueKeys("script")
_CHUNK = 5000


@pytest.fixture
def wire(module: str) -> Iterator[RawConnection]:
    """A line to a server of its own that writes an append-only file."""
    words = ("--loadmodule", module, "--enable-debug-command", "yes", "--save", "", "--appendonly", "yes")
    with valkey_server(*words) as server, RawConnection(server.unix_path) as wire:
        yield wire


def job(number: int) -> JobId:
    return JobId(b"JOB%011d" % number)


def lane(number: int) -> bytes:
    return b"lane%d" % number


def fill(wire: RawConnection, keys: QueueKeys, ring: Sequence[int]) -> None:
    """Make a queue of lanes with one job each, which was claimed once. The ring names them in this order."""
    lanes = sorted(set(ring))
    for at in range(0, len(lanes), _CHUNK):
        words: list[tuple[CommandPart, ...]] = []
        for number in lanes[at : at + _CHUNK]:
            row = ("payload", "x", "state", "pending", "attempts", 1, "group", lane(number))
            words.append(("HSET", keys.job(job(number)), *row))
            words.append(("ZADD", keys.base + b"g:%b:pending" % lane(number), 0, job(number)))
        names = [lane(number) for number in lanes[at : at + _CHUNK]]
        wire.pipeline([*words, ("ZADD", keys.base + b"lanes", *[part for name in names for part in (0, name)])])
    for at in range(0, len(ring), _CHUNK):
        wire.execute("RPUSH", keys.ring, *[lane(number) for number in ring[at : at + _CHUNK]])


def complete(wire: RawConnection, keys: QueueKeys, leaving: Sequence[int]) -> Reply:
    settlings = [part for number in leaving for part in (job(number), 1, "", "")]
    if keys is BY_MODULE:
        return wire.execute("EMQ.COMPLETE_MANY", keys.active, keys.base, *settlings)
    return wire.execute("EVAL", load_script(COMPLETE_MANY).text, 2, keys.active, keys.base, *settlings)


def spent_us(wire: RawConnection, keys: QueueKeys, leaving: Sequence[int]) -> int:
    """Return the server's own time for it."""
    wire.execute("CONFIG", "RESETSTAT")
    complete(wire, keys, leaving)
    stats = cast("bytes", wire.execute("INFO", "commandstats")).lower()
    name = b"emq.complete_many" if keys is BY_MODULE else b"eval"
    return int(stats.split(b"cmdstat_%b:calls=1,usec=" % name)[1].split(b",")[0])


def ring_of(wire: RawConnection, keys: QueueKeys) -> Reply:
    return wire.execute("LRANGE", keys.ring, 0, -1)


FAR = list(range(300))


@pytest.mark.parametrize(
    ("ring", "leaving"),
    [
        (list(range(20)), list(range(20))),
        (FAR, FAR),
        (FAR, list(range(295, 300))),
        (FAR, [0]),
        (FAR, [0, 1, 150, 299]),
        (FAR, [150, 3, 299, 7, 251, 249, 0, 298, 151]),
        (FAR, list(range(0, 300, 2))),
        (FAR + FAR[::-1] + FAR[:20], [0, 5, 19, 20, 150, 299, 298, 7]),
        (FAR + FAR[::-1] + FAR[:20], [250, 150, 5]),
        ([number for number in FAR for _ in range(3)], [299, 0, 1, 2, 3, 4, 5, 6, 7]),
    ],
    ids=["all", "all of many", "near", "far", "few", "more", "half", "twice", "twice and few", "thrice"],
)
def test_the_ring_is_what_the_script_leaves(wire: RawConnection, ring: list[int], leaving: list[int]) -> None:
    for keys in (BY_MODULE, BY_SCRIPT):
        fill(wire, keys, ring)
    replies = [complete(wire, keys, leaving) for keys in (BY_MODULE, BY_SCRIPT)]
    assert replies == [[b"completed"] * len(leaving)] * 2
    left = ring_of(wire, BY_SCRIPT)
    assert ring_of(wire, BY_MODULE) == left
    assert isinstance(left, list)
    assert len(left) == len(ring) - len(leaving)
    wire.execute("DEBUG", "LOADAOF")
    assert ring_of(wire, BY_MODULE) == left


def test_a_lane_that_does_not_stand_on_the_ring_is_looked_for_and_nothing_else_leaves(wire: RawConnection) -> None:
    for keys in (BY_MODULE, BY_SCRIPT):
        fill(wire, keys, FAR)
        for number in (0, 10, 20):
            wire.execute("LREM", keys.ring, 0, lane(number))
        for leaving in ([0], [10, *range(30, 40)], list(range(20, 30))):
            assert complete(wire, keys, leaving) == [b"completed"] * len(leaving)
    assert ring_of(wire, BY_MODULE) == ring_of(wire, BY_SCRIPT)


@pytest.mark.parametrize("leaves", [1, 4, 300])
def test_it_costs_the_server_no_other_order_than_the_script(wire: RawConnection, leaves: int) -> None:
    """Each lane stands at the head, which is farthest from where the search begins: 20 000 steps away."""
    wire.execute("CONFIG", "SET", "appendonly", "no")
    lanes = list(range(20_000))
    for keys in (BY_MODULE, BY_SCRIPT):
        fill(wire, keys, lanes)
    rounds = [lanes[at : at + leaves] for at in range(0, 5 * leaves, leaves)]
    module, script = (min(spent_us(wire, keys, each) for each in rounds) for keys in (BY_MODULE, BY_SCRIPT))
    assert module < 5 * script  # it is about as much; on a busy machine each may seem to take twice its time
