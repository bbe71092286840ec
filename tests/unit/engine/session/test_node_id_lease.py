"""The node id lease against the in-memory server."""

import sys
import threading
from functools import cache

import pytest

from echomq._utils.clock import SYSTEM_RANDOM
from echomq._utils.errors import NodeLeaseExpiredError
from echomq.engine.session.node_id_lease import LEASE_WAIT_MS, LeaseRequest, NodeIdLease
from echomq.errors import DisconnectedError, EchoMQError
from echomq.features.queue_clients.jobs_sync import Jobs
from echomq.protocol.ids import EPOCH_MS, MAX_ID_TIMESTAMP_MS, JobId
from echomq.protocol.nodes.records import NodeLeased, NoNodeAvailable
from echomq.protocol.sizes import MAX_PAYLOAD_BYTES
from tests.support.fakes import FakeClock
from tests.support.memory_body import MemoryDatabase

LEASE_MS = 60_000


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock(EPOCH_MS + 1_000_000)


@pytest.fixture
def database() -> MemoryDatabase:
    return MemoryDatabase()


def expect_request(holder: NodeIdLease) -> LeaseRequest:
    action = holder.prepare()
    assert isinstance(action, LeaseRequest)
    return action


def acquire(holder: NodeIdLease, database: MemoryDatabase) -> None:
    request = expect_request(holder)
    holder.accept(request, database.run(request.call))


def test_first_mint_requires_a_lease(clock: FakeClock, database: MemoryDatabase) -> None:
    holder = NodeIdLease(clock=clock)
    with pytest.raises(NodeLeaseExpiredError):
        holder.mint()
    acquire(holder, database)
    assert holder.prepare() is None
    assert holder.mint().node == holder.node_id


def test_holders_get_different_node_ids(clock: FakeClock, database: MemoryDatabase) -> None:
    first, second = NodeIdLease(clock=clock), NodeIdLease(clock=clock)
    acquire(first, database)
    acquire(second, database)
    assert first.node_id != second.node_id


def test_renews_at_half_duration_with_same_node_id(clock: FakeClock, database: MemoryDatabase) -> None:
    holder, other = NodeIdLease(clock=clock), NodeIdLease(clock=clock)
    acquire(holder, database)
    node = holder.node_id
    acquire(other, database)
    clock.now_ms += LEASE_MS // 2
    acquire(holder, database)
    assert holder.node_id == node
    clock.now_ms += LEASE_MS // 2 - 1
    assert holder.mint().node == node


@pytest.mark.slow
def test_expired_node_id_is_reused_above_its_high_water_mark(clock: FakeClock, database: MemoryDatabase) -> None:
    holders = [NodeIdLease(clock=clock) for _ in range(1024)]
    for holder in holders:
        acquire(holder, database)
    late = NodeIdLease(clock=clock)
    assert isinstance(database.run(expect_request(NodeIdLease(clock=clock)).call), NoNodeAvailable)
    mark_ms = clock.now_ms + LEASE_MS
    database.advance(LEASE_MS)
    acquire(late, database)
    assert late.node_id in {holder.node_id for holder in holders}
    assert late.mint().minted_at_ms == mark_ms + 1


def test_ids_stay_ascending_after_lease_expiry(clock: FakeClock, database: MemoryDatabase) -> None:
    first = NodeIdLease(clock=clock)
    acquire(first, database)
    before = first.mint()
    clock.now_ms += 10 * LEASE_MS
    database.advance(10 * LEASE_MS)
    with pytest.raises(NodeLeaseExpiredError):
        first.mint()
    acquire(first, database)
    assert first.mint() > before


def test_release_records_the_last_minted_timestamp(clock: FakeClock, database: MemoryDatabase) -> None:
    holder = NodeIdLease(clock=clock)
    acquire(holder, database)
    last = holder.mint()
    call = holder.release()
    assert call is not None
    database.run(call)
    entry = database.execute("HGETALL", "{emq}:node_owners")
    assert str(last.minted_at_ms).encode() in repr(entry).encode()
    assert holder.release() is None


@pytest.mark.slow
def test_lease_follows_ids_that_run_ahead_of_the_clock(clock: FakeClock, database: MemoryDatabase) -> None:
    holder = NodeIdLease(clock=clock, lease_ms=10)
    acquire(holder, database)
    minted: list[JobId] = []
    while len(minted) < 4096 * 20:
        if (action := holder.prepare()) is not None:
            assert isinstance(action, LeaseRequest)
            holder.accept(action, database.run(action.call))
        minted.append(holder.mint())
    assert minted == sorted(set(minted))
    assert minted[-1].minted_at_ms > clock.now_ms + 10


def test_concurrent_callers_wait_for_one_request(clock: FakeClock, database: MemoryDatabase) -> None:
    holder = NodeIdLease(clock=clock)
    request = expect_request(holder)
    waiting = [holder.prepare() for _ in range(3)]
    assert waiting == [request.done] * 3
    holder.accept(request, database.run(request.call))
    assert request.done.result(0) is None
    assert holder.prepare() is None


def test_failed_request_notifies_waiters_and_can_be_retried(clock: FakeClock, database: MemoryDatabase) -> None:
    holder = NodeIdLease(clock=clock)
    request = expect_request(holder)
    holder.fail(request, DisconnectedError("away"))
    with pytest.raises(DisconnectedError, match="away"):
        request.done.result(0)
    request = expect_request(holder)
    holder.fail(request, KeyboardInterrupt())
    assert request.done.result(0) is None
    acquire(holder, database)
    assert holder.mint().node == holder.node_id


def test_stalled_request_is_superseded(clock: FakeClock, database: MemoryDatabase) -> None:
    holder = NodeIdLease(clock=clock)
    stalled = expect_request(holder)
    clock.now_ms += LEASE_WAIT_MS
    acquire(holder, database)
    node = holder.node_id
    holder.fail(stalled, DisconnectedError("late"))
    assert holder.node_id == node


def test_minting_continues_during_renewal(clock: FakeClock, database: MemoryDatabase) -> None:
    holder = NodeIdLease(clock=clock)
    acquire(holder, database)
    clock.now_ms += LEASE_MS // 2
    request = expect_request(holder)
    assert holder.prepare() is None
    holder.mint()
    clock.now_ms += LEASE_MS // 2
    assert expect_request(holder) is not request  # The first request has stalled.


def test_verdict_is_ignored_after_node_id_is_dropped(clock: FakeClock, database: MemoryDatabase) -> None:
    holder = NodeIdLease(clock=clock)
    acquire(holder, database)
    colliding_id = holder.mint()
    clock.now_ms += LEASE_MS // 2
    request = expect_request(holder)
    verdict = database.run(request.call)
    holder.report_collision(colliding_id)
    holder.accept(request, verdict)
    assert holder.node_id is None


def test_collision_drops_the_node_id(clock: FakeClock, database: MemoryDatabase) -> None:
    holder = NodeIdLease(clock=clock)
    acquire(holder, database)
    colliding_id = holder.mint()
    holder.report_collision(colliding_id)
    with pytest.raises(NodeLeaseExpiredError):
        holder.mint()
    acquire(holder, database)
    assert holder.mint() > colliding_id
    holder.report_collision(colliding_id)
    assert (holder.node_id == colliding_id.node) == (holder.prepare() is not None)


def test_out_of_range_clock_raises_without_changing_state(clock: FakeClock, database: MemoryDatabase) -> None:
    holder = NodeIdLease(clock=clock)
    acquire(holder, database)
    before = holder.mint()
    correct_ms, clock.now_ms = clock.now_ms, MAX_ID_TIMESTAMP_MS + 1
    with pytest.raises(EchoMQError, match="system clock"):
        holder.prepare()
    with pytest.raises(EchoMQError, match="system clock"):
        holder.mint()
    clock.now_ms = correct_ms
    assert before < holder.mint() < JobId.smallest_at(correct_ms + 1)


@pytest.mark.slow
def test_only_one_thread_gets_the_request() -> None:
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        for _ in range(200):
            holder = NodeIdLease()
            results: list[object] = []
            threads = [
                threading.Thread(target=lambda results=results, holder=holder: results.append(holder.prepare()))
                for _ in range(4)
            ]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
            assert sum(isinstance(action, LeaseRequest) for action in results) == 1
    finally:
        sys.setswitchinterval(interval)


def test_jobs_client_leases_before_minting(database: MemoryDatabase) -> None:
    class MemoryExecutor:
        run = staticmethod(database.run)
        wait = staticmethod(lambda future: future.result(0))

        @staticmethod
        def run_all(calls: object) -> list[object]:
            raise AssertionError(calls)

    jobs = Jobs("q", MemoryExecutor(), cache(NodeIdLease), max_payload_bytes=MAX_PAYLOAD_BYTES)  # type: ignore[arg-type]
    assert jobs.mint() < jobs.mint()


def test_unleased_node_id_is_used_until_a_lease_is_granted(clock: FakeClock, database: MemoryDatabase) -> None:
    holder = NodeIdLease(clock=clock)
    minted = []
    for _ in range(3):
        holder.proceed_unleased(expect_request(holder))
        assert holder.prepare() is None
        minted.append(holder.mint())
        clock.now_ms += 2 * LEASE_MS
    acquire(holder, database)
    minted.append(holder.mint())
    assert minted == sorted(set(minted))
    assert len({job_id.node for job_id in minted}) == 1
    assert holder.release() is not None


def test_unleased_node_id_is_replaced_after_a_collision_and_never_returned(clock: FakeClock) -> None:
    holder = NodeIdLease(clock=clock)
    nodes = set()
    for _ in range(8):
        holder.proceed_unleased(expect_request(holder))
        job_id = holder.mint()
        nodes.add(job_id.node)
        holder.report_collision(job_id)
    assert len(nodes) > 1
    holder.proceed_unleased(expect_request(holder))
    assert holder.release() is None


def test_holders_of_the_same_node_id_mint_different_ids(clock: FakeClock, monkeypatch: pytest.MonkeyPatch) -> None:
    names = iter(["00", "10"])
    monkeypatch.setattr(type(SYSTEM_RANDOM), "token_hex", lambda *_: next(names))
    holders = NodeIdLease(clock=clock), NodeIdLease(clock=clock)
    for holder in holders:
        holder.accept(expect_request(holder), NodeLeased(7, 0, clock.now_ms + 60_000))
    clock.now_ms += 1

    first, second = ({holder.mint(), *holder.mint_many(9)} for holder in holders)

    assert first.isdisjoint(second)


def test_all_callers_wait_for_a_required_renewal(clock: FakeClock, database: MemoryDatabase) -> None:
    holder = NodeIdLease(clock=clock)
    acquire(holder, database)

    holder.require_renewal()

    assert holder.try_mint() is None
    assert expect_request(holder).done is holder.prepare()
