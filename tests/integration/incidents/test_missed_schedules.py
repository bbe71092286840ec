"""A schedule that does not fire is a problem in every view, whatever the cause, unless it has been paused."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

from echomq import EchoMQ, Every, MisfirePolicy, Worker
from echomq.app import state_of
from echomq.features.admin.inspection.health import MAX_SCHEDULE_FINDINGS, HealthFinding
from echomq.observability.prometheus import QueueCollector
from echomq.protocol import NewSchedule
from echomq.testing import MemoryApp, memory_app
from tests.integration.incidents.helpers import read_overview
from tests.simulator.fleet import OPTIONS, Fleet, run_fleet
from tests.support.cli import cli
from tests.support.metrics import collect
from tests.support.servers import RealServer
from tests.support.topologies import wait_until

HOUR = 3_600


def bill() -> None: ...


def about_schedules(findings: list[HealthFinding]) -> list[tuple[str | None, str, bool]]:
    return [(found.schedule, found.code, found.is_problem) for found in findings if found.schedule]


def health(test: MemoryApp) -> list[tuple[str | None, str, bool]]:
    return about_schedules(test.app.inspector().health("default"))


def fire(test: MemoryApp) -> None:
    state_of(test.app).backend.sync.create_firer(test.app.jobs("default").keys).fire_due()


@pytest.fixture
def test(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryApp]:
    """An application with more healthy schedules than a health check reads, all of which are due before `bill`."""
    monkeypatch.setattr("echomq.features.admin.inspection.merged_sync._SCHEDULES_PER_SHARD", 2)
    with memory_app() as test:
        for number in range(3):
            test.app.schedules("default").register(f"tenant{number}", Every(60), b"")
        yield test


def skip_for_overlap(test: MemoryApp) -> None:
    test.app.schedule("bill", test.app.task(bill).message(), every=HOUR, overlaps=False)
    test.app.schedules("default").run_now("bill")
    test.clock.advance(HOUR)


def skip_for_unique_key(test: MemoryApp) -> None:
    task = test.app.task(unique=True)(bill)
    test.app.schedule("bill", task.message(), every=HOUR)
    task.enqueue()
    test.clock.advance(HOUR)


def skip_for_misfire(test: MemoryApp) -> None:
    test.app.schedule("bill", test.app.task(bill).message(), cron="0 0 1 * *", misfire=MisfirePolicy.skip(grace=1))
    (next_ms,) = [each.next_at_ms for each in test.app.schedules("default").list_all() if each.name == "bill"]
    assert next_ms is not None
    test.clock.advance((next_ms - state_of(test.app).backend.sessions.now_ms()) / 1000 + 5)


@pytest.mark.parametrize("skip", [skip_for_overlap, skip_for_unique_key, skip_for_misfire])
def test_skipped_tick_becomes_a_problem_until_the_next_job(test: MemoryApp, skip: Callable[[MemoryApp], None]) -> None:
    skip(test)
    fire(test)
    assert health(test) == [("bill", "schedule_skipping", False)]
    test.clock.advance(601)
    fire(test)
    assert health(test) == [("bill", "schedule_skipping", True)]
    test.app.bulk().cancel("queue:default state:pending")
    test.app.schedules("default").run_now("bill")
    assert health(test) == []


@pytest.mark.parametrize("cure", ["tick", "pause and resume", "remove", "new trigger"])
def test_skipped_tick_is_forgotten(test: MemoryApp, cure: str) -> None:
    schedules = test.app.schedules("default")
    skip_for_overlap(test)
    fire(test)
    if cure == "tick":
        test.app.bulk().cancel("queue:default state:pending")
        test.clock.advance(HOUR)
        fire(test)
    elif cure == "pause and resume":
        schedules.pause("bill")
        schedules.resume("bill")
    elif cure == "remove":
        schedules.remove("bill")
    else:
        schedules.register("bill", Every(2 * HOUR), b"")
    assert health(test) == []


def test_corrupt_schedule_is_a_problem_unless_it_is_paused(test: MemoryApp) -> None:
    schedules = test.app.schedules("default")
    schedules.register("bill", Every(HOUR), b"")
    state_of(test.app).session.sync.command("HDEL", schedules.keys.schedule_record("bill"), "template")
    test.clock.advance(HOUR)
    fire(test)
    assert health(test) == [("bill", "schedule_corrupt", True)]
    schedules.pause("bill")
    assert health(test) == []


def test_schedule_without_a_worker_names_the_pause_of_its_queue() -> None:
    with memory_app() as test:
        test.app.schedules("default").register("bill", Every(HOUR), b"")
        test.app.jobs("default").pause()
        test.clock.advance(HOUR + 61)
        (found,) = [found for found in test.app.inspector().health("default") if found.is_problem]
        assert (found.schedule, found.code) == ("bill", "schedule_overdue")
        assert "echomq queue resume default" in str(found.hint)
        test.app.schedules("default").pause("bill")
        assert health(test) == []


def make_overdue(app: EchoMQ, server: RealServer, *schedules: NewSchedule) -> None:
    client, hour_ago = app.schedules("mail"), state_of(app).backend.sessions.now_ms() - HOUR * 1000
    client._register_many(schedules)
    for offset, schedule in enumerate(schedules):
        server.execute("ZADD", client.keys.schedules.decode(), str(hour_ago + offset), schedule.name)
        server.execute("HSET", client.keys.schedule_record(schedule.name).decode(), "declared_at", "1")


@pytest.mark.parametrize(
    ("source", "code", "cure"),
    [("billing", "schedule_undeclared", "echomq schedule remove mail bill"), (None, "schedule_overdue", "aliases=")],
)
def test_all_views_name_the_schedule_and_the_cure(
    app: EchoMQ, own_server: RealServer, source: str | None, code: str, cure: str
) -> None:
    app.task(bill)
    make_overdue(app, own_server, NewSchedule(name="bill", trigger=Every(60), payload=b'{"task":"x"}', source=source))
    assert app.inspector().backlog("mail").runnable == 1  # Only a worker can tell whether it has the schedule.
    with Worker(app), closing(QueueCollector(app, timeout=60)) as collector:
        wait_until(lambda: app.inspector().workers() and not app.inspector().backlog("mail").runnable)
        (sample,) = [each for each in collect(collector).samples if each.name.endswith("schedule_missed_seconds")]
        (check,) = [each for each in cli("doctor --json", code=1).data["checks"] if each["facts"].get("code") == code]
        page = asyncio.run(read_overview(app))

    assert (sample.labels["schedule"], sample.labels["code"], check["level"]) == ("bill", code, "problem")
    assert sample.value >= HOUR
    for view in (sample.labels["hint"], str(check), page):
        assert cure in view


def test_each_undeclared_schedule_is_named_before_it_misses_a_tick(app: EchoMQ, own_server: RealServer) -> None:
    client, names = app.schedules("mail"), ["bill", "remind"]
    client._register_many([NewSchedule(name=name, trigger=Every(HOUR), payload=b"", source="shop") for name in names])
    for name in names:
        own_server.execute("HSET", client.keys.schedule_record(name).decode(), "declared_at", "1")
    assert about_schedules(app.inspector().health("mail")) == [(name, "schedule_undeclared", False) for name in names]


def test_metric_names_only_the_oldest_of_many_schedules(app: EchoMQ, own_server: RealServer) -> None:
    names = [f"tenant{number}" for number in range(30, 0, -1)]
    make_overdue(app, own_server, *(NewSchedule(name=name, trigger=Every(60), payload=b"") for name in names))
    with closing(QueueCollector(app, timeout=60)) as collector:
        metrics = collect(collector)
    assert metrics.by("schedule", "queue_schedule_missed_seconds").keys() == {*names[:MAX_SCHEDULE_FINDINGS]}
    assert metrics.get("queue_runnable_jobs") == 1


def release(every: int | None) -> Callable[[EchoMQ], Worker]:
    def create(app: EchoMQ) -> Worker:
        task = app.task(name="bill", queue="q0")(abill)
        if every is not None:
            app.every(every)(task)
        return Worker(app, options=OPTIONS)

    return create


async def abill() -> None: ...


@pytest.mark.slow
@pytest.mark.usefixtures("refreeze_gc")
def test_deploy_and_rollback_are_no_problem_but_a_release_without_the_schedule_is() -> None:
    async def scenario(fleet: Fleet) -> None:
        inspector = fleet.app.ainspector()

        async def watch(seconds: int) -> set[tuple[str | None, str, bool]]:
            seen = set()
            for _ in range(seconds // 10):
                await asyncio.sleep(10)
                seen.update(about_schedules(await inspector.health("q0")))
            return seen

        async def deploy(every: int | None, *, then: int) -> set[tuple[str | None, str, bool]]:
            await fleet.start_workers(1, release(every))
            seen = await watch(80)
            fleet.kill(fleet.workers[-2])
            return seen | await watch(then)

        await fleet.start_workers(1, release(10))
        assert not any(is_problem for _, _, is_problem in await deploy(20, then=80) | await deploy(10, then=80))
        assert ("bill", "schedule_undeclared", True) in await deploy(None, then=100)
        assert (await inspector.backlog("q0")).runnable == 0
        await fleet.start_workers(1, release(10))
        assert await watch(20) == set()

    run_fleet(1, scenario)


@pytest.mark.slow
@pytest.mark.usefixtures("refreeze_gc")
def test_paused_and_full_queue_stops_only_the_schedule_that_may_not_overlap() -> None:
    async def scenario(fleet: Fleet) -> None:
        await fleet.start_workers(1)
        await fleet.app.ajobs("q0").set_limits(max_backlog=1)
        await fleet.app.ajobs("q0").pause()
        for name, overlaps in {"piles-up": True, "waits": False}.items():
            await fleet.app.aschedule(name, fleet.tasks[0].message(0), every=30, overlaps=overlaps)
        await asyncio.sleep(700)
        assert about_schedules(await fleet.app.ainspector().health("q0")) == [("waits", "schedule_skipping", True)]

    run_fleet(1, scenario)
