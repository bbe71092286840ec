"""The schedules clients against a real server.

Time is advanced by shifting every timestamp in the database back. See tests/support/lua_body.py.
"""

import asyncio
import random
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Sequence
from itertools import islice

import pytest

from echomq import ConnectionOptions, Cron, EchoMQ, Every, JobId, MisfirePolicy
from echomq._utils.errors import WrongTypeError
from echomq.app import state_of
from echomq.engine.producer.minter_sync import SyncMinter
from echomq.errors import InvalidNameError, PayloadTooLargeError
from echomq.features.schedules.firing_sync import SyncScheduleFirer
from echomq.features.schedules.sync import Schedules
from echomq.protocol import Duplicate, NewSchedule, ScheduleGone
from echomq.protocol.keys import QueueKeys
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.schedules.calls import due_schedules, fire_schedule
from echomq.protocol.schedules.records import (
    DueSchedule,
    FireDueResult,
    Occurrence,
    OccurrenceOutcome,
    ScheduleChange,
    ScheduleFired,
    SchedulePaused,
    ScheduleRegistered,
    ScheduleRemoved,
    ScheduleResumed,
    StoredSchedule,
)
from echomq.protocol.timing.misfire import plan_firing
from tests.support.fakes import OfflineLease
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
    """Control over the time of an empty database."""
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
def schedules(app: EchoMQ) -> Schedules:
    return app.schedules("mail")


def firer_of(schedules: Schedules) -> SyncScheduleFirer:
    return SyncScheduleFirer(schedules.keys, schedules._runner, schedules._minter, publishes_events=False)


def stored(schedules: Schedules, name: str) -> StoredSchedule:
    found = schedules.get(name)
    assert isinstance(found, StoredSchedule)
    return found


def server_now(time: LuaBody) -> int:
    return time.connection.now_ms()


def row_of(app: EchoMQ, job: JobId) -> StoredJob:
    row = app.jobs("mail").get_job(job)
    assert isinstance(row, StoredJob)
    return row


# Registering


def test_register_stores_all_fields(schedules: Schedules, time: LuaBody) -> None:
    registered = schedules.register(
        "nightly",
        Cron("30 2 * * *", "Europe/Berlin"),
        b"report",
        lane="acme",
        max_attempts=2,
        misfire=MisfirePolicy.skip(),
    )
    assert registered.change is ScheduleChange.CREATED
    found = stored(schedules, "nightly")
    assert found.trigger == Cron("30 2 * * *", "Europe/Berlin")
    assert (found.payload, found.lane, found.max_attempts, found.misfire) == (
        b"report",
        "acme",
        2,
        MisfirePolicy.skip(),
    )
    assert (
        found.next_at_ms
        == registered.next_at_ms
        == next(Cron("30 2 * * *", "Europe/Berlin").runs_after(server_now(time)))
    )
    assert found.next_runs(3) == tuple(islice(Cron("30 2 * * *", "Europe/Berlin").runs_after(server_now(time)), 3))


def test_concurrent_register_many_is_idempotent(app: EchoMQ, time: LuaBody) -> None:
    new = [NewSchedule(name=f"s{number}", trigger=QUARTERS, payload=b"") for number in range(30)]
    new += [NewSchedule(name=f"p{number}", trigger=Every.from_ms(HOUR + number), payload=b"") for number in range(30)]

    async def register() -> list[ScheduleRegistered]:
        return await app.aschedules("mail")._register_many(new)

    async def register_concurrently() -> list[list[ScheduleRegistered]]:
        return await asyncio.gather(*[register() for _ in range(5)])

    first, *others = asyncio.run(register_concurrently())
    assert {schedule.change for schedule in first} == {ScheduleChange.CREATED}
    for registrations in others:
        assert {schedule.change for schedule in registrations} == {ScheduleChange.KEPT}
        assert [schedule.next_at_ms for schedule in registrations] == [schedule.next_at_ms for schedule in first]


class SkewedClock:
    def __init__(self, skew_ms: int, time: LuaBody) -> None:
        self._skew_ms, self._time = skew_ms, time

    def unix_ms(self) -> int:
        return self._time.connection.now_ms() + self._skew_ms

    def monotonic_ms(self) -> int:
        return 0


@pytest.mark.parametrize("skew_ms", [-30 * 24 * HOUR, -5 * MINUTE, 5 * MINUTE, 30 * 24 * HOUR])
def test_register_and_resume_ignore_client_clock_skew(app: EchoMQ, time: LuaBody, skew_ms: int) -> None:
    jobs = app.jobs("mail")
    schedules = Schedules(
        jobs,
        state_of(app).backend.sync.runner,
        lambda: state_of(app).session.node_id_lease,
        max_payload_bytes=10,
        clock=SkewedClock(skew_ms, time),
    )
    registered = schedules.register("quarters", QUARTERS, b"")
    assert registered.next_at_ms is not None
    assert 0 <= registered.next_at_ms - server_now(time) <= 15 * MINUTE
    schedules.pause("quarters")
    resumed = schedules.resume("quarters")
    assert isinstance(resumed, ScheduleResumed)
    assert 0 <= resumed.next_at_ms - server_now(time) <= 15 * MINUTE


def test_invalid_arguments_are_rejected(app: EchoMQ) -> None:
    schedules = app.schedules("mail")
    for call in (schedules.pause, schedules.resume, schedules.remove, schedules.get, schedules.run_now):
        with pytest.raises(InvalidNameError):
            call("a b")
    with pytest.raises(PayloadTooLargeError):
        schedules.register("s", QUARTERS, b"x" * (2 << 20))


# Managing


def test_pause_survives_registration_and_skips_ticks(schedules: Schedules, time: LuaBody) -> None:
    first = schedules.register("hourly", Every.from_ms(HOUR), b"").next_at_ms
    assert first is not None
    assert schedules.pause("hourly") == SchedulePaused("hourly")
    assert stored(schedules, "hourly").next_runs() == ()
    time.advance(5)
    assert firer_of(schedules).fire_due().fired == ()
    assert schedules.register("hourly", Every.from_ms(HOUR), b"").next_at_ms is None
    resumed = schedules.resume("hourly")
    assert isinstance(resumed, ScheduleResumed)
    assert (resumed.next_at_ms - first) % HOUR == 0, "the phase must be preserved"
    assert 0 <= resumed.next_at_ms - server_now(time) <= HOUR


def test_run_now(app: EchoMQ, schedules: Schedules) -> None:
    schedules.register("hourly", Every.from_ms(HOUR), b"x", lane="acme")
    before = stored(schedules, "hourly").next_at_ms
    occurrence = schedules.run_now("hourly")
    assert isinstance(occurrence, Occurrence)
    row = row_of(app, occurrence.job_id)
    assert (row.schedule, row.tick_ms, row.lane, row.payload) == ("hourly", occurrence.tick_ms, "acme", b"x")
    assert schedules.run_now("hourly", job_id=occurrence.job_id) == Duplicate(occurrence.job_id)
    after = stored(schedules, "hourly")
    assert (after.next_at_ms, after.fires, after.last_job_id) == (before, 1, occurrence.job_id)


def test_remove(schedules: Schedules) -> None:
    schedules.register("hourly", Every.from_ms(HOUR), b"")
    assert schedules.remove("hourly") == ScheduleRemoved("hourly")
    for call in (schedules.remove, schedules.pause, schedules.resume, schedules.get, schedules.run_now):
        assert call("hourly") == ScheduleGone("hourly")


def test_list_orders_by_next_run(app: EchoMQ, schedules: Schedules) -> None:
    for number in range(7):
        schedules.register(f"s{number}", Every.from_ms((7 - number) * HOUR), b"")
    schedules.pause("s3")
    names = ["s6", "s5", "s4", "s2", "s1", "s0", "s3"]
    assert [schedule.name for schedule in schedules.list_all(limit=2)] == names
    page = schedules.list(limit=3)
    assert [schedule.name for schedule in page.schedules] == names[:3]
    assert [schedule.name for schedule in schedules.list(after=page.after).schedules] == names[3:]

    async def list_names() -> list[str]:
        return [schedule.name async for schedule in app.aschedules("mail").list_all(limit=3)]

    assert asyncio.run(list_names()) == names


# Firing


def test_fire_due_enqueues_ticks_and_reports_next_run(app: EchoMQ, schedules: Schedules, time: LuaBody) -> None:
    next_at_ms = schedules.register("hourly", Every.from_ms(HOUR), b"x", misfire=MisfirePolicy.all()).next_at_ms
    idle = firer_of(schedules).fire_due()
    assert idle == FireDueResult((), more=False, now_ms=idle.now_ms, next_at_ms=next_at_ms)
    assert next_at_ms is not None
    assert 0 < next_at_ms - idle.now_ms <= HOUR
    time.advance(3)
    result = firer_of(schedules).fire_due()
    assert [len(schedule.occurrences) for schedule in result.fired] == [3]
    assert result.next_at_ms == next_at_ms
    assert not result.more
    for earlier, later in zip(result.fired[0].occurrences, result.fired[0].occurrences[1:], strict=False):
        assert later.tick_ms - earlier.tick_ms == HOUR
        assert earlier.job_id < later.job_id
    assert row_of(app, result.fired[0].occurrences[0].job_id).tick_ms == result.fired[0].occurrences[0].tick_ms


def test_removing_an_occurrence_does_not_stop_the_schedule(app: EchoMQ, schedules: Schedules, time: LuaBody) -> None:
    schedules.register("hourly", Every.from_ms(HOUR), b"", overlaps=False)
    for _ in range(3):
        time.advance(1)
        result = firer_of(schedules).fire_due()
        assert [occurrence.outcome for occurrence in result.fired[0].occurrences] == [OccurrenceOutcome.ENQUEUED]
        app.jobs("mail").remove(result.fired[0].occurrences[0].job_id)


def test_fire_due_limits_jobs_per_call(schedules: Schedules, time: LuaBody) -> None:
    for name in ("a", "b"):
        schedules.register(name, Every.from_ms(MINUTE), b"", misfire=MisfirePolicy.all(max_catch_up=1000))
    time.advance(12)
    result = firer_of(schedules).fire_due()
    assert [len(schedule.occurrences) for schedule in result.fired] == [720]
    assert result.more
    assert [len(schedule.occurrences) for schedule in firer_of(schedules).fire_due().fired] == [720]


def test_failing_schedule_does_not_block_others(app: EchoMQ, schedules: Schedules, time: LuaBody) -> None:
    schedules.register("flat", Every.from_ms(HOUR), b"")
    schedules.register("lane", Every.from_ms(HOUR), b"", lane="acme")
    schedules.register("broken", Every.from_ms(HOUR), b"")
    with state_of(app).session.create_sync_connector() as client:
        client.command("SET", schedules.keys.pending, "another program's")
        client.command("HSET", schedules.keys.schedule_record("broken"), "every_ms", "often")
        time.advance(1)
        result = firer_of(schedules).fire_due()
        assert [schedule.name for schedule in result.fired] == ["lane"]
        assert [(name, type(error)) for name, error in result.failed] == [("flat", WrongTypeError)]
        assert result.corrupt == ("broken",)
        client.command("DEL", schedules.keys.pending)
    assert [schedule.name for schedule in firer_of(schedules).fire_due().fired] == ["flat"]


def test_id_collision_does_not_lose_a_tick(app: EchoMQ, schedules: Schedules, time: LuaBody) -> None:
    """Two processes can mint the same id after the server has lost its node id leases."""
    existing_id = app.jobs("mail").enqueue(b"another's").job_id

    class CollidingMinter(SyncMinter):
        def mint(self) -> JobId:
            minted.append(super().mint())
            return existing_id if len(minted) in (1, 3) else minted[-1]

    minted: list[JobId] = []
    lease = OfflineLease()
    other = app.schedules("mail")
    other._minter = CollidingMinter(state_of(app).backend.sync.runner, lambda: lease)
    other.register("hourly", Every.from_ms(HOUR), b"")
    time.advance(1)
    (fired,) = firer_of(other).fire_due().fired
    (retried,) = fired.occurrences
    assert (retried.job_id, retried.outcome) == (minted[-1], OccurrenceOutcome.ENQUEUED)
    assert len(minted) == 2
    occurrence = other.run_now("hourly")
    assert isinstance(occurrence, Occurrence)
    assert occurrence.job_id == minted[-1] != existing_id


def test_fires_repeatable_jobs_of_other_clients(app: EchoMQ, schedules: Schedules, time: LuaBody) -> None:
    keys = schedules.keys
    with state_of(app).session.create_sync_connector() as client:
        client.command("HSET", keys.repeatable(b"theirs"), "every_ms", HOUR, "template", "x")
        client.command("ZADD", keys.repeat, server_now(time) - 1, "theirs")
    result = firer_of(schedules).fire_repeats()
    ((name, job),) = result.occurrences
    assert name == b"theirs"
    assert row_of(app, job).payload == b"x"
    assert firer_of(schedules).fire_repeats().occurrences == ()


# Concurrent firing

WORKERS = 20
SCHEDULES = 50
LANES = [None, "red", "blue"]
LONG_AGO = 400_000 * HOUR
JUMPS_H = [1, 2, -1, 1, 3, -2, 2, 1, -3, 4] * 2
"""Successive clock jumps, in hours."""


def sample_schedules() -> list[NewSchedule]:
    """Return a mix of cron schedules and irregular intervals from 15 minutes to 2 hours."""
    periods = [Every.from_ms((15 + 3 * number) * MINUTE + 7 * number) for number in range(36)]
    crons = [QUARTERS, Cron("0 * * * *"), Cron("*/20 * * * *", "Asia/Kolkata"), Cron("5,50 * * * *")]
    triggers = periods + crons * 3 + [Every.from_ms(20 * MINUTE, LONG_AGO + MINUTE), Every.from_ms(HOUR, LONG_AGO)]
    return [
        NewSchedule(
            name=f"s{index:02}",
            trigger=trigger,
            payload=b"",
            lane=LANES[index % 3],
            misfire=MisfirePolicy.all(max_catch_up=1000),
        )
        for index, trigger in enumerate(triggers)
    ]


@pytest.mark.extended
async def test_each_tick_fires_exactly_once_despite_clock_jumps(url: str, time: LuaBody) -> None:
    """Twenty clients fire the same fifty schedules while the clock jumps in both directions."""
    options = ConnectionOptions(url=url, reply_timeout=120)  # The clients compete for one server.
    apps = [await EchoMQ(connection=options).aopen() for _ in range(WORKERS)]
    rng = random.Random(1)
    try:
        new = sample_schedules()
        assert len(new) == SCHEDULES
        registrations = await asyncio.gather(*[app.aschedules("mail")._register_many(new) for app in apps])
        first = {schedule.name: schedule.next_at_ms for schedule in registrations[0]}
        assert all({schedule.name: schedule.next_at_ms for schedule in verdicts} == first for verdicts in registrations)

        async def fire(app: EchoMQ) -> int:
            """Fire until the clock has stopped jumping and nothing is due."""
            firer, count = state_of(app).backend.aio.create_firer(QueueKeys("mail")), 0
            while True:
                ended = jumps_done.is_set()
                result = await firer.fire_due(limit=rng.choice([1, 7, 100]))
                count += sum(len(schedule.occurrences) for schedule in result.fired)
                assert not result.failed
                if ended and not result.more:
                    return count

        jumps_done = asyncio.Event()
        firing = [asyncio.create_task(fire(app)) for app in apps]
        for hours in JUMPS_H:
            await asyncio.to_thread(time.advance, hours)
            await asyncio.sleep(0)
        jumps_done.set()
        counts = await asyncio.gather(*firing)
        jobs = [job async for job in pending_jobs(apps[0])]
        after = {schedule.name: schedule async for schedule in apps[0].aschedules("mail").list_all()}
    finally:
        for app in apps:
            await app.aclose()

    moved_ms = sum(JUMPS_H) * HOUR
    ticks: dict[str, list[int]] = defaultdict(list)
    for job in jobs:
        assert job.schedule is not None
        assert job.tick_ms is not None
        ticks[job.schedule].append(job.tick_ms)
    for schedule in new:
        start, end = first[schedule.name], after[schedule.name].next_at_ms
        assert start is not None
        assert end is not None
        trigger = after[schedule.name].trigger
        assert trigger is not None
        start -= moved_ms  # Timestamps in the database were shifted.
        expected = [start, *[tick for tick in islice(trigger.runs_after(start), 200) if tick < end]]
        assert sorted(ticks[schedule.name]) == expected, f"{schedule.name} has missing or duplicate jobs"
        assert next(trigger.runs_after(expected[-1])) == end, f"{schedule.name} has lost its phase"
        assert after[schedule.name].fires == len(expected)
        assert after[schedule.name].skipped == 0
    assert sum(counts) == len(jobs)


@pytest.mark.slow
async def test_only_one_concurrent_client_fires_each_schedule(url: str, time: LuaBody) -> None:
    options = ConnectionOptions(url=url, reply_timeout=120)  # The clients compete for one server.
    apps = [await EchoMQ(connection=options).aopen() for _ in range(WORKERS)]
    try:
        await apps[0].aschedules("mail")._register_many(sample_schedules())
        time.advance(3)
        seen = await asyncio.gather(
            *[state_of(app).backend.aio.runner.run(due_schedules(QueueKeys("mail"), limit=100)) for app in apps]
        )
        assert {len(due.schedules) for due in seen} == {SCHEDULES}
        results = await asyncio.gather(
            *[fire_all(app, due.schedules, due.now_ms) for app, due in zip(apps, seen, strict=True)]
        )
        assert [sum(column) for column in zip(*results, strict=True)] == [1] * SCHEDULES
        after = [schedule async for schedule in apps[0].aschedules("mail").list_all()]
        jobs = [job async for job in pending_jobs(apps[0])]
        assert (
            len({(job.schedule, job.tick_ms) for job in jobs}) == len(jobs) == sum(schedule.fires for schedule in after)
        )
    finally:
        for app in apps:
            await app.aclose()


async def fire_all(app: EchoMQ, schedules: Sequence[DueSchedule], now_ms: int) -> list[bool]:
    """Try to fire each schedule, and return whether this client won."""
    mail, calls = app.ajobs("mail"), []
    for schedule in schedules:
        plan = plan_firing(schedule.trigger, schedule.misfire, due_ms=schedule.due_at_ms, now_ms=now_ms)
        ids = [await mail.mint() for _ in plan.ticks]
        cron_plan = plan if isinstance(schedule.trigger, Cron) else None
        calls.append(fire_schedule(mail.keys, schedule.name, due_ms=schedule.due_at_ms, jobs=ids, plan=cron_plan))
    return [isinstance(verdict, ScheduleFired) for verdict in await state_of(app).session.aio.run_all(calls)]


async def pending_jobs(app: EchoMQ) -> AsyncIterator[StoredJob]:
    mail = app.ajobs("mail")
    for lane in LANES:
        after = None
        while True:
            page = await mail.browse("pending", lane=lane, limit=500, after=after)
            for job in page.jobs:
                row = await mail.get_job(job.job_id)
                assert isinstance(row, StoredJob)
                yield row
            after = page.after
            if after is None:
                break
