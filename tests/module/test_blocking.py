"""Everything that makes a job servable wakes a client blocked in EMQ.TAKE ... BLOCK."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

import pytest

from echomq.connector.dispatch import LuaDispatcher, ModuleDispatcher
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.protocol import NewJob, Token
from echomq.protocol.ack.calls import complete, release, retry
from echomq.protocol.enqueue.calls import enqueue, enqueue_at, enqueue_many, genqueue
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import reprocess
from echomq.protocol.keys import QueueKeys
from echomq.protocol.lanes.calls import glimit, gpause, gresume
from echomq.protocol.limits.calls import pause_for, set_limits
from echomq.protocol.limits.records import RateLimit
from echomq.protocol.maintenance.calls import promote, reap
from echomq.protocol.queues.calls import pause, resume, set_concurrency
from tests.support.blocking_take import BlockingTaker, TakeRequest, blocked_takers, take_command, wait_for_blocked
from tests.support.connection import CommandPart, RawConnection
from tests.support.jobs import J1, J2, J3, RED
from tests.support.servers import RealServer
from tests.support.state import make_job_id

TAKE_ONE = TakeRequest()


class Peer:
    """Another client of the queue."""

    def __init__(self, client: SyncConnector, connection: RawConnection, keys: QueueKeys) -> None:
        self.client, self.connection, self.keys = client, connection, keys

    def enqueue(self, *jobs: JobId) -> None:
        for job in jobs:
            self.client.run(enqueue(self.keys, job, b"x"))

    def take(self) -> None:
        """Lease the oldest job."""
        assert self.connection.execute(*take_command(self.keys, 60_000, 1)) != []


@pytest.fixture(params=[ModuleDispatcher, LuaDispatcher])
def peer(
    server: RealServer, connection: RawConnection, keys: QueueKeys, request: pytest.FixtureRequest
) -> Iterator[Peer]:
    """Parametrized to use both the module and Lua."""
    with SyncConnector(ConnectionOptions(url=server.url), dispatcher_factory=request.param) as client:
        yield Peer(client, connection, keys)


def enqueue_raw(connection: RawConnection, keys: QueueKeys, job: JobId) -> None:
    """Enqueue a job with raw commands, without pushing a wake-up token."""
    connection.execute("HSET", keys.job(job), "state", "pending", "attempts", 0, "payload", "x")
    connection.execute("ZADD", keys.pending, 0, job)


# New jobs


@pytest.mark.parametrize("group", ["", RED])
def test_enqueue_wakes_client(
    server: RealServer, connection: RawConnection, keys: QueueKeys, peer: Peer, group: str
) -> None:
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        peer.client.run(genqueue(keys, J1, b"x", lane=group) if group else enqueue(keys, J1, b"x"))
        reply = waiter.receive()
    assert (reply.status, reply.more, reply.corrupt, reply.jobs) == (b"taken", False, (), ((J1, 1, group.encode()),))
    assert 0 <= reply.waited_ms < 30_000
    deadline = connection.execute("ZSCORE", keys.active, J1)
    assert isinstance(deadline, bytes)
    assert connection.now_ms() + 30_000 < float(deadline) <= connection.now_ms() + 60_000, (
        "the lease must start at the claim"
    )
    assert connection.execute("EXISTS", keys.wake, keys.pending, keys.ring) == 0


def test_job_without_wakeup_token_is_taken(server: RealServer, connection: RawConnection, keys: QueueKeys) -> None:
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        enqueue_raw(connection, keys, J1)
        assert waiter.receive().ids == [J1]


def test_ghost_is_removed_and_client_stays_blocked(
    server: RealServer, connection: RawConnection, keys: QueueKeys
) -> None:
    """Otherwise the key would still exist, and the next job would not trigger a wake-up by creating it."""
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        connection.execute("ZADD", keys.pending, 0, J1)
        assert connection.execute("EXISTS", keys.pending) == 0
        assert not waiter.has_reply()
        enqueue_raw(connection, keys, J2)
        assert waiter.receive().ids == [J2]


def test_corrupt_row_is_reported(server: RealServer, connection: RawConnection, keys: QueueKeys) -> None:
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        connection.execute("SET", keys.job(J1), "not a hash")
        connection.execute("ZADD", keys.pending, 0, J1)
        assert waiter.receive().corrupt == (J1,)
    assert connection.execute("ZSCORE", keys.dead, J1) is not None


def test_misplaced_job_is_moved_to_its_lane(server: RealServer, connection: RawConnection, keys: QueueKeys) -> None:
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        connection.execute("HSET", keys.job(J1), "state", "pending", "attempts", 0, "payload", "x", "group", RED)
        connection.execute("ZADD", keys.pending, 0, J1)
        reply = waiter.receive()
        assert (reply.status, reply.more, reply.ids) == (b"empty", True, [])
        waiter.send(keys)
        assert waiter.receive().jobs == ((J1, 1, RED.encode()),)


def test_corrupt_lanes_do_not_hide_later_lanes(server: RealServer, connection: RawConnection, keys: QueueKeys) -> None:
    """There are more corrupt lanes than one take scans, so it replies with `more` and the next take finds the job."""
    corrupt_lanes = [f"lane{number}" for number in range(150)]
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        connection.pipeline([("SET", keys.lane(lane), "not a set") for lane in corrupt_lanes])
        connection.execute("HSET", keys.job(J1), "state", "pending", "attempts", 0, "payload", "x", "group", RED)
        connection.execute("ZADD", keys.lane(RED), 0, J1)
        connection.execute("RPUSH", keys.ring, *corrupt_lanes, RED)
        reply = waiter.receive()
        assert (reply.status, reply.more, reply.ids) == (b"empty", True, [])
        waiter.send(keys)
        assert waiter.receive().ids == [J1]


def test_wakeups_argument_is_not_reused_after_blocking(
    server: RealServer, connection: RawConnection, keys: QueueKeys
) -> None:
    with blocked_takers(server, keys, TakeRequest(wakeups=b"9")) as (waiter,):
        for job in (J1, J2):
            connection.execute("HSET", keys.job(job), "state", "pending", "attempts", 0, "payload", "x")
        connection.execute("ZADD", keys.pending, 0, J1, 0, J2)
        reply = waiter.receive()
        assert (reply.more, reply.ids) == (True, [J1])
    assert connection.execute("EXISTS", keys.wake) == 0


@pytest.mark.parametrize(
    "create",
    [
        lambda connection, source, target: connection.execute("RENAME", source, target),
        lambda connection, source, target: connection.execute("COPY", source, target),
        lambda connection, source, target: connection.execute("RESTORE", target, 0, connection.execute("DUMP", source)),
        lambda connection, source, target: connection.execute(
            "EVAL", "redis.call('ZUNIONSTORE', KEYS[2], 1, KEYS[1])", 2, source, target
        ),
        lambda connection, _, target: connection.pipeline([("MULTI",), ("ZADD", target, 0, J1), ("EXEC",)]),
    ],
    ids=["rename", "copy", "restore", "script", "transaction"],
)
def test_any_command_that_creates_pending_wakes_client(
    server: RealServer,
    connection: RawConnection,
    keys: QueueKeys,
    create: Callable[[RawConnection, bytes, bytes], object],
) -> None:
    enqueue_raw(connection, keys, J1)
    connection.execute("RENAME", keys.pending, keys.base + b"other")
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        create(connection, keys.base + b"other", keys.pending)
        assert waiter.receive().ids == [J1]


# Pauses and concurrency limits


def test_resume_wakes_clients(server: RealServer, connection: RawConnection, keys: QueueKeys, peer: Peer) -> None:
    peer.client.run(pause(keys))
    with blocked_takers(server, keys, TAKE_ONE, TAKE_ONE) as (first, second):
        peer.enqueue(J1, J2)
        # A wake-up token always produces a reply.
        assert first.receive().status == b"paused"
        assert second.receive().status == b"paused"
        for waiter in (first, second):
            waiter.send(keys)
        wait_for_blocked(connection, 2)
        peer.client.run(resume(keys))
        assert sorted([*first.receive().ids, *second.receive().ids]) == [J1, J2]


def test_paused_queue_consumes_wakeup_tokens_before_blocking(
    server: RealServer, connection: RawConnection, keys: QueueKeys, peer: Peer
) -> None:
    """While the list exists, pushing another token would not wake anyone."""
    peer.client.run(pause(keys))
    peer.enqueue(J1)
    connection.execute("LPUSH", keys.wake, 1)
    before = connection.execute("LLEN", keys.wake)
    assert isinstance(before, int)
    for _ in range(before):
        assert connection.execute(*TakeRequest().command(keys)) == [b"paused", 0]
    assert connection.execute("EXISTS", keys.wake) == 0
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        peer.client.run(resume(keys))
        assert waiter.receive().ids == [J1]


def test_raising_queue_limit_wakes_clients(
    server: RealServer, connection: RawConnection, keys: QueueKeys, peer: Peer
) -> None:
    peer.client.run(set_concurrency(keys, 1))
    peer.enqueue(J1, J2, J3)
    peer.take()
    with blocked_takers(server, keys, TAKE_ONE, TAKE_ONE) as waiters:
        peer.client.run(set_concurrency(keys, 3))
        assert [waiter.receive().ids for waiter in waiters] == [[J2], [J3]]


def test_completion_at_queue_limit_wakes_client(server: RealServer, keys: QueueKeys, peer: Peer) -> None:
    peer.client.run(set_concurrency(keys, 1))
    peer.enqueue(J1, J2)
    peer.take()
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        peer.client.run(complete(keys, J1, Token(1)))
        assert waiter.receive().ids == [J2]


def test_new_job_at_queue_limit_does_not_wake_client(
    server: RealServer, connection: RawConnection, keys: QueueKeys
) -> None:
    connection.execute("HSET", keys.meta, "concurrency", 1)
    enqueue_raw(connection, keys, J1)
    connection.execute(*take_command(keys, 60_000, 1))
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        enqueue_raw(connection, keys, J2)
        assert connection.execute("ZCARD", keys.pending) == 1
        assert not waiter.has_reply()


def test_resuming_lane_wakes_client(server: RealServer, connection: RawConnection, keys: QueueKeys, peer: Peer) -> None:
    peer.client.run(gpause(keys, RED))
    peer.client.run(genqueue(keys, J1, b"x", lane=RED))
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        peer.client.run(gresume(keys, RED))
        assert waiter.receive().ids == [J1]


def test_raising_lane_limit_wakes_client(server: RealServer, keys: QueueKeys, peer: Peer) -> None:
    peer.client.run(glimit(keys, RED, 1))
    for job in (J1, J2):
        peer.client.run(genqueue(keys, job, b"x", lane=RED))
    peer.take()
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        peer.client.run(glimit(keys, RED, 2))
        assert waiter.receive().ids == [J2]


def test_completion_at_default_lane_limit_wakes_client(server: RealServer, keys: QueueKeys, peer: Peer) -> None:
    peer.client.run(set_limits(keys, lane_concurrency=1))
    for job in (J1, J2):
        peer.client.run(genqueue(keys, job, b"x", lane=RED))
    peer.take()
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        peer.client.run(complete(keys, J1, Token(1)))
        assert waiter.receive().ids == [J2]


@pytest.mark.parametrize("lane", [None, RED])
def test_ending_timed_pause_wakes_client(server: RealServer, keys: QueueKeys, peer: Peer, lane: str | None) -> None:
    peer.client.run(pause_for(keys, duration_ms=3_600_000, lane=lane))
    peer.client.run(genqueue(keys, J1, b"x", lane=RED))
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        peer.client.run(pause_for(keys, duration_ms=0, lane=lane))
        assert waiter.receive().ids == [J1]


def test_blocked_client_takes_over_the_wait_for_the_next_token(server: RealServer, keys: QueueKeys, peer: Peer) -> None:
    peer.client.run(set_limits(keys, lane_rate=RateLimit(1, 50_000)))
    with blocked_takers(server, keys, TAKE_ONE, TakeRequest(watcher="second")) as (first, second):
        peer.client.run(enqueue_many(keys, [NewJob(job, b"x", lane=RED) for job in (J1, J2)]))
        assert first.receive().ids == [J1]
        reply = second.receive()
    assert not reply.jobs
    assert 0 < reply.wait_ms <= 50_000


def test_completion_at_lane_limit_wakes_client(server: RealServer, keys: QueueKeys, peer: Peer) -> None:
    peer.client.run(glimit(keys, RED, 1))
    for job in (J1, J2):
        peer.client.run(genqueue(keys, job, b"x", lane=RED))
    peer.take()
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        peer.client.run(complete(keys, J1, Token(1)))
        assert waiter.receive().ids == [J2]


# Scheduled and requeued jobs


def test_first_scheduled_job_makes_client_the_watcher(
    server: RealServer, connection: RawConnection, keys: QueueKeys, peer: Peer
) -> None:
    with blocked_takers(server, keys, TakeRequest(watcher="me")) as (waiter,):
        at_ms = connection.now_ms() + 40_000
        peer.client.run(enqueue_at(keys, J1, b"x", at_ms=at_ms))
        reply = waiter.receive()
        assert (reply.status, reply.due, reply.ids) == (b"empty", False, [])
        assert 0 < reply.wait_ms <= 40_000
    assert connection.execute("GET", keys.watch) == b"me %d" % at_ms


def test_watcher_gets_deadline_once_and_then_blocks(
    server: RealServer, connection: RawConnection, keys: QueueKeys, peer: Peer
) -> None:
    peer.client.run(enqueue_at(keys, J1, b"x", at_ms=connection.now_ms() + 40_000))
    connection.execute("DEL", keys.wake)
    with closing(BlockingTaker(server.unix_path)) as waiter:
        reply = waiter.take(keys, TakeRequest(watcher="me"))
        assert (reply.status, reply.due, reply.waited_ms) == (b"empty", False, 0)
        assert 0 < reply.wait_ms <= 40_000
        reply = waiter.take(keys, TakeRequest(watcher="me", block_ms=50))
        assert (reply.status, reply.due, reply.wait_ms) == (b"empty", False, 0)
        assert reply.waited_ms > 0
        connection.execute("ZADD", keys.schedule, 1, J1)
        reply = waiter.take(keys, TakeRequest(watcher="me"))
        assert (reply.due, reply.wait_ms, reply.waited_ms) == (True, 0, 0)


def test_watcher_gets_earlier_deadline_immediately(
    server: RealServer, connection: RawConnection, keys: QueueKeys, peer: Peer
) -> None:
    with closing(BlockingTaker(server.unix_path)) as waiter:
        for job, ms in ((J1, 40_000), (J2, 20_000)):
            peer.client.run(enqueue_at(keys, job, b"x", at_ms=connection.now_ms() + ms))
            connection.execute("DEL", keys.wake)
            reply = waiter.take(keys, TakeRequest(watcher="me"))
            assert (reply.status, reply.waited_ms) == (b"empty", 0)
            assert ms - 20_000 < reply.wait_ms <= ms


def test_promote_wakes_client(server: RealServer, connection: RawConnection, keys: QueueKeys, peer: Peer) -> None:
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        connection.execute("HSET", keys.job(J1), "state", "scheduled", "attempts", 0, "payload", "x")
        connection.execute("ZADD", keys.schedule, 1, J1)
        peer.client.run(promote(keys))
        assert waiter.receive().ids == [J1]


def test_reap_wakes_client(server: RealServer, connection: RawConnection, keys: QueueKeys, peer: Peer) -> None:
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        connection.execute("HSET", keys.job(J1), "state", "active", "attempts", 1, "payload", "x")
        connection.execute("ZADD", keys.active, 1, J1)
        peer.client.run(reap(keys))
        assert waiter.receive().jobs == ((J1, 2, b""),)


def test_release_wakes_client(server: RealServer, keys: QueueKeys, peer: Peer) -> None:
    peer.enqueue(J1)
    peer.take()
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        peer.client.run(release(keys, J1, Token(1)))
        assert waiter.receive().jobs == ((J1, 2, b""),)


def test_reprocess_wakes_client(server: RealServer, keys: QueueKeys, peer: Peer) -> None:
    peer.enqueue(J1)
    peer.take()
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        peer.client.run(retry(keys, J1, Token(1), delay_ms=0, max_attempts=0, error="x"))
        assert not waiter.has_reply()
        peer.client.run(reprocess(keys, J1))
        assert waiter.receive().ids == [J1]


# Several blocked clients


def test_clients_are_served_in_arrival_order(server: RealServer, keys: QueueKeys, peer: Peer) -> None:
    with blocked_takers(server, keys, TAKE_ONE, TAKE_ONE, TAKE_ONE) as (first, second, third):
        peer.enqueue(J1)
        assert first.receive().ids == [J1]
        peer.enqueue(J2)
        assert second.receive().ids == [J2]
        peer.enqueue(J3)
        assert third.receive().ids == [J3]


def test_jobs_from_one_transaction_wake_all_clients(
    server: RealServer, connection: RawConnection, keys: QueueKeys
) -> None:
    """The three enqueues push only one wake-up token."""
    with blocked_takers(server, keys, TAKE_ONE, TAKE_ONE, TAKE_ONE) as waiters:
        commands = [("EMQ.ENQUEUE", keys.job(job), keys.pending, keys.wake, job, "x") for job in (J1, J2, J3)]
        connection.pipeline([("MULTI",), *commands, ("EXEC",)])
        assert [waiter.receive().ids for waiter in waiters] == [[J1], [J2], [J3]]


def test_remaining_wakeups_are_forwarded_to_blpop_clients(
    server: RealServer, connection: RawConnection, keys: QueueKeys
) -> None:
    """The blocked clients consume tokens of 7 and 3 wake-ups, and forward what they do not use."""
    with blocked_takers(server, keys, TAKE_ONE, TAKE_ONE) as waiters, ExitStack() as stack:
        parked = [stack.enter_context(RawConnection(server.unix_path)) for _ in range(3)]
        for number, client in enumerate(parked, 3):
            client.send([("BLPOP", keys.wake, 30)])
            wait_for_blocked(connection, number)
        batch: list[CommandPart] = [part for number in range(7) for part in (make_job_id(number), "x", "", "", "")]
        assert connection.execute("EMQ.ENQUEUE_MANY", keys.pending, keys.base, *batch) == [1] * 7
        assert [waiter.receive().ids for waiter in waiters] == [[make_job_id(0)], [make_job_id(1)]]
        assert [client.receive() for client in parked] == [[keys.wake, count] for count in (b"1", b"1", b"3")]


def test_empty_reply_clears_stale_wakeup_tokens(server: RealServer, connection: RawConnection, keys: QueueKeys) -> None:
    with blocked_takers(server, keys, TAKE_ONE) as (waiter,):
        connection.execute("LPUSH", keys.wake, 1, 1, 1)
        assert waiter.receive().status == b"empty"
        assert connection.execute("EXISTS", keys.wake) == 0
