"""The schedules of one queue through the application: both faces on a real server, wrong clocks, and many who fire.

Time passes as in the contract tests: every instant in the database is moved back (tests/support/lua_body.py).
"""

import asyncio
import random
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Sequence
from itertools import islice

import pytest

from echomq import ConnectionOptions, Cron, EchoMQ, Every, JobId, MisfirePolicy
from echomq.client._sync.jobs import SyncJobs
from echomq.client._sync.schedules import SyncSchedules
from echomq.client.node_lease import NodeIdLease
from echomq.errors import InvalidNameError, PayloadTooLargeError, WrongTypeError
from echomq.protocol.records import (
    DueSchedule,
    Duplicate,
    FireDueResult,
    NewSchedule,
    Occurrence,
    OccurrenceOutcome,
    ScheduleChange,
    ScheduleFired,
    ScheduleGone,
    SchedulePaused,
    ScheduleRegistered,
    ScheduleRemoved,
    ScheduleResumed,
    StoredJob,
    StoredSchedule,
)
from echomq.protocol.timing import plan_firing
from echomq.protocol.transitions.firing import fire_schedule
from tests.support.lua_body import _DATABASE, LuaBody
from tests.support.servers import RealServer
from tests.support.state import HOUR

MINUTE = 60_000
QUARTERS = Cron("*/15 * * * *")


@pytest.fixture
def url(server: RealServer) -> str:
    return f"{server.url}?db={_DATABASE}"


@pytest.fixture
def time(server: RealServer) -> Iterator[LuaBody]:
    """What lets time pass, and stops with an empty database."""
    body = LuaBody(server.unix_path)
    body.flush()
    yield body
    body.flush()
    body.close()


@pytest.fixture
def app(url: str, time: LuaBody) -> Iterator[EchoMQ]:
    with EchoMQ(url) as opened:
        yield opened


@pytest.fixture
def schedules(app: EchoMQ) -> SyncSchedules:
    return app.schedules_sync("mail")


def stored(schedules: SyncSchedules, name: str) -> StoredSchedule:
    found = schedules.get(name)
    assert isinstance(found, StoredSchedule)
    return found


def server_now(time: LuaBody) -> int:
    return time.connection.now_ms()


def row_of(app: EchoMQ, job: JobId) -> StoredJob:
    row = app.jobs_sync("mail").get_job(job)
    assert isinstance(row, StoredJob)
    return row


# --- declaring --------------------------------------------------------------------------------------------------------


def test_a_declaration_stands_as_it_was_made(schedules: SyncSchedules, time: LuaBody) -> None:
    made = schedules.register(
        "nightly",
        Cron("30 2 * * *", "Europe/Berlin"),
        b"report",
        lane="acme",
        max_attempts=2,
        misfire=MisfirePolicy.skip(),
    )
    assert made.change is ScheduleChange.CREATED
    found = stored(schedules, "nightly")
    assert found.trigger == Cron("30 2 * * *", "Europe/Berlin")
    assert (found.payload, found.lane, found.max_attempts, found.misfire) == (
        b"report",
        "acme",
        2,
        MisfirePolicy.skip(),
    )
    assert found.next_at_ms == made.next_at_ms == next(Cron("30 2 * * *", "Europe/Berlin").runs_after(server_now(time)))
    assert found.next_runs(3) == tuple(islice(Cron("30 2 * * *", "Europe/Berlin").runs_after(server_now(time)), 3))


def test_many_are_declared_in_one_round_trip_and_again_by_every_worker(app: EchoMQ, time: LuaBody) -> None:
    new = [NewSchedule(name=f"s{number}", trigger=QUARTERS, payload=b"") for number in range(30)]
    new += [NewSchedule(name=f"p{number}", trigger=Every(HOUR + number), payload=b"") for number in range(30)]

    async def declare() -> list[ScheduleRegistered]:
        return await app.schedules("mail").register_many(new)

    async def all_at_once() -> list[list[ScheduleRegistered]]:
        return await asyncio.gather(*[declare() for _ in range(5)])

    first, *others = asyncio.run(all_at_once())
    assert {one.change for one in first} == {ScheduleChange.CREATED}
    for told in others:
        assert {one.change for one in told} == {ScheduleChange.KEPT}
        assert [one.next_at_ms for one in told] == [one.next_at_ms for one in first]


class WrongClock:
    def __init__(self, off_ms: int, time: LuaBody) -> None:
        self._off_ms, self._time = off_ms, time

    def unix_ms(self) -> int:
        return self._time.connection.now_ms() + self._off_ms

    def monotonic_ms(self) -> int:
        return 0


@pytest.mark.parametrize("off_ms", [-30 * 24 * HOUR, -5 * MINUTE, 5 * MINUTE, 30 * 24 * HOUR])
def test_case_65_a_host_whose_clock_is_wrong_declares_and_resumes_by_the_servers(
    app: EchoMQ, time: LuaBody, off_ms: int
) -> None:
    jobs = app.jobs_sync("mail")
    schedules = SyncSchedules(
        jobs,
        app.session_manager.sync_executor,
        lambda: app.session.node_lease,
        max_payload_bytes=10,
        clock=WrongClock(off_ms, time),
    )
    made = schedules.register("quarters", QUARTERS, b"")
    assert made.next_at_ms is not None
    assert 0 <= made.next_at_ms - server_now(time) <= 15 * MINUTE
    schedules.pause("quarters")
    resumed = schedules.resume("quarters")
    assert isinstance(resumed, ScheduleResumed)
    assert 0 <= resumed.next_at_ms - server_now(time) <= 15 * MINUTE


def test_what_cannot_be_is_not_sent(app: EchoMQ) -> None:
    schedules = app.schedules_sync("mail")
    for call in (schedules.pause, schedules.resume, schedules.remove, schedules.get, schedules.run_now):
        with pytest.raises(InvalidNameError):
            call("a b")
    with pytest.raises(PayloadTooLargeError):
        schedules.register("s", QUARTERS, b"x" * (2 << 20))


# --- looking after ----------------------------------------------------------------------------------------------------


def test_a_pause_lasts_until_it_is_ended_and_nothing_is_made_up_for(schedules: SyncSchedules, time: LuaBody) -> None:
    first = schedules.register("hourly", Every(HOUR), b"").next_at_ms
    assert first is not None
    assert schedules.pause("hourly") == SchedulePaused("hourly")
    assert stored(schedules, "hourly").next_runs() == ()
    time.advance(5)
    assert schedules.fire_due().fired == ()
    assert schedules.register("hourly", Every(HOUR), b"").next_at_ms is None
    resumed = schedules.resume("hourly")
    assert isinstance(resumed, ScheduleResumed)
    assert (resumed.next_at_ms - first) % HOUR == 0, "the phase is another"
    assert 0 <= resumed.next_at_ms - server_now(time) <= HOUR


def test_one_is_run_by_hand(app: EchoMQ, schedules: SyncSchedules) -> None:
    schedules.register("hourly", Every(HOUR), b"x", lane="acme")
    before = stored(schedules, "hourly").next_at_ms
    made = schedules.run_now("hourly")
    assert isinstance(made, Occurrence)
    row = row_of(app, made.job_id)
    assert (row.schedule, row.tick_ms, row.lane, row.payload) == ("hourly", made.tick_ms, "acme", b"x")
    assert schedules.run_now("hourly", job_id=made.job_id) == Duplicate(made.job_id)
    after = stored(schedules, "hourly")
    assert (after.next_at_ms, after.fires, after.last_job_id) == (before, 1, made.job_id)


def test_one_is_removed(schedules: SyncSchedules) -> None:
    schedules.register("hourly", Every(HOUR), b"")
    assert schedules.remove("hourly") == ScheduleRemoved("hourly")
    for call in (schedules.remove, schedules.pause, schedules.resume, schedules.get, schedules.run_now):
        assert call("hourly") == ScheduleGone("hourly")


def test_all_are_walked_the_soonest_first(app: EchoMQ, schedules: SyncSchedules) -> None:
    for number in range(7):
        schedules.register(f"s{number}", Every((7 - number) * HOUR), b"")
    schedules.pause("s3")
    names = ["s6", "s5", "s4", "s2", "s1", "s0", "s3"]
    assert [one.name for one in schedules.list_all(limit=2)] == names
    page = schedules.list(limit=3)
    assert [one.name for one in page.schedules] == names[:3]
    assert [one.name for one in schedules.list(after=page.after).schedules] == names[3:]

    async def walk() -> list[str]:
        return [one.name async for one in app.schedules("mail").list_all(limit=3)]

    assert asyncio.run(walk()) == names


# --- firing -----------------------------------------------------------------------------------------------------------


def test_what_is_due_is_fired_and_the_next_run_is_told(app: EchoMQ, schedules: SyncSchedules, time: LuaBody) -> None:
    at = schedules.register("hourly", Every(HOUR), b"x", misfire=MisfirePolicy.all()).next_at_ms
    idle = schedules.fire_due()
    assert idle == FireDueResult((), more=False, now_ms=idle.now_ms, next_at_ms=at)
    assert at is not None
    assert 0 < at - idle.now_ms <= HOUR
    time.advance(3)
    done = schedules.fire_due()
    assert [len(one.occurrences) for one in done.fired] == [3]
    assert done.next_at_ms == at
    assert not done.more
    for earlier, later in zip(done.fired[0].occurrences, done.fired[0].occurrences[1:], strict=False):
        assert later.tick_ms - earlier.tick_ms == HOUR
        assert earlier.job_id < later.job_id
    assert row_of(app, done.fired[0].occurrences[0].job_id).tick_ms == done.fired[0].occurrences[0].tick_ms


def test_case_63_the_next_occurrence_hangs_on_no_earlier_one(
    app: EchoMQ, schedules: SyncSchedules, time: LuaBody
) -> None:
    schedules.register("hourly", Every(HOUR), b"", overlaps=False)
    for _ in range(3):
        time.advance(1)
        done = schedules.fire_due()
        assert [one.outcome for one in done.fired[0].occurrences] == [OccurrenceOutcome.ENQUEUED]
        app.jobs_sync("mail").remove(done.fired[0].occurrences[0].job_id)


def test_a_step_inserts_a_bounded_number_of_jobs(schedules: SyncSchedules, time: LuaBody) -> None:
    for name in ("a", "b"):
        schedules.register(name, Every(MINUTE), b"", misfire=MisfirePolicy.all(max_catch_up=1000))
    time.advance(12)
    done = schedules.fire_due()
    assert [len(one.occurrences) for one in done.fired] == [720]
    assert done.more
    assert [len(one.occurrences) for one in schedules.fire_due().fired] == [720]


def test_one_that_cannot_be_fired_keeps_nobody_from_it(app: EchoMQ, schedules: SyncSchedules, time: LuaBody) -> None:
    schedules.register("flat", Every(HOUR), b"")
    schedules.register("lane", Every(HOUR), b"", lane="acme")
    schedules.register("broken", Every(HOUR), b"")
    with app.session.create_sync_connector() as client:
        client.command("SET", schedules.keys.pending, "another program's")
        client.command("HSET", schedules.keys.schedule_record("broken"), "every_ms", "often")
        time.advance(1)
        done = schedules.fire_due()
        assert [one.name for one in done.fired] == ["lane"]
        assert [(name, type(error)) for name, error in done.failed] == [("flat", WrongTypeError)]
        assert done.corrupt == ("broken",)
        client.command("DEL", schedules.keys.pending)
    assert [one.name for one in schedules.fire_due().fired] == ["flat"]


def test_an_id_that_was_minted_twice_costs_no_tick(app: EchoMQ, schedules: SyncSchedules, time: LuaBody) -> None:
    """A server that has lost its node leases lets two processes mint the same ids."""
    taken = app.jobs_sync("mail").enqueue(b"another's").job_id

    class Minting(SyncJobs):
        def mint(self) -> JobId:
            fresh.append(super().mint())
            return taken if len(fresh) in (1, 3) else fresh[-1]

    fresh: list[JobId] = []
    nodes = NodeIdLease(node_id=7)
    twice = Minting("mail", app.session_manager.sync_executor, lambda: nodes, max_payload_bytes=10)
    other = SyncSchedules(twice, app.session_manager.sync_executor, lambda: nodes, max_payload_bytes=10)
    other.register("hourly", Every(HOUR), b"")
    time.advance(1)
    (fired,) = other.fire_due().fired
    (one,) = fired.occurrences
    assert (one.job_id, one.outcome) == (fresh[-1], OccurrenceOutcome.ENQUEUED)
    assert len(fresh) == 2
    made = other.run_now("hourly")
    assert isinstance(made, Occurrence)
    assert made.job_id == fresh[-1] != taken


def test_what_other_speakers_have_registered_is_fired_too(app: EchoMQ, schedules: SyncSchedules, time: LuaBody) -> None:
    keys = schedules.keys
    with app.session.create_sync_connector() as client:
        client.command("HSET", keys.repeatable(b"theirs"), "every_ms", HOUR, "template", "x")
        client.command("ZADD", keys.repeat, server_now(time) - 1, "theirs")
    done = schedules.fire_repeats()
    ((name, job),) = done.occurrences
    assert name == b"theirs"
    assert row_of(app, job).payload == b"x"
    assert schedules.fire_repeats().occurrences == ()


# --- many who fire ----------------------------------------------------------------------------------------------------

WORKERS = 20
SCHEDULES = 50
LANES = [None, "red", "blue"]
LONG_AGO = 400_000 * HOUR
JUMPS_H = [1, 2, -1, 1, 3, -2, 2, 1, -3, 4] * 2
"""How the clock jumps, in hours."""


def fifty() -> list[NewSchedule]:
    """Periods of a quarter of an hour to two hours, of odd lengths too, and cron texts of whole quarters."""
    periods = [Every((15 + 3 * number) * MINUTE + 7 * number) for number in range(36)]
    texts = [QUARTERS, Cron("0 * * * *"), Cron("*/20 * * * *", "Asia/Kolkata"), Cron("5,50 * * * *")]
    timings = periods + texts * 3 + [Every(20 * MINUTE, LONG_AGO + MINUTE), Every(HOUR, LONG_AGO)]
    return [
        NewSchedule(
            name=f"s{at:02}",
            trigger=timing,
            payload=b"",
            lane=LANES[at % 3],
            misfire=MisfirePolicy.all(max_catch_up=1000),
        )
        for at, timing in enumerate(timings)
    ]


async def test_w35_each_occurrence_is_inserted_exactly_once_however_many_fire(url: str, time: LuaBody) -> None:
    """Twenty programs fire the same fifty schedules while the clock jumps forth and back: none twice, none missed."""
    patient = ConnectionOptions(url=url, reply_timeout=120)  # each waits behind the calls of all others
    apps = [await EchoMQ(connection=patient).open() for _ in range(WORKERS)]
    dice = random.Random(1)
    try:
        new = fifty()
        assert len(new) == SCHEDULES
        told = await asyncio.gather(*[app.schedules("mail").register_many(new) for app in apps])
        first = {one.name: one.next_at_ms for one in told[0]}
        assert all({one.name: one.next_at_ms for one in each} == first for each in told)

        async def fire(app: EchoMQ) -> int:
            """Fire until the clock has ended its jumps and nothing is due."""
            schedules, count = app.schedules("mail"), 0
            while True:
                ended = over.is_set()
                done = await schedules.fire_due(limit=dice.choice([1, 7, 100]))
                count += sum(len(one.occurrences) for one in done.fired)
                assert not done.failed
                if ended and not done.more:
                    return count

        over = asyncio.Event()
        firing = [asyncio.create_task(fire(app)) for app in apps]
        for hours in JUMPS_H:
            await asyncio.to_thread(time.advance, hours)
            await asyncio.sleep(0)
        over.set()
        counts = await asyncio.gather(*firing)
        jobs = [job async for job in waiting(apps[0])]
        after = {one.name: one async for one in apps[0].schedules("mail").list_all()}
    finally:
        for app in apps:
            await app.aclose()

    moved_ms = sum(JUMPS_H) * HOUR
    ticks: dict[str, list[int]] = defaultdict(list)
    for job in jobs:
        assert job.schedule is not None
        assert job.tick_ms is not None
        ticks[job.schedule].append(job.tick_ms)
    for one in new:
        begun, end = first[one.name], after[one.name].next_at_ms
        assert begun is not None
        assert end is not None
        step = after[one.name].trigger
        assert step is not None
        begun -= moved_ms  # as the database says it by now
        wanted = [begun, *[tick for tick in islice(step.runs_after(begun), 200) if tick < end]]
        assert sorted(ticks[one.name]) == wanted, f"{one.name} has other occurrences than ticks"
        assert next(step.runs_after(wanted[-1])) == end, f"{one.name} has lost its phase"
        assert after[one.name].fires == len(wanted)
        assert after[one.name].dropped == 0
    assert sum(counts) == len(jobs)


async def test_w35_of_twenty_who_have_seen_the_same_ticks_one_fires_each(url: str, time: LuaBody) -> None:
    patient = ConnectionOptions(url=url, reply_timeout=120)  # each waits behind the calls of all others
    apps = [await EchoMQ(connection=patient).open() for _ in range(WORKERS)]
    try:
        await apps[0].schedules("mail").register_many(fifty())
        time.advance(3)
        seen = await asyncio.gather(*[app.schedules("mail").due(limit=100) for app in apps])
        assert {len(due.schedules) for due in seen} == {SCHEDULES}
        answers = await asyncio.gather(
            *[fire_all(app, due.schedules, due.now_ms) for app, due in zip(apps, seen, strict=True)]
        )
        assert [sum(column) for column in zip(*answers, strict=True)] == [1] * SCHEDULES
        after = [one async for one in apps[0].schedules("mail").list_all()]
        jobs = [job async for job in waiting(apps[0])]
        assert len({(job.schedule, job.tick_ms) for job in jobs}) == len(jobs) == sum(one.fires for one in after)
    finally:
        for app in apps:
            await app.aclose()


async def fire_all(app: EchoMQ, schedules: Sequence[DueSchedule], now_ms: int) -> list[bool]:
    """Fire these, whoever else does, and say of each whether it was fired by this call."""
    mail, calls = app.jobs("mail"), []
    for one in schedules:
        made = plan_firing(one.trigger, one.misfire, due_ms=one.due_at_ms, now_ms=now_ms)
        ids = [await mail.mint() for _ in made.ticks]
        told = made if isinstance(one.trigger, Cron) else None
        calls.append(fire_schedule(mail.keys, one.name, due_ms=one.due_at_ms, jobs=ids, plan=told))
    return [isinstance(answer, ScheduleFired) for answer in await app.session.aio.run_all(calls)]


async def waiting(app: EchoMQ) -> AsyncIterator[StoredJob]:
    mail = app.jobs("mail")
    for lane in LANES:
        after = None
        while True:
            page = await mail.browse("pending", lane=lane, limit=500, after=after)
            for one in page.jobs:
                row = await mail.get_job(one.job_id)
                assert isinstance(row, StoredJob)
                yield row
            after = page.after
            if after is None:
                break
