"""While its slot moves from one node to another, a queue lies on both, and what a node lacks of it is not gone."""

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import cast

import pytest

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.keys import QueueKeys, key_slot
from tests.support.blocking_take import TakeRequest, blocked_takers, take_command
from tests.support.connection import CommandPart, RawConnection
from tests.support.jobs import J1, J2, J3
from tests.support.servers import RealServer, free_port, valkey_server

KEYS = QueueKeys("moving")
SETSLOT = ("CLUSTER", "SETSLOT", key_slot(KEYS.base))
LANE = KEYS.base + b"g:a:pending"
ROWS = [KEYS.job(job) for job in (J1, J2, J3)]
SETS = [KEYS.pending, KEYS.schedule, KEYS.active, KEYS.ring, KEYS.meta, LANE]
CALLS: dict[str, tuple[CommandPart, ...]] = {
    "promote": ("EMQ.PROMOTE", KEYS.schedule, KEYS.pending, KEYS.base),
    "reap": ("EMQ.REAP", KEYS.active, KEYS.pending, KEYS.base),
    "gclaim": ("EMQ.GCLAIM", KEYS.ring, KEYS.active, KEYS.meta, KEYS.base, 1000),
    "extend_many": ("EMQ.EXTEND_MANY", KEYS.active, KEYS.base, 1000, J2, 1),
    "claim": ("EMQ.CLAIM", KEYS.pending, KEYS.active, KEYS.base, 1000),
    "take": take_command(KEYS, 1000, 1),
    "enqueue_many": ("EMQ.ENQUEUE_MANY", KEYS.pending, KEYS.base, J1, "again", "", ""),
}


@dataclass(frozen=True, slots=True)
class Cluster:
    """Two nodes, and a line to each. The source has all slots."""

    servers: list[RealServer]
    source: RawConnection
    target: RawConnection

    @contextmanager
    def moving(self, keys: list[bytes]) -> Iterator[None]:
        """The slot of the queue is on its way, and these keys have arrived."""
        source, target = (cast("bytes", name) for name in self.ask_both("CLUSTER", "MYID"))
        assert self.target.execute(*SETSLOT, "IMPORTING", source) == b"OK"
        assert self.source.execute(*SETSLOT, "MIGRATING", target) == b"OK"
        try:
            assert (
                self.source.execute("MIGRATE", "127.0.0.1", self.servers[1].port, "", 0, 20_000, "KEYS", *keys) == b"OK"
            )
            yield
        finally:
            self.ask_both(*SETSLOT, "STABLE")

    def ask_both(self, *words: CommandPart) -> list[Reply]:
        return [self.source.execute(*words), self.target.execute(*words)]


@pytest.fixture(scope="module")
def nodes(module: str) -> Iterator[Cluster]:
    with ExitStack() as stack:
        servers, buses = [], []
        for _ in range(2):
            buses.append(free_port())
            settings = ("--loadmodule", module, "--cluster-enabled", "yes", "--cluster-port", str(buses[-1]))
            servers.append(stack.enter_context(valkey_server(*settings, tcp=True)))
        nodes = Cluster(servers, *(stack.enter_context(RawConnection(server.unix_path)) for server in servers))
        assert nodes.source.execute("CLUSTER", "ADDSLOTSRANGE", 0, 16383) == b"OK"
        assert nodes.source.execute("CLUSTER", "MEET", "127.0.0.1", servers[1].port, buses[1]) == b"OK"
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
        assert wire.execute("ASKING") == b"OK"
        reply = wire.execute(*CALLS[name])
        assert cluster.ask_both("DEBUG", "DIGEST") == before
    assert isinstance(reply, ErrorReply)
    assert reply.code == "TRYAGAIN"


@pytest.mark.parametrize("name", CALLS)
def test_a_queue_whose_slot_rests_is_served(cluster: Cluster, name: str) -> None:
    assert not isinstance(cluster.source.execute(*CALLS[name]), ErrorReply)


def test_who_waits_is_served_while_the_slot_rests(cluster: Cluster) -> None:
    cluster.source.execute("DEL", KEYS.ring, KEYS.pending, KEYS.schedule, KEYS.active)
    with blocked_takers(cluster.servers[0], KEYS, TakeRequest()) as [waiter]:
        assert cluster.source.execute("ZADD", KEYS.pending, 0, J1) == 1
        assert waiter.receive().ids == [J1]


def test_who_is_woken_while_the_slot_moves_drops_no_job(cluster: Cluster) -> None:
    """No key is made in a slot that leaves. So it rests for a transaction, after which the caller is looked at."""
    cluster.source.execute("DEL", KEYS.ring, KEYS.pending, KEYS.schedule, KEYS.active)
    with blocked_takers(cluster.servers[0], KEYS, TakeRequest()) as [waiter], cluster.moving(ROWS):
        target = cast("bytes", cluster.target.execute("CLUSTER", "MYID"))
        cluster.source.execute(*SETSLOT, "STABLE")
        cluster.source.pipeline([["MULTI"], ["ZADD", KEYS.pending, 0, J1], [*SETSLOT, "MIGRATING", target], ["EXEC"]])
        assert cluster.source.execute("ZRANGE", KEYS.pending, 0, -1) == [J1]
        assert waiter.receive_error().code == "TRYAGAIN"


def test_who_leaves_while_the_slot_moves_is_told_so(cluster: Cluster) -> None:
    cluster.source.execute("DEL", KEYS.ring, KEYS.pending, KEYS.schedule, KEYS.active)
    with blocked_takers(cluster.servers[0], KEYS, TakeRequest()) as [waiter], cluster.moving([KEYS.meta]):
        assert cluster.source.execute("CLIENT", "UNBLOCK", waiter.id) == 1
        assert waiter.receive_error().code == "TRYAGAIN"
