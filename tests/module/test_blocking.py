"""EMQ.TAKE … BLOCK (docs/wire.md): whoever finds nothing waits on the server, and what makes jobs servable wakes it."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

import pytest

from echomq.connector.dispatch import LuaDispatcher, ModuleDispatcher
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Token
from echomq.protocol.transitions.ack import complete, release, retry
from echomq.protocol.transitions.enqueue import enqueue, enqueue_at, genqueue
from echomq.protocol.transitions.jobs import reprocess
from echomq.protocol.transitions.lanes import glimit, gpause, gresume
from echomq.protocol.transitions.maintenance import promote, reap
from echomq.protocol.transitions.queues import pause, resume, set_concurrency
from tests.support.blocking_take import BlockingTaker, TakeRequest, blocked_takers, take_command, wait_for_blocked
from tests.support.connection import CommandPart, RawConnection
from tests.support.jobs import J1, J2, J3, RED
from tests.support.servers import RealServer
from tests.support.state import make_job_id

ONE = TakeRequest()


class Speaker:
    """Somebody who makes jobs servable, beside a raw line for what other programs do."""

    def __init__(self, client: SyncConnector, wire: RawConnection, keys: QueueKeys) -> None:
        self.client, self.wire, self.keys = client, wire, keys

    def enqueue(self, *jobs: JobId) -> None:
        for job in jobs:
            self.client.run(enqueue(self.keys, job, b"x"))

    def take(self) -> None:
        """Lease the oldest job."""
        assert self.wire.execute(*take_command(self.keys, 60_000, 1)) != []


@pytest.fixture(params=[ModuleDispatcher, LuaDispatcher])
def speaker(
    server: RealServer, wire: RawConnection, keys: QueueKeys, request: pytest.FixtureRequest
) -> Iterator[Speaker]:
    """Who makes jobs servable: by the module's commands, and by the scripts."""
    with SyncConnector(ConnectionOptions(url=server.url), dispatcher_factory=request.param) as client:
        yield Speaker(client, wire, keys)


def plain_job(wire: RawConnection, keys: QueueKeys, job: JobId) -> None:
    """Admission by a speaker that leaves no token."""
    wire.execute("HSET", keys.job(job), "state", "pending", "attempts", 0, "payload", "x")
    wire.execute("ZADD", keys.pending, 0, job)


# --- arrivals --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("group", ["", RED])
def test_a_job_that_is_admitted_is_taken_by_whoever_waits(
    server: RealServer, wire: RawConnection, keys: QueueKeys, speaker: Speaker, group: str
) -> None:
    with blocked_takers(server, keys, ONE) as (waiter,):
        speaker.client.run(genqueue(keys, J1, b"x", lane=group) if group else enqueue(keys, J1, b"x"))
        told = waiter.receive()
    assert (told.status, told.more, told.corrupt, told.jobs) == (b"taken", False, (), ((J1, 1, group.encode()),))
    assert 0 <= told.waited_ms < 30_000
    lapses = wire.execute("ZSCORE", keys.active, J1)
    assert isinstance(lapses, bytes)
    assert wire.now_ms() + 30_000 < float(lapses) <= wire.now_ms() + 60_000, "the lease is not counted from the claim"
    assert wire.execute("EXISTS", keys.wake, keys.pending, keys.ring) == 0


def test_a_job_of_a_speaker_that_leaves_no_token_is_taken(
    server: RealServer, wire: RawConnection, keys: QueueKeys
) -> None:
    with blocked_takers(server, keys, ONE) as (waiter,):
        plain_job(wire, keys, J1)
        assert waiter.receive().ids == [J1]


def test_a_ghost_is_cleared_away_and_the_caller_waits_on(
    server: RealServer, wire: RawConnection, keys: QueueKeys
) -> None:
    """Else the key would stay, and not come into being with the job after it."""
    with blocked_takers(server, keys, ONE) as (waiter,):
        wire.execute("ZADD", keys.pending, 0, J1)
        assert wire.execute("EXISTS", keys.pending) == 0
        assert not waiter.has_reply()
        plain_job(wire, keys, J2)
        assert waiter.receive().ids == [J2]


def test_a_broken_row_is_told(server: RealServer, wire: RawConnection, keys: QueueKeys) -> None:
    with blocked_takers(server, keys, ONE) as (waiter,):
        wire.execute("SET", keys.job(J1), "no hash")
        wire.execute("ZADD", keys.pending, 0, J1)
        assert waiter.receive().corrupt == (J1,)
    assert wire.execute("ZSCORE", keys.dead, J1) is not None


def test_a_job_of_a_lane_in_the_flat_set_goes_home_and_is_taken_there(
    server: RealServer, wire: RawConnection, keys: QueueKeys
) -> None:
    with blocked_takers(server, keys, ONE) as (waiter,):
        wire.execute("HSET", keys.job(J1), "state", "pending", "attempts", 0, "payload", "x", "group", RED)
        wire.execute("ZADD", keys.pending, 0, J1)
        told = waiter.receive()
        assert (told.status, told.more, told.ids) == (b"empty", True, [])
        waiter.send(keys)
        assert waiter.receive().jobs == ((J1, 1, RED.encode()),)


def test_lanes_that_cannot_be_served_keep_nobody_from_those_behind_them(
    server: RealServer, wire: RawConnection, keys: QueueKeys
) -> None:
    """More lanes are damaged than a look comes by: it is answered that there is more, and the next one finds it."""
    damaged = [f"lane{number}" for number in range(150)]
    with blocked_takers(server, keys, ONE) as (waiter,):
        wire.pipeline([("SET", keys.lane(lane), "no set") for lane in damaged])
        wire.execute("HSET", keys.job(J1), "state", "pending", "attempts", 0, "payload", "x", "group", RED)
        wire.execute("ZADD", keys.lane(RED), 0, J1)
        wire.execute("RPUSH", keys.ring, *damaged, RED)
        told = waiter.receive()
        assert (told.status, told.more, told.ids) == (b"empty", True, [])
        waiter.send(keys)
        assert waiter.receive().ids == [J1]


def test_the_worth_that_a_caller_brought_is_spent_with_its_first_look(
    server: RealServer, wire: RawConnection, keys: QueueKeys
) -> None:
    with blocked_takers(server, keys, TakeRequest(wakeups=b"9")) as (waiter,):
        for job in (J1, J2):
            wire.execute("HSET", keys.job(job), "state", "pending", "attempts", 0, "payload", "x")
        wire.execute("ZADD", keys.pending, 0, J1, 0, J2)
        told = waiter.receive()
        assert (told.more, told.ids) == (True, [J1])
    assert wire.execute("EXISTS", keys.wake) == 0, "nobody gave it for these jobs"


@pytest.mark.parametrize(
    "how",
    [
        lambda wire, keys: wire.execute("RENAME", b"%bother" % keys.base, keys.pending),
        lambda wire, keys: wire.execute("COPY", b"%bother" % keys.base, keys.pending),
        lambda wire, keys: wire.execute("RESTORE", keys.pending, 0, wire.execute("DUMP", b"%bother" % keys.base)),
        lambda wire, keys: wire.execute("EVAL", "redis.call('ZUNIONSTORE', KEYS[2], 1, KEYS[1])", 2, b"%bother" % keys.base,
                                    keys.pending),
        lambda wire, keys: wire.pipeline([("MULTI",), ("ZADD", keys.pending, 0, J1), ("EXEC",)]),
    ],
    ids=["rename", "copy", "restore", "script", "transaction"],
)  # fmt: skip
def test_it_does_not_matter_how_the_set_comes_into_being(
    server: RealServer, wire: RawConnection, keys: QueueKeys, how: Callable[[RawConnection, QueueKeys], object]
) -> None:
    plain_job(wire, keys, J1)
    wire.execute("RENAME", keys.pending, b"%bother" % keys.base)
    with blocked_takers(server, keys, ONE) as (waiter,):
        how(wire, keys)
        assert waiter.receive().ids == [J1]


# --- what holds jobs up, and lets them go ----------------------------------------------------------------------------


def test_a_queue_that_is_resumed(server: RealServer, wire: RawConnection, keys: QueueKeys, speaker: Speaker) -> None:
    speaker.client.run(pause(keys))
    with blocked_takers(server, keys, ONE, ONE) as (first, second):
        speaker.enqueue(J1, J2)
        assert first.receive().status == b"paused", "a token is answered, whatever there is"
        assert second.receive().status == b"paused", "a token is answered, whatever there is"
        for waiter in (first, second):
            waiter.send(keys)
        wait_for_blocked(wire, 2)
        speaker.client.run(resume(keys))
        assert sorted([*first.receive().ids, *second.receive().ids]) == [J1, J2]


def test_tokens_that_lie_in_a_paused_queue_are_taken_off_before_anybody_waits(
    server: RealServer, wire: RawConnection, keys: QueueKeys, speaker: Speaker
) -> None:
    """While one lies there no other brings the key into being, and nobody would be woken."""
    speaker.client.run(pause(keys))
    speaker.enqueue(J1)
    wire.execute("LPUSH", keys.wake, 1)
    before = wire.execute("LLEN", keys.wake)
    assert isinstance(before, int)
    for _ in range(before):
        assert wire.execute(*TakeRequest().command(keys)) == [b"paused", 0]
    assert wire.execute("EXISTS", keys.wake) == 0
    with blocked_takers(server, keys, ONE) as (waiter,):
        speaker.client.run(resume(keys))
        assert waiter.receive().ids == [J1]


def test_a_ceiling_that_is_raised(server: RealServer, wire: RawConnection, keys: QueueKeys, speaker: Speaker) -> None:
    speaker.client.run(set_concurrency(keys, 1))
    speaker.enqueue(J1, J2, J3)
    speaker.take()
    with blocked_takers(server, keys, ONE, ONE) as waiters:
        speaker.client.run(set_concurrency(keys, 3))
        assert [waiter.receive().ids for waiter in waiters] == [[J2], [J3]]


def test_a_lease_that_ends_under_a_ceiling(server: RealServer, keys: QueueKeys, speaker: Speaker) -> None:
    speaker.client.run(set_concurrency(keys, 1))
    speaker.enqueue(J1, J2)
    speaker.take()
    with blocked_takers(server, keys, ONE) as (waiter,):
        speaker.client.run(complete(keys, J1, Token(1)))
        assert waiter.receive().ids == [J2]


def test_at_a_ceiling_a_job_that_arrives_wakes_nobody(server: RealServer, wire: RawConnection, keys: QueueKeys) -> None:
    wire.execute("HSET", keys.meta, "concurrency", 1)
    plain_job(wire, keys, J1)
    wire.execute(*take_command(keys, 60_000, 1))
    with blocked_takers(server, keys, ONE) as (waiter,):
        plain_job(wire, keys, J2)
        assert wire.execute("ZCARD", keys.pending) == 1
        assert not waiter.has_reply()


def test_a_lane_that_is_let_go(server: RealServer, wire: RawConnection, keys: QueueKeys, speaker: Speaker) -> None:
    speaker.client.run(gpause(keys, RED))
    speaker.client.run(genqueue(keys, J1, b"x", lane=RED))
    with blocked_takers(server, keys, ONE) as (waiter,):
        speaker.client.run(gresume(keys, RED))
        assert waiter.receive().ids == [J1]


def test_a_limit_that_is_raised(server: RealServer, keys: QueueKeys, speaker: Speaker) -> None:
    speaker.client.run(glimit(keys, RED, 1))
    for job in (J1, J2):
        speaker.client.run(genqueue(keys, job, b"x", lane=RED))
    speaker.take()
    with blocked_takers(server, keys, ONE) as (waiter,):
        speaker.client.run(glimit(keys, RED, 2))
        assert waiter.receive().ids == [J2]


def test_a_job_of_a_full_lane_that_ends(server: RealServer, keys: QueueKeys, speaker: Speaker) -> None:
    speaker.client.run(glimit(keys, RED, 1))
    for job in (J1, J2):
        speaker.client.run(genqueue(keys, job, b"x", lane=RED))
    speaker.take()
    with blocked_takers(server, keys, ONE) as (waiter,):
        speaker.client.run(complete(keys, J1, Token(1)))
        assert waiter.receive().ids == [J2]


# --- jobs that become ready ------------------------------------------------------------------------------------------


def test_the_first_job_of_the_schedule_is_told_so_that_somebody_watches(
    server: RealServer, wire: RawConnection, keys: QueueKeys, speaker: Speaker
) -> None:
    with blocked_takers(server, keys, TakeRequest(watcher="me")) as (waiter,):
        at_ms = wire.now_ms() + 40_000
        speaker.client.run(enqueue_at(keys, J1, b"x", at_ms=at_ms))
        told = waiter.receive()
        assert (told.status, told.due, told.ids) == (b"empty", False, [])
        assert 0 < told.wait_ms <= 40_000
    assert wire.execute("GET", keys.watch) == b"me %d" % at_ms


def test_whoever_begins_to_watch_is_told_and_waits_from_then_on_until_something_is_due(
    server: RealServer, wire: RawConnection, keys: QueueKeys, speaker: Speaker
) -> None:
    speaker.client.run(enqueue_at(keys, J1, b"x", at_ms=wire.now_ms() + 500))
    wire.execute("DEL", keys.wake)
    with closing(BlockingTaker(server.unix_path)) as waiter:
        told = waiter.take(keys, TakeRequest(watcher="me"))
        assert (told.status, told.due, told.waited_ms) == (b"empty", False, 0)
        assert 0 < told.wait_ms <= 500
        told = waiter.take(keys, TakeRequest(watcher="me"))
        assert (told.status, told.due, told.wait_ms) == (b"empty", False, 0)
        assert told.waited_ms > 0
        told = waiter.take(keys, TakeRequest(watcher="me"))
        assert (told.due, told.wait_ms, told.waited_ms) == (True, 0, 0)


def test_whoever_watches_for_an_earlier_instant_than_before_is_told(
    server: RealServer, wire: RawConnection, keys: QueueKeys, speaker: Speaker
) -> None:
    with closing(BlockingTaker(server.unix_path)) as waiter:
        for job, ms in ((J1, 40_000), (J2, 20_000)):
            speaker.client.run(enqueue_at(keys, job, b"x", at_ms=wire.now_ms() + ms))
            wire.execute("DEL", keys.wake)
            told = waiter.take(keys, TakeRequest(watcher="me"))
            assert (told.status, told.waited_ms) == (b"empty", 0)
            assert ms - 20_000 < told.wait_ms <= ms


def test_a_job_that_is_promoted(server: RealServer, wire: RawConnection, keys: QueueKeys, speaker: Speaker) -> None:
    with blocked_takers(server, keys, ONE) as (waiter,):
        wire.execute("HSET", keys.job(J1), "state", "scheduled", "attempts", 0, "payload", "x")
        wire.execute("ZADD", keys.schedule, 1, J1)
        speaker.client.run(promote(keys))
        assert waiter.receive().ids == [J1]


def test_a_job_that_is_reaped(server: RealServer, wire: RawConnection, keys: QueueKeys, speaker: Speaker) -> None:
    with blocked_takers(server, keys, ONE) as (waiter,):
        wire.execute("HSET", keys.job(J1), "state", "active", "attempts", 1, "payload", "x")
        wire.execute("ZADD", keys.active, 1, J1)
        speaker.client.run(reap(keys))
        assert waiter.receive().jobs == ((J1, 2, b""),)


def test_a_job_that_is_handed_back(server: RealServer, keys: QueueKeys, speaker: Speaker) -> None:
    speaker.enqueue(J1)
    speaker.take()
    with blocked_takers(server, keys, ONE) as (waiter,):
        speaker.client.run(release(keys, J1, Token(1)))
        assert waiter.receive().jobs == ((J1, 2, b""),)


def test_a_job_that_is_brought_back_from_the_dead(server: RealServer, keys: QueueKeys, speaker: Speaker) -> None:
    speaker.enqueue(J1)
    speaker.take()
    with blocked_takers(server, keys, ONE) as (waiter,):
        speaker.client.run(retry(keys, J1, Token(1), delay_ms=0, max_attempts=0, error="x"))
        assert not waiter.has_reply()
        speaker.client.run(reprocess(keys, J1))
        assert waiter.receive().ids == [J1]


# --- who is first ----------------------------------------------------------------------------------------------------


def test_whoever_has_waited_longest_is_served_first(server: RealServer, keys: QueueKeys, speaker: Speaker) -> None:
    with blocked_takers(server, keys, ONE, ONE, ONE) as (first, second, third):
        speaker.enqueue(J1)
        assert first.receive().ids == [J1]
        speaker.enqueue(J2)
        assert second.receive().ids == [J2]
        speaker.enqueue(J3)
        assert third.receive().ids == [J3]


def test_jobs_that_come_at_once_are_shared_by_those_who_wait(
    server: RealServer, wire: RawConnection, keys: QueueKeys
) -> None:
    """Also when fewer tokens than jobs are left: here one, since a token lay there when the second job came."""
    with blocked_takers(server, keys, ONE, ONE, ONE) as waiters:
        admissions = [("EMQ.ENQUEUE", keys.job(job), keys.pending, keys.wake, job, "x") for job in (J1, J2, J3)]
        wire.pipeline([("MULTI",), *admissions, ("EXEC",)])
        assert [waiter.receive().ids for waiter in waiters] == [[J1], [J2], [J3]]


def test_the_worth_of_a_token_goes_on_to_those_who_are_parked_on_the_list(
    server: RealServer, wire: RawConnection, keys: QueueKeys
) -> None:
    """Two who wait get a token each, of 7 and of 3; what these are worth beyond their jobs is left for the others."""
    with blocked_takers(server, keys, ONE, ONE) as waiters, ExitStack() as stack:
        parked = [stack.enter_context(RawConnection(server.unix_path)) for _ in range(3)]
        for number, line in enumerate(parked, 3):
            line.send([("BLPOP", keys.wake, 30)])
            wait_for_blocked(wire, number)
        batch: list[CommandPart] = [part for number in range(7) for part in (make_job_id(number), "x", "", "")]
        assert wire.execute("EMQ.ENQUEUE_MANY", keys.pending, keys.base, *batch) == [1] * 7
        assert [waiter.receive().ids for waiter in waiters] == [[make_job_id(0)], [make_job_id(1)]]
        assert [line.receive() for line in parked] == [[keys.wake, worth] for worth in (b"1", b"1", b"3")]


def test_tokens_that_lie_there_for_nothing_go_with_the_answer(
    server: RealServer, wire: RawConnection, keys: QueueKeys
) -> None:
    with blocked_takers(server, keys, ONE) as (waiter,):
        wire.execute("LPUSH", keys.wake, 1, 1, 1)
        assert waiter.receive().status == b"empty"
        assert wire.execute("EXISTS", keys.wake) == 0
