"""The lanes of one queue through the application: both faces on a real server, and mistakes that are never sent."""

import asyncio
from functools import cache

import pytest

from echomq import EchoMQ, JobId
from echomq.client._sync.jobs import SyncJobs
from echomq.client.node_lease import NodeIdLease
from echomq.errors import ClosedError, InvalidNameError, InvalidOptionError, PayloadTooLargeError
from echomq.protocol.records import (
    AlreadyInLane,
    Claimed,
    Completed,
    ConcurrencyUpdated,
    Drained,
    Duplicate,
    Empty,
    Enqueued,
    Gone,
    LaneInfo,
    LaneUpdated,
    NewJob,
    NotInLane,
    Paused,
    Reassigned,
    Scheduled,
    StoredJob,
    Taken,
)
from tests.support.servers import RealServer


@pytest.fixture
def app(server: RealServer, app: EchoMQ) -> EchoMQ:
    """An application on an empty server: all tests here use one queue."""
    server.execute("FLUSHALL")
    return app


def lane_of(app: EchoMQ, job: JobId) -> str | None:
    row = app.jobs_sync("mail").get_job(job)
    assert isinstance(row, StoredJob)
    return row.lane


def taken_lanes(app: EchoMQ, size: int) -> list[str | None]:
    taken = app.jobs_sync("mail").take(lease_ms=60_000, size=size)
    assert isinstance(taken, Taken)
    return [job.lane for job in taken.jobs]


def test_every_admission_takes_a_lane(app: EchoMQ) -> None:
    mail, lanes = app.jobs_sync("mail"), app.lanes_sync("mail")
    ready = mail.enqueue(b"1", lane="acme", max_attempts=2)
    later = mail.enqueue_in(b"2", delay_ms=60_000, lane="acme")
    due = mail.enqueue_at(b"3", at_ms=0, lane="zoo")
    assert [type(answer) for answer in (ready, later, due)] == [Enqueued, Scheduled, Scheduled]
    assert [lane_of(app, answer.job_id) for answer in (ready, later, due)] == ["acme", "acme", "zoo"]
    assert (lanes.depth("acme"), lanes.depth("zoo")) == (1, 0)

    assert mail.promote().count == 1
    assert (lanes.depth("acme"), lanes.depth("zoo")) == (1, 1)
    assert mail.counts()["pending"] == 0, "none of them is in the flat set"


def test_one_call_fills_many_lanes_and_says_which_jobs_were_there(app: EchoMQ) -> None:
    mail, lanes = app.jobs_sync("mail"), app.lanes_sync("mail")
    own = mail.mint()

    answers = mail.enqueue_many([b"1", NewJob(own, b"2", lane="zoo"), NewJob(mail.mint(), b"3"), b"4"], lane="acme")
    again = mail.enqueue_many([NewJob(own, b"2", lane="acme")])

    assert [lane_of(app, answer.job_id) for answer in answers] == ["acme", "zoo", None, "acme"]
    assert again == [Duplicate(own)]
    assert (lanes.depth("acme"), lanes.depth("zoo"), mail.counts()["pending"]) == (2, 1, 1)


def test_a_job_that_exists_stays_in_its_lane_when_it_is_enqueued_into_another(app: EchoMQ) -> None:
    mail, lanes = app.jobs_sync("mail"), app.lanes_sync("mail")
    job = mail.enqueue(b"1", lane="acme").job_id

    assert mail.enqueue(b"1", job_id=job, lane="zoo") == Duplicate(job)
    assert (lanes.depth("acme"), lanes.depth("zoo")) == (1, 0)


class Twice(NodeIdLease):
    """Mints one id that exists already, and then new ones."""

    __slots__ = ("_first",)

    def __init__(self, first: JobId) -> None:
        super().__init__(node_id=1)
        self._first = [first]

    def try_mint(self) -> JobId | None:
        return self._first.pop() if self._first else super().try_mint()

    def mint_many(self, count: int) -> list[JobId]:
        first, self._first = self._first, []
        return [*first, *super().mint_many(count)][:count]


@pytest.mark.parametrize("lane", ["acme", None])
def test_an_id_that_was_minted_twice_is_minted_anew_in_a_lane_too(app: EchoMQ, lane: str | None) -> None:
    theirs = app.jobs_sync("mail").enqueue(b"theirs", lane="zoo").job_id
    ours = SyncJobs("mail", app.session_manager.sync_executor, cache(lambda: Twice(theirs)), max_payload_bytes=10)
    many = SyncJobs("mail", app.session_manager.sync_executor, cache(lambda: Twice(theirs)), max_payload_bytes=10)

    one = ours.enqueue(b"ours", lane=lane)
    others = many.enqueue_many([b"ours", b"ours"], lane=lane)

    assert [type(answer) for answer in (one, *others)] == [Enqueued] * 3
    assert theirs not in [answer.job_id for answer in (one, *others)]
    assert [lane_of(app, answer.job_id) for answer in (one, *others)] == [lane] * 3
    assert lane_of(app, theirs) == "zoo"


def test_lanes_have_turns_and_settings_change_them(app: EchoMQ) -> None:
    mail, lanes = app.jobs_sync("mail"), app.lanes_sync("mail")
    mail.enqueue_many([b"x"] * 20, lane="acme")
    mail.enqueue_many([b"x"] * 20, lane="zoo")
    assert taken_lanes(app, 4) == ["acme", "zoo", "acme", "zoo"]

    assert lanes.set_weight("acme", 3) == LaneUpdated("acme")
    assert taken_lanes(app, 4) == ["acme", "acme", "acme", "zoo"]
    assert lanes.set_weight("acme", None) == LaneUpdated("acme")
    assert lanes.set_limit("zoo", 4) == LaneUpdated("zoo")
    assert taken_lanes(app, 4) == ["acme", "zoo", "acme", "acme"], "zoo has four in flight"
    assert lanes.set_limit("zoo", None) == LaneUpdated("zoo")
    assert lanes.pause("acme") == LaneUpdated("acme")
    assert taken_lanes(app, 2) == ["zoo", "zoo"]
    assert lanes.resume("acme") == LaneUpdated("acme")
    assert sorted(map(str, taken_lanes(app, 2))) == ["acme", "zoo"]


def test_a_ceiling_holds_for_all_lanes_together(app: EchoMQ) -> None:
    mail = app.jobs_sync("mail")
    mail.enqueue_many([b"x"] * 3, lane="acme")
    mail.enqueue_many([b"x"] * 3)

    assert mail.set_concurrency(2) == ConcurrencyUpdated(2)
    assert len(taken_lanes(app, 10)) == 2
    full = mail.take(lease_ms=60_000, size=10)
    assert isinstance(full, Taken)
    assert (full.jobs, full.full) == ((), True)
    assert mail.set_concurrency(None) == ConcurrencyUpdated(None)
    assert len(taken_lanes(app, 10)) == 4


def test_claims_by_hand_name_the_lane_and_are_settled_like_any_other(app: EchoMQ) -> None:
    mail, lanes = app.jobs_sync("mail"), app.lanes_sync("mail")
    assert lanes.claim(lease_ms=1000) == Empty()
    assert lanes.claim_weighted(lease_ms=1000) == ()
    mail.enqueue_many([b"x"] * 9, lane="acme")
    lanes.set_weight("acme", 2)

    one = lanes.claim(lease_ms=60_000)
    two, rest = lanes.claim_weighted(lease_ms=60_000), lanes.claim_lane(lease_ms=60_000, size=5)
    assert isinstance(one, Claimed)
    assert not isinstance(two, Paused)
    assert not isinstance(rest, Paused)
    assert (one.lane, len(two), len(rest)) == ("acme", 2, 5)
    assert mail.complete(one.job_id, one.token) == Completed(one.job_id)

    mail.pause()
    assert lanes.claim(lease_ms=1000) == lanes.claim_weighted(lease_ms=1000) == lanes.claim_lane(lease_ms=1000)
    assert lanes.claim(lease_ms=1000) == Paused()
    assert lanes.depth("acme") == 1


def test_a_lane_takes_back_its_own_lapsed_jobs_only(app: EchoMQ) -> None:
    mail, lanes = app.jobs_sync("mail"), app.lanes_sync("mail")
    mail.enqueue(b"x", lane="acme")
    mail.enqueue(b"x", lane="zoo")
    with app.session.create_sync_connector() as client:
        for _ in range(2):
            claimed = lanes.claim(lease_ms=60_000)
            assert isinstance(claimed, Claimed)
            client.command("ZADD", mail.keys.active, 1, bytes(claimed.job_id))  # its lease has lapsed long ago

    assert lanes.reap("acme", max_attempts=5) == 1
    assert (lanes.depth("acme"), lanes.depth("zoo"), mail.counts()["active"]) == (1, 0, 1)


def test_a_waiting_job_moves_to_another_lane(app: EchoMQ) -> None:
    mail, lanes = app.jobs_sync("mail"), app.lanes_sync("mail")
    job = mail.enqueue(b"x", lane="acme").job_id

    assert lanes.reassign(str(job), "zoo") == Reassigned(job, "zoo")
    assert lanes.reassign(job, "zoo") == AlreadyInLane(job, "zoo")
    scheduled = mail.enqueue_in(b"x", delay_ms=60_000, lane="acme").job_id
    assert lanes.reassign(scheduled, "zoo") == NotInLane(scheduled)
    flat, absent = mail.enqueue(b"x").job_id, mail.mint()
    assert (lanes.reassign(flat, "zoo"), lanes.reassign(absent, "zoo")) == (Gone(flat), Gone(absent))


def test_a_lane_is_emptied_in_slices_and_its_settings_stay(app: EchoMQ) -> None:
    mail, lanes = app.jobs_sync("mail"), app.lanes_sync("mail")
    mail.enqueue_many([b"x"] * 1500, lane="acme")
    lanes.set_weight("acme", 5)

    assert lanes.drain("acme") == Drained(1000, more=True)
    assert lanes.drain("acme") == Drained(500, more=False)
    assert list(lanes.list_all()) == [
        LaneInfo(lane="acme", depth=0, in_flight=0, limit=None, weight=5, paused=False, oldest=None)
    ]
    lanes.set_weight("acme", None)
    assert list(lanes.list_all()) == []


async def test_the_face_for_asyncio_walks_more_lanes_than_a_slice_has(server: RealServer, app: EchoMQ) -> None:
    async with EchoMQ(server.url) as aio:
        mail, lanes = aio.jobs("mail"), aio.lanes("mail")
        names = [f"t{n:04}" for n in range(2500)]
        await mail.enqueue_many([NewJob(await mail.mint(), b"x", lane=name) for name in names])
        await asyncio.gather(lanes.pause("t0001"), lanes.set_limit("t0002", 3))

        assert [info.lane async for info in lanes.list_all()] == names
        assert [info.lane async for info in lanes.list_all(limit=7)] == names
        first = [info async for info in lanes.list_all() if info.lane < "t0003"]
        assert [(info.depth, info.paused, info.limit) for info in first] == [
            (1, False, None),
            (1, True, None),
            (1, False, 3),
        ]
        assert (await lanes.waiting(), app.lanes_sync("mail").waiting()) == (2500, 2500)
        page = await lanes.list(limit=10)
        assert (len(page.lanes), page.cursor is None) == (10, False)
        async for info in lanes.list_all():
            assert info.lane == "t0000"
            break


def test_settings_without_jobs_and_lanes_of_other_speakers_are_listed_once_each(app: EchoMQ) -> None:
    mail, lanes = app.jobs_sync("mail"), app.lanes_sync("mail")
    mail.enqueue(b"x", lane="t0007")
    with app.session.create_sync_connector() as client:
        for name in (f"t{n:04}" for n in range(1200)):
            client.command("HSET", mail.keys.group_weight, name, 2)
            client.command("SADD", mail.keys.paused, name)
        # As another speaker leaves them: it keeps no registry of lanes, and may use any bytes.
        client.command("ZADD", mail.keys.base + b"g:\xff\x1b:pending", 0, bytes(mail.mint()))
        client.command("RPUSH", mail.keys.ring, b"\xff\x1b")

    for limit in (1000, 70):
        found = [info.lane for info in lanes.list_all(limit=limit)]
        assert found[0] == "t0007", "those with jobs come first"
        assert len(found) == len(set(found)) == 1201
        assert {f"t{n:04}" for n in range(1200)} < set(found)


def test_pages_of_different_sizes_tell_each_setting_once(app: EchoMQ) -> None:
    lanes, names = app.lanes_sync("mail"), [f"t{n:04}" for n in range(3000)]
    with app.session.create_sync_connector() as client:
        client.command("SADD", app.jobs_sync("mail").keys.paused, *names)
    pages = [lanes.list()]
    while pages[-1].cursor is not None:
        pages.append(lanes.list(cursor=pages[-1].cursor, limit=50 if len(pages) % 2 else 100))
    assert sorted(info.lane for page in pages for info in page.lanes) == names


async def test_one_lane_and_its_jobs_are_read_by_both_faces(server: RealServer, app: EchoMQ) -> None:
    mail, lanes = app.jobs_sync("mail"), app.lanes_sync("mail")
    ids = [answer.job_id for answer in mail.enqueue_many([b"x"] * 5, lane="acme")]
    mail.enqueue(b"x", lane="zoo")
    lanes.set_limit("acme", 3)
    running = lanes.claim(lease_ms=60_000)
    assert isinstance(running, Claimed)
    assert running.job_id == ids[0]

    told = LaneInfo(lane="acme", depth=4, in_flight=1, limit=3, weight=1, paused=False, oldest=ids[1])
    nobody = LaneInfo(lane="nobody", depth=0, in_flight=0, limit=None, weight=1, paused=False, oldest=None)
    assert (lanes.get("acme"), lanes.get("nobody")) == (told, nobody)
    page = lanes.browse("acme", limit=3)
    assert [job.job_id for job in page.jobs] == ids[:1:-1]
    assert [job.job_id for job in lanes.browse("acme", limit=3, after=page.after).jobs] == [ids[1]]
    assert mail.browse("pending").jobs == ()
    async with EchoMQ(server.url) as aio:
        assert await aio.lanes("mail").get("acme") == told
        oldest = await aio.lanes("mail").browse("acme", newest_first=False)
        assert [job.job_id for job in oldest.jobs] == ids[1:]
        assert await aio.jobs("mail").browse("pending", lane="acme", newest_first=False) == oldest
        with pytest.raises(InvalidOptionError, match="pending only"):
            await aio.jobs("mail").browse("dead", lane="acme")


def test_a_wake_up_is_passed_on_where_something_waits_and_none_lies_there(app: EchoMQ) -> None:
    mail = app.jobs_sync("mail")
    assert mail.wake(wakeups=3) is False, "nothing waits"
    mail.enqueue_many([b"x"] * 3, lane="acme")
    with app.session.create_sync_connector() as client:
        client.command("DEL", mail.keys.wake)
        assert mail.wake(wakeups=3, watcher="w") is True
        assert mail.wake(wakeups=3) is False, "one lies there already"
        assert client.command("LRANGE", mail.keys.wake, 0, -1) == [b"3"]


@pytest.mark.parametrize("name", ["", "a b", "{x}", "a:b", "é", "x" * 129])
def test_a_name_that_no_lane_can_have_is_refused_before_anything_is_sent(name: str) -> None:
    app = EchoMQ("unix:///nowhere", node_id=1)
    mail, lanes = app.jobs_sync("mail"), app.lanes_sync("mail")
    for call in (
        lambda: mail.enqueue(b"", lane=name),
        lambda: mail.enqueue_at(b"", at_ms=0, lane=name),
        lambda: mail.enqueue_in(b"", delay_ms=0, lane=name),
        lambda: mail.enqueue_many([b""], lane=name),
        lambda: mail.enqueue_many([NewJob(mail.mint(), b"", lane=name)]),
        lambda: lanes.set_weight(name, 1),
        lambda: lanes.set_limit(name, 1),
        lambda: lanes.pause(name),
        lambda: lanes.resume(name),
        lambda: lanes.reassign(mail.mint(), name),
        lambda: lanes.drain(name),
        lambda: lanes.reap(name),
        lambda: lanes.depth(name),
        lambda: lanes.get(name),
        lambda: lanes.browse(name),
        lambda: mail.browse("pending", lane=name),
    ):
        with pytest.raises(InvalidNameError, match="lane name"):
            call()
    app.close()


def test_numbers_that_cannot_be_are_refused_before_anything_is_sent() -> None:
    app = EchoMQ("unix:///nowhere", node_id=1)
    mail, lanes = app.jobs_sync("mail"), app.lanes_sync("mail")
    for call in (
        lambda: lanes.set_weight("acme", 0),
        lambda: lanes.set_weight("acme", 1001),
        lambda: lanes.set_limit("acme", 0),
        lambda: lanes.claim(lease_ms=0),
        lambda: lanes.claim_lane(lease_ms=1000, size=1001),
        lambda: lanes.drain("acme", limit=0),
        lambda: lanes.list(limit=1001),
        lambda: list(lanes.list_all(limit=0)),
        lambda: mail.set_concurrency(0),
        lambda: mail.take(lease_ms=1000, size=0),
        lambda: mail.wake(wakeups=0),
    ):
        with pytest.raises(InvalidOptionError):
            call()
    with pytest.raises(PayloadTooLargeError):
        mail.enqueue(b"x" * (1 << 20) + b"x", lane="acme")
    app.close()


async def test_the_lanes_of_a_closed_application_say_so(server: RealServer) -> None:
    app = EchoMQ(server.url)
    lanes, blocking = app.lanes("closed"), app.lanes_sync("closed")
    assert await lanes.depth("acme") == blocking.depth("acme") == 0
    await app.aclose()
    with pytest.raises(ClosedError, match="enter it again"):
        await lanes.depth("acme")
    with pytest.raises(ClosedError, match="enter it again"):
        blocking.depth("acme")
