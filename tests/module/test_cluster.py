"""While its slot moves from one node to another, a queue lies on both, and what a node lacks of it is not gone."""

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import cast

import pytest

from echomq.keys import QueueKeys, slot_of
from echomq.resp.reply import ErrorReply, Reply
from tests.harness.jobs import J1, J2, J3
from tests.harness.wire import Part, Wire
from tests.module.waiters import Asked, take_words, waiting
from tests.servers import RealServer, free_port, valkey_server

KEYS = QueueKeys("moving")
SETSLOT = ("CLUSTER", "SETSLOT", slot_of(KEYS.base))
LANE = KEYS.base + b"g:a:pending"
ROWS = [KEYS.job(job) for job in (J1, J2, J3)]
SETS = [KEYS.pending, KEYS.schedule, KEYS.active, KEYS.ring, KEYS.meta, LANE]
CALLS: dict[str, tuple[Part, ...]] = {
    "promote": ("EMQ.PROMOTE", KEYS.schedule, KEYS.pending, KEYS.base),
    "reap": ("EMQ.REAP", KEYS.active, KEYS.pending, KEYS.base),
    "gclaim": ("EMQ.GCLAIM", KEYS.ring, KEYS.active, KEYS.meta, KEYS.base, 1000),
    "extend_many": ("EMQ.EXTEND_MANY", KEYS.active, KEYS.base, 1000, J2, 1),
    "claim": ("EMQ.CLAIM", KEYS.pending, KEYS.active, KEYS.base, 1000),
    "take": take_words(KEYS, 1000, 1),
    "enqueue_many": ("EMQ.ENQUEUE_MANY", KEYS.pending, KEYS.base, J1, "again", "", ""),
}


@dataclass(frozen=True, slots=True)
class Cluster:
    """Two nodes, and a line to each. The source has all slots."""

    servers: list[RealServer]
    source: Wire
    target: Wire

    @contextmanager
    def moving(self, keys: list[bytes]) -> Iterator[None]:
        """The slot of the queue is on its way, and these keys have arrived."""
        source, target = (cast("bytes", name) for name in self.ask_both("CLUSTER", "MYID"))
        assert self.target.ask(*SETSLOT, "IMPORTING", source) == b"OK"
        assert self.source.ask(*SETSLOT, "MIGRATING", target) == b"OK"
        try:
            assert self.source.ask("MIGRATE", "127.0.0.1", self.servers[1].port, "", 0, 20_000, "KEYS", *keys) == b"OK"
            yield
        finally:
            self.ask_both(*SETSLOT, "STABLE")

    def ask_both(self, *words: Part) -> list[Reply]:
        return [self.source.ask(*words), self.target.ask(*words)]


@pytest.fixture(scope="module")
def nodes(module: str) -> Iterator[Cluster]:
    with ExitStack() as stack:
        servers, buses = [], []
        for _ in range(2):
            buses.append(free_port())
            settings = ("--loadmodule", module, "--cluster-enabled", "yes", "--cluster-port", str(buses[-1]))
            servers.append(stack.enter_context(valkey_server(*settings, tcp=True)))
        nodes = Cluster(servers, *(stack.enter_context(Wire(server.unix_path)) for server in servers))
        assert nodes.source.ask("CLUSTER", "ADDSLOTSRANGE", 0, 16383) == b"OK"
        assert nodes.source.ask("CLUSTER", "MEET", "127.0.0.1", servers[1].port, buses[1]) == b"OK"
        deadline = time.monotonic() + 30
        while not all(b"cluster_state:ok" in cast("bytes", told) for told in nodes.ask_both("CLUSTER", "INFO")):
            assert time.monotonic() < deadline, "the nodes do not meet"
            time.sleep(0.01)  # a cluster that forms gives no signal to wait for
        yield nodes


@pytest.fixture
def cluster(nodes: Cluster) -> Cluster:
    """The source has a job that is due, one whose lease has lapsed, one in a lane, and a ghost in the flat set."""
    nodes.ask_both("FLUSHALL")
    nodes.source.pipeline(
        [
            ["HSET", KEYS.job(J1), "state", "scheduled", "attempts", 0, "payload", "p"],
            ["HSET", KEYS.job(J2), "state", "active", "attempts", 1, "payload", "p"],
            ["HSET", KEYS.job(J3), "state", "pending", "attempts", 0, "payload", "p", "group", "a"],
            ["ZADD", KEYS.schedule, 1, J1],
            ["ZADD", KEYS.active, 1, J2],
            ["ZADD", LANE, 0, J3],
            ["ZADD", KEYS.pending, 0, "JOBghost"],
            ["RPUSH", KEYS.ring, "a"],
            ["HSET", KEYS.meta, "concurrency", 10],
        ]
    )
    return nodes


@pytest.mark.parametrize("name", CALLS)
@pytest.mark.parametrize("node", ["source", "target"])
def test_a_node_that_has_the_sets_and_not_the_rows_changes_nothing(cluster: Cluster, node: str, name: str) -> None:
    wire, moved = (cluster.source, ROWS) if node == "source" else (cluster.target, SETS)
    with cluster.moving(moved):
        before = cluster.ask_both("DEBUG", "DIGEST")
        assert wire.ask("ASKING") == b"OK"
        reply = wire.ask(*CALLS[name])
        assert cluster.ask_both("DEBUG", "DIGEST") == before
    assert isinstance(reply, ErrorReply)
    assert reply.word == "TRYAGAIN"


@pytest.mark.parametrize("name", CALLS)
def test_a_queue_whose_slot_rests_is_served(cluster: Cluster, name: str) -> None:
    assert not isinstance(cluster.source.ask(*CALLS[name]), ErrorReply)


def test_who_waits_is_served_while_the_slot_rests(cluster: Cluster) -> None:
    cluster.source.ask("DEL", KEYS.ring, KEYS.pending, KEYS.schedule, KEYS.active)
    with waiting(cluster.servers[0], KEYS, Asked()) as [waiter]:
        assert cluster.source.ask("ZADD", KEYS.pending, 0, J1) == 1
        assert waiter.answer().ids == [J1]


def test_who_is_woken_while_the_slot_moves_drops_no_job(cluster: Cluster) -> None:
    """No key is made in a slot that leaves. So it rests for a transaction, after which the caller is looked at."""
    cluster.source.ask("DEL", KEYS.ring, KEYS.pending, KEYS.schedule, KEYS.active)
    with waiting(cluster.servers[0], KEYS, Asked()) as [waiter], cluster.moving(ROWS):
        target = cast("bytes", cluster.target.ask("CLUSTER", "MYID"))
        cluster.source.ask(*SETSLOT, "STABLE")
        cluster.source.pipeline([["MULTI"], ["ZADD", KEYS.pending, 0, J1], [*SETSLOT, "MIGRATING", target], ["EXEC"]])
        assert cluster.source.ask("ZRANGE", KEYS.pending, 0, -1) == [J1]
        assert waiter.error().word == "TRYAGAIN"


def test_who_leaves_while_the_slot_moves_is_told_so(cluster: Cluster) -> None:
    cluster.source.ask("DEL", KEYS.ring, KEYS.pending, KEYS.schedule, KEYS.active)
    with waiting(cluster.servers[0], KEYS, Asked()) as [waiter], cluster.moving([KEYS.meta]):
        assert cluster.source.ask("CLIENT", "UNBLOCK", waiter.id) == 1
        assert waiter.error().word == "TRYAGAIN"
