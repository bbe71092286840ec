"""Which tenant has used the workers?"""

import asyncio
from collections import Counter
from collections.abc import Iterator
from random import Random
from typing import Any
from uuid import UUID

import pytest

from echomq import Backoff, EchoMQ, Limit, Worker
from echomq.features.admin.inspection.usage import seconds_per_job
from echomq.protocol.monitoring.usage import UsageSummary
from tests.support.connection import RawConnection
from tests.support.servers import RealServer, valkey_server
from tests.support.usage import store_usage
from tests.support.workers import eventually, fast_options, running_worker, wait_for_counts

OPTIONS = fast_options(report_interval=0.05, backoff=Backoff.fixed(0.001))


@pytest.fixture(scope="module")
def own_server() -> Iterator[RealServer]:
    with valkey_server() as started:
        yield started


@pytest.fixture
def app(own_server: RealServer) -> Iterator[EchoMQ]:
    own_server.execute("FLUSHALL")
    own_server.execute("CONFIG", "SET", "maxmemory", "25mb")
    with EchoMQ(own_server.url, queue="mail", shards={"mail": 2}) as created:
        yield created


def execute(server: RealServer, *parts: str | bytes) -> Any:
    with RawConnection(server.unix_path) as connection:
        return connection.execute(*parts)


async def wait_for_usage(app: EchoMQ, **expected: tuple[int, int]) -> None:
    async def is_reported() -> bool:
        lanes = (await app.ainspector().lane_usage("mail")).lanes
        return {lane.lane: (lane.completed, lane.failed) for lane in lanes if lane.worker_time} == expected

    await eventually(is_reported)


async def test_usage_covers_empty_lanes_failures_and_running_jobs(app: EchoMQ) -> None:
    may_end = asyncio.Event()

    @app.task(name="invert", max_attempts=2)
    def invert(number: int) -> float:
        return 1 / number

    @app.task(name="long")
    async def long() -> None:
        await may_end.wait()

    async with app, running_worker(Worker(app, options=OPTIONS)), running_worker(Worker(app, options=OPTIONS)):
        await invert.options(lane="acme").aenqueue_many([(0,), (1,), (2,), (3,)])
        await invert.aenqueue(1)
        await long.options(lane="bolt").aenqueue()
        await wait_for_usage(app, acme=(3, 2), bolt=(0, 0))
        may_end.set()
        await wait_for_usage(app, acme=(3, 2), bolt=(1, 0))


async def test_usage_is_kept_until_the_server_accepts_it(app: EchoMQ, own_server: RealServer) -> None:
    async def was_rejected() -> bool:
        return b"errorstat_WRONGTYPE" in execute(own_server, "INFO", "errorstats")

    async with app:
        hour = (await app.ainspector().queue_info("mail")).now.timestamp() // 3600
        keys = [app.ajobs("mail").keys.series(b"lanes:h%d" % (hour + ahead)).decode() for ahead in (0, 1)]
        for key in keys:
            own_server.execute("SET", key, "not a hash")
        await app.ajobs("mail").enqueue(b"x", lane="acme")
        async with running_worker(Worker.raw(app, "mail", lambda _: None, options=OPTIONS)):
            await wait_for_counts(app.ajobs("mail"), completed=1)
            await eventually(was_rejected)
            own_server.execute("DEL", *keys)
            await wait_for_usage(app, acme=(1, 0))


@pytest.mark.slow
def test_a_late_tenant_appears_among_100_000_in_bounded_memory(app: EchoMQ, own_server: RealServer) -> None:
    random, used, count = Random(1), Counter[str](), 0
    ages = [*range(23 * 3600, 0, -3600), *range(76 * 45, -1, -45)]
    for index, age in enumerate(ages):
        jobs = [(str(UUID(int=index * 1000 + number)), random.randint(1, 1000)) for number in range(1000)]
        jobs += [("steady", 100)] * 200 + [("late", 300)] * (1000 if age < 100 else 0)
        random.shuffle(jobs)
        store_usage(app, "mail", [(lane, ms / 1000) for lane, ms in jobs], seconds_ago=age)
        count += len(jobs)
        for name, ms in jobs:
            used[name] += ms

    usage = app.inspector().lane_usage("mail", minutes=1440)
    assert [lane.lane for lane in usage.lanes[:2]] == ["steady", "late"]
    for lane in usage.lanes:
        assert lane.worker_time <= used[lane.lane] / 1000 <= lane.worker_time + lane.max_uncounted_time + 1e-6
        assert lane.max_uncounted_time <= usage.worker_time / 100
    assert usage.other_worker_time + sum(lane.worker_time for lane in usage.lanes) == pytest.approx(used.total() / 1000)
    assert usage.other_completed + sum(lane.completed for lane in usage.lanes) == count
    assert app.inspector().lane_usage("mail", minutes=15).lanes[0].lane == "late"
    keys = execute(own_server, "KEYS", "*series*")
    assert sum(execute(own_server, "MEMORY", "USAGE", key) for key in keys) < 1_000_000
    assert app.inspector().memory("mail").sizes["charts"] > 0


def test_only_a_backlog_that_is_served_has_an_estimate(app: EchoMQ) -> None:
    def estimated() -> list[str]:
        return [lane.lane for lane in app.inspector().lane_usage("mail").lanes if lane.clears_in is not None]

    store_usage(app, "mail", [("busy", 4), ("paused", 3), ("empty", 2), ("*", 1), ("not valid", 1)])
    for lane in ("busy", "busy", "paused"):
        app.jobs("mail").enqueue(b"x", lane=lane)
    app.lanes("mail").pause("paused")
    usage = app.inspector().lane_usage("mail")
    assert ([lane.pending for lane in usage.lanes], usage.other_worker_time) == ([2, 1, 0], 2)
    assert estimated() == ["busy"]
    app.jobs("mail").pause()
    assert estimated() == []


@pytest.mark.parametrize(
    ("limit", "blocked", "days"),
    [
        (Limit(concurrency=2, per_lane=True), 13, 0),
        (Limit(quota=["100/m", "2/d"], per_lane=True), 12, 7),
        (Limit(cost="tokens", cost_quota="15/d", per_lane=True), 11, 4),
    ],
)
async def test_blocked_backlog_clears_as_its_limit_allows(app: EchoMQ, limit: Limit, blocked: int, days: int) -> None:
    may_end = asyncio.Event()

    @app.task(name="ask", limit=limit)
    async def ask(tokens: int) -> None:
        await may_end.wait()

    async def is_estimated() -> bool:
        [lane] = (await app.ainspector().lane_usage("mail")).lanes
        return (lane.pending, lane.blocked, lane.clears_in and round(lane.clears_in / 86_400)) == (0, blocked, days)

    await asyncio.to_thread(store_usage, app, "mail", [("acme", 1)])
    async with app, running_worker(Worker(app, options=OPTIONS)):
        await ask.options(lane="acme").aenqueue_many([(5,)] * 15)
        await eventually(is_estimated)
        assert f"{blocked} blocked" in (await app.ainspector().why_lane("mail", "acme"))[-1].message
        may_end.set()


@pytest.mark.parametrize(
    ("minutes", "expected"),
    [
        pytest.param([{"a": b"9 9 20 0 990000"}, {}, {"a": b"9 9 1 0 1000"}], 0.5, id="a burst has just begun"),
        pytest.param([{"a": b"9 9 2 0 990000"}, *[{"a": b"9 9 0 0 400000"}] * 9], 300, id="long jobs"),
        pytest.param([{"a": b"9 9 0 5 990000"}], None, id="nothing completes"),
        pytest.param([*[{}] * 6, {"a": b"9 9 20 0 1000"}], None, id="no longer served"),
        pytest.param([{"a": b"9 9 20 0 990000", "*": b"9 999 0 0 1"}], None, id="too light"),
        pytest.param([{"a": b"junk"}], None, id="corrupt"),
    ],
)
def test_pace(minutes: list[dict[str, bytes]], expected: float | None) -> None:
    assert seconds_per_job("a", [*map(UsageSummary.decode, minutes)], 1_000_000) == expected
