"""The lanes clients against a real server."""

import asyncio
from functools import cache

import pytest

from echomq import EchoMQ, JobId
from echomq.app import state_of
from echomq.errors import ClosedError, InvalidNameError, InvalidOptionError, PayloadTooLargeError
from echomq.features.queue_clients.jobs_sync import Jobs
from echomq.protocol import (
    AlreadyInLane,
    Claimed,
    Completed,
    Duplicate,
    Empty,
    Enqueued,
    Gone,
    NewJob,
    NotInLane,
    Paused,
    Scheduled,
    Taken,
    UniqueKey,
)
from echomq.protocol.claim.calls import wake
from echomq.protocol.lanes.calls import lanes as list_lanes
from echomq.protocol.lanes.records import LaneInfo, LaneUpdated, Reassigned
from echomq.protocol.queries.records import StoredJob
from tests.support.fakes import OfflineLease
from tests.support.servers import RealServer


@pytest.fixture
def app(server: RealServer, app: EchoMQ) -> EchoMQ:
    """An application on an empty server, because all tests here share one queue."""
    server.execute("FLUSHALL")
    return app


def lane_of(app: EchoMQ, job: JobId) -> str | None:
    row = app.jobs("mail").get_job(job)
    assert isinstance(row, StoredJob)
    return row.lane


def taken_lanes(app: EchoMQ, size: int) -> list[str | None]:
    taken = app.jobs("mail").consumer.take(lease_ms=60_000, size=size)
    assert isinstance(taken, Taken)
    return [job.lane for job in taken.jobs]


def test_every_enqueue_method_accepts_a_lane(app: EchoMQ) -> None:
    mail, lanes = app.jobs("mail"), app.lanes("mail")
    ready = mail.enqueue(b"1", lane="acme", max_attempts=2)
    later = mail.enqueue_in(b"2", delay_ms=60_000, lane="acme")
    due = mail.enqueue_at(b"3", at_ms=0, lane="zoo")
    assert [type(verdict) for verdict in (ready, later, due)] == [Enqueued, Scheduled, Scheduled]
    assert [lane_of(app, verdict.job_id) for verdict in (ready, later, due)] == ["acme", "acme", "zoo"]
    assert (lanes.depth("acme"), lanes.depth("zoo")) == (1, 0)

    assert mail.promote().count == 1
    assert (lanes.depth("acme"), lanes.depth("zoo")) == (1, 1)
    assert mail.counts()["pending"] == 0, "jobs in lanes are not counted"


def test_enqueue_many_spans_lanes_and_reports_duplicates(app: EchoMQ) -> None:
    mail, lanes = app.jobs("mail"), app.lanes("mail")
    job_id = mail.mint()

    results = mail.enqueue_many([b"1", NewJob(job_id, b"2", lane="zoo"), NewJob(mail.mint(), b"3"), b"4"], lane="acme")
    repeated = mail.enqueue_many([NewJob(job_id, b"2", lane="acme")])

    assert [lane_of(app, verdict.job_id) for verdict in results] == ["acme", "zoo", None, "acme"]
    assert repeated == [Duplicate(job_id)]
    assert (lanes.depth("acme"), lanes.depth("zoo"), mail.counts()["pending"]) == (2, 1, 1)


def test_duplicate_enqueue_keeps_original_lane(app: EchoMQ) -> None:
    mail, lanes = app.jobs("mail"), app.lanes("mail")
    job = mail.enqueue(b"1", lane="acme").job_id

    assert mail.enqueue(b"1", job_id=job, lane="zoo") == Duplicate(job)
    assert (lanes.depth("acme"), lanes.depth("zoo")) == (1, 0)


class CollidingLease(OfflineLease):
    """Mints an existing id once, and then new ones."""

    __slots__ = ("_first",)

    def __init__(self, first: JobId) -> None:
        super().__init__()
        self._first = [first]

    def try_mint(self) -> JobId | None:
        return self._first.pop() if self._first else super().try_mint()

    def mint_many(self, count: int) -> list[JobId]:
        first, self._first = self._first, []
        return [*first, *super().mint_many(count)][:count]


@pytest.mark.parametrize("lane", ["acme", None])
def test_id_collision_is_retried_in_the_same_lane(app: EchoMQ, lane: str | None) -> None:
    existing_id = app.jobs("mail").enqueue(b"theirs", lane="zoo").job_id
    single_client = Jobs(
        "mail",
        state_of(app).backend.sync.runner,
        cache(lambda: CollidingLease(existing_id)),
        max_payload_bytes=10,
    )
    batch_client = Jobs(
        "mail",
        state_of(app).backend.sync.runner,
        cache(lambda: CollidingLease(existing_id)),
        max_payload_bytes=10,
    )

    single = single_client.enqueue(b"ours", lane=lane)
    others = batch_client.enqueue_many([b"ours", b"ours"], lane=lane)

    assert [type(verdict) for verdict in (single, *others)] == [Enqueued] * 3
    assert existing_id not in [verdict.job_id for verdict in (single, *others)]
    assert [lane_of(app, verdict.job_id) for verdict in (single, *others)] == [lane] * 3
    assert lane_of(app, existing_id) == "zoo"


def test_bulk_enqueue_mixes_ready_scheduled_and_unique_jobs(app: EchoMQ) -> None:
    mail = app.jobs("mail")
    later, first, second = mail._minter.mint_many(3)
    verdicts = mail.enqueue_many(
        [
            NewJob(later, b"", lane="zoo", delay_ms=3_600_000),
            b"ready",
            NewJob(first, b"", lane="zoo", unique=UniqueKey("k")),
            NewJob(second, b"", lane="zoo", unique=UniqueKey("k")),
        ],
        lane="acme",
    )
    assert verdicts == [Scheduled(later), Enqueued(verdicts[1].job_id), Enqueued(first), Duplicate(first)]
    assert [lane_of(app, verdict.job_id) for verdict in verdicts] == ["zoo", "acme", "zoo", "zoo"]


def test_weight_limit_and_pause_change_the_order(app: EchoMQ) -> None:
    mail, lanes = app.jobs("mail"), app.lanes("mail")
    mail.enqueue_many([b"x"] * 20, lane="acme")
    mail.enqueue_many([b"x"] * 20, lane="zoo")
    assert taken_lanes(app, 4) == ["acme", "zoo", "acme", "zoo"]

    assert lanes.set_weight("acme", 3) == LaneUpdated("acme")
    assert taken_lanes(app, 4) == ["acme", "zoo", "acme", "acme"]
    assert lanes.set_weight("acme", None) == LaneUpdated("acme")
    lanes.set_limits("zoo", concurrency=4)
    assert taken_lanes(app, 4) == ["acme", "zoo", "acme", "acme"], "zoo has four in flight"
    lanes.set_limits("zoo", concurrency=None)
    assert lanes.pause("acme") == LaneUpdated("acme")
    assert taken_lanes(app, 2) == ["zoo", "zoo"]
    assert lanes.resume("acme") == LaneUpdated("acme")
    assert sorted(map(str, taken_lanes(app, 2))) == ["acme", "zoo"]


def test_queue_concurrency_limit_covers_all_lanes(app: EchoMQ) -> None:
    mail = app.jobs("mail")
    mail.enqueue_many([b"x"] * 3, lane="acme")
    mail.enqueue_many([b"x"] * 3)

    mail.set_limits(concurrency=2)
    assert len(taken_lanes(app, 10)) == 2
    full = mail.consumer.take(lease_ms=60_000, size=10)
    assert isinstance(full, Taken)
    assert (full.jobs, full.full) == ((), True)
    mail.set_limits(concurrency=None)
    assert len(taken_lanes(app, 10)) == 4


def test_manual_claims(app: EchoMQ) -> None:
    mail, lanes = app.jobs("mail"), app.lanes("mail")
    assert lanes.claim(lease_ms=1000) == Empty()
    assert lanes.claim_weighted(lease_ms=1000) == ()
    mail.enqueue_many([b"x"] * 9, lane="acme")
    lanes.set_weight("acme", 2)

    claimed = lanes.claim(lease_ms=60_000)
    weighted, batch = lanes.claim_weighted(lease_ms=60_000), lanes.claim_lane(lease_ms=60_000, size=5)
    assert isinstance(claimed, Claimed)
    assert not isinstance(weighted, Paused)
    assert not isinstance(batch, Paused)
    assert (claimed.lane, len(weighted), len(batch)) == ("acme", 2, 5)
    assert mail.consumer.complete(claimed.job_id, claimed.token) == Completed(claimed.job_id)

    mail.pause()
    assert lanes.claim(lease_ms=1000) == lanes.claim_weighted(lease_ms=1000) == lanes.claim_lane(lease_ms=1000)
    assert lanes.claim(lease_ms=1000) == Paused()
    assert lanes.depth("acme") == 1


def test_reap_only_affects_the_given_lane(app: EchoMQ) -> None:
    mail, lanes = app.jobs("mail"), app.lanes("mail")
    mail.enqueue(b"x", lane="acme")
    mail.enqueue(b"x", lane="zoo")
    with state_of(app).session.create_sync_connector() as client:
        for _ in range(2):
            claimed = lanes.claim(lease_ms=60_000)
            assert isinstance(claimed, Claimed)
            client.command("ZADD", mail.keys.active, 1, claimed.job_id.encode())  # Expire the lease.

    assert lanes.reap("acme", max_attempts=5) == 1
    assert (lanes.depth("acme"), lanes.depth("zoo"), mail.counts()["active"]) == (1, 0, 1)


def test_reassign(app: EchoMQ) -> None:
    mail, lanes = app.jobs("mail"), app.lanes("mail")
    job = mail.enqueue(b"x", lane="acme").job_id

    assert lanes.reassign(str(job), "zoo") == Reassigned(job, "zoo")
    assert lanes.reassign(job, "zoo") == AlreadyInLane(job, "zoo")
    scheduled = mail.enqueue_in(b"x", delay_ms=60_000, lane="acme").job_id
    assert lanes.reassign(scheduled, "zoo") == NotInLane(scheduled)
    flat, absent = mail.enqueue(b"x").job_id, mail.mint()
    assert (lanes.reassign(flat, "zoo"), lanes.reassign(absent, "zoo")) == (Gone(flat), Gone(absent))


def test_purge_works_in_batches_and_keeps_settings(app: EchoMQ) -> None:
    mail, lanes = app.jobs("mail"), app.lanes("mail")
    mail.enqueue_many([b"x"] * 1500, lane="acme")
    lanes.set_weight("acme", 5)

    assert lanes.purge("acme") == 1500
    assert list(lanes.list_all()) == [
        LaneInfo(lane="acme", depth=0, in_flight=0, limit=None, weight=5, paused=False, oldest=None)
    ]
    lanes.set_weight("acme", None)
    assert list(lanes.list_all()) == []


@pytest.mark.slow
async def test_async_listing_spans_pages(server: RealServer, app: EchoMQ) -> None:
    async with EchoMQ(server.url) as async_app:
        mail, lanes = async_app.ajobs("mail"), async_app.alanes("mail")
        names = [f"t{n:04}" for n in range(2500)]
        await mail.enqueue_many([NewJob(await mail.mint(), b"x", lane=name) for name in names])
        await asyncio.gather(lanes.pause("t0001"), lanes.set_limits("t0002", concurrency=3))

        assert [info.lane async for info in lanes.list_all()] == names
        assert [info.lane async for info in lanes.list_all(limit=7)] == names
        first = [info async for info in lanes.list_all() if info.lane < "t0003"]
        assert [(info.depth, info.paused, info.limit) for info in first] == [
            (1, False, None),
            (1, True, None),
            (1, False, 3),
        ]
        assert (await app.ainspector().backlog("mail")).pending_in_lanes == 2500
        assert app.inspector().backlog("mail").pending_in_lanes == 2500
        page = await state_of(app).session.aio.run(list_lanes(lanes.keys, limit=10))
        assert (len(page.lanes), page.cursor is None) == (10, False)
        async for info in lanes.list_all():
            assert info.lane == "t0000"
            break


def test_lists_empty_and_unregistered_lanes_once(app: EchoMQ) -> None:
    mail, lanes = app.jobs("mail"), app.lanes("mail")
    mail.enqueue(b"x", lane="t0007")
    with state_of(app).session.create_sync_connector() as client:
        for name in (f"t{n:04}" for n in range(1200)):
            client.command("HSET", mail.keys.group_weight, name, 2)
            client.command("SADD", mail.keys.paused, name)
        # Another client implementation does not register its lanes and may use arbitrary bytes as names.
        client.command("ZADD", mail.keys.base + b"g:\xff\x1b:pending", 0, mail.mint().encode())
        client.command("RPUSH", mail.keys.ring, b"\xff\x1b")

    for limit in (1000, 70):
        found = [info.lane for info in lanes.list_all(limit=limit)]
        assert found[0] == "t0007", "non-empty lanes are listed first"
        assert len(found) == len(set(found)) == 1201
        assert {f"t{n:04}" for n in range(1200)} < set(found)


def test_page_size_may_change_between_pages(app: EchoMQ) -> None:
    lanes, names = app.lanes("mail"), [f"t{n:04}" for n in range(3000)]
    with state_of(app).session.create_sync_connector() as client:
        client.command("SADD", app.jobs("mail").keys.paused, *names)
    run = state_of(app).session.sync.run
    pages = [run(list_lanes(lanes.keys, limit=100))]
    while pages[-1].cursor is not None:
        pages.append(run(list_lanes(lanes.keys, cursor=pages[-1].cursor, limit=50 if len(pages) % 2 else 100)))
    assert sorted(info.lane for page in pages for info in page.lanes) == names


async def test_get_and_browse(server: RealServer, app: EchoMQ) -> None:
    mail, lanes = app.jobs("mail"), app.lanes("mail")
    ids = [verdict.job_id for verdict in mail.enqueue_many([b"x"] * 5, lane="acme")]
    mail.enqueue(b"x", lane="zoo")
    lanes.set_limits("acme", concurrency=3)
    running = lanes.claim(lease_ms=60_000)
    assert isinstance(running, Claimed)
    assert running.job_id == ids[0]

    expected = LaneInfo(lane="acme", depth=4, in_flight=1, limit=3, weight=1, paused=False, oldest=ids[1])
    unknown_lane = LaneInfo(lane="nobody", depth=0, in_flight=0, limit=None, weight=1, paused=False, oldest=None)
    assert (lanes.get("acme"), lanes.get("nobody")) == (expected, unknown_lane)
    page = mail.browse("pending", lane="acme", limit=3)
    assert [job.job_id for job in page.jobs] == ids[:1:-1]
    assert [job.job_id for job in mail.browse("pending", lane="acme", limit=3, after=page.after).jobs] == [ids[1]]
    assert mail.browse("pending").jobs == ()
    async with EchoMQ(server.url) as async_app:
        assert await async_app.alanes("mail").get("acme") == expected
        oldest = await async_app.ajobs("mail").browse("pending", lane="acme", newest_first=False)
        assert [job.job_id for job in oldest.jobs] == ids[1:]
        with pytest.raises(InvalidOptionError, match="pending"):
            await async_app.ajobs("mail").browse("dead", lane="acme")


def test_wake_adds_token_only_if_needed(app: EchoMQ) -> None:
    mail = app.jobs("mail")
    assert mail._router.run_on_only_shard(wake, wakeups=3) is False, "no pending jobs"
    mail.enqueue_many([b"x"] * 3, lane="acme")
    with state_of(app).session.create_sync_connector() as client:
        client.command("DEL", mail.keys.wake)
        assert mail._router.run_on_only_shard(wake, wakeups=3, timekeeper="w") is True
        assert mail._router.run_on_only_shard(wake, wakeups=3) is False, "a token already exists"
        assert client.command("LRANGE", mail.keys.wake, 0, -1) == [b"3"]


@pytest.mark.parametrize("name", ["", "a b", "{x}", "x" * 129])
def test_invalid_lane_name_is_rejected_before_sending(name: str) -> None:
    app = EchoMQ("unix:///nowhere")
    state_of(app).session.node_id_lease.proceed_unleased()
    mail, lanes = app.jobs("mail"), app.lanes("mail")
    for call in (
        lambda: mail.enqueue(b"", lane=name),
        lambda: mail.enqueue_at(b"", at_ms=0, lane=name),
        lambda: mail.enqueue_in(b"", delay_ms=0, lane=name),
        lambda: mail.enqueue_many([b""], lane=name),
        lambda: mail.enqueue_many([NewJob(mail.mint(), b"", lane=name)]),
        lambda: lanes.set_weight(name, 1),
        lambda: lanes.set_limits(name, concurrency=1),
        lambda: lanes.pause(name),
        lambda: lanes.resume(name),
        lambda: lanes.reassign(mail.mint(), name),
        lambda: lanes.purge(name),
        lambda: lanes.reap(name),
        lambda: lanes.depth(name),
        lambda: lanes.get(name),
        lambda: mail.browse("pending", lane=name),
    ):
        with pytest.raises(InvalidNameError, match="lane name"):
            call()
    app.close()


def test_invalid_numbers_are_rejected_before_sending() -> None:
    app = EchoMQ("unix:///nowhere")
    mail, lanes = app.jobs("mail"), app.lanes("mail")
    for call in (
        lambda: lanes.set_weight("acme", 0),
        lambda: lanes.set_weight("acme", 1001),
        lambda: lanes.set_limits("acme", concurrency=0),
        lambda: lanes.claim(lease_ms=0),
        lambda: lanes.claim_lane(lease_ms=1000, size=1001),
        lambda: list(lanes.list_all(limit=1001)),
        lambda: list(lanes.list_all(limit=0)),
        lambda: mail.set_limits(concurrency=0),
        lambda: mail.consumer.take(lease_ms=1000, size=0),
        lambda: mail._router.run_on_only_shard(wake, wakeups=0),
    ):
        with pytest.raises(InvalidOptionError):
            call()
    with pytest.raises(PayloadTooLargeError):
        mail.enqueue(b"x" * (1 << 20) + b"x", lane="acme")
    app.close()


async def test_calls_fail_after_close(server: RealServer) -> None:
    app = EchoMQ(server.url)
    lanes, sync_lanes = app.alanes("closed"), app.lanes("closed")
    assert await lanes.depth("acme") == sync_lanes.depth("acme") == 0
    await app.aclose()
    with pytest.raises(ClosedError, match="Reopen it"):
        await lanes.depth("acme")
    with pytest.raises(ClosedError, match="Reopen it"):
        sync_lanes.depth("acme")
