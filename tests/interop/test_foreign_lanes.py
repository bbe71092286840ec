"""Counts, listings and limits are right for lanes that a base client fills and empties, and wrong counts heal."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from echomq import EchoMQ, Worker
from echomq.engine.worker.maintenance import maintenance
from echomq.errors import QueueFullError
from echomq.observability.prometheus import QueueCollector
from echomq.protocol.keys import QueueKeys
from tests.interop.foreign_client import ForeignClient
from tests.support.blocked_clients import wait_for_blocked
from tests.support.cli import cli
from tests.support.connection import RawConnection
from tests.support.jobs import BLUE, RED
from tests.support.servers import RealServer, valkey_server
from tests.support.state import HOUR, make_job_id
from tests.support.workers import running_worker

QUEUE = "default"
KEYS = QueueKeys(QUEUE)
FULL = "full"


@pytest.fixture(scope="module", params=["lua", "module"])
def server(request: pytest.FixtureRequest) -> Iterator[RealServer]:
    with valkey_server(*(("--loadmodule", request.getfixturevalue("module")) * (request.param == "module"))) as started:
        yield started


@pytest.fixture
def connection(server: RealServer) -> Iterator[RawConnection]:
    with RawConnection(server.unix_path) as connection:
        connection.execute("FLUSHALL")
        yield connection


@pytest.fixture
def foreign(connection: RawConnection) -> ForeignClient:
    return ForeignClient(connection, QUEUE)


@pytest.fixture
def app(server: RealServer, connection: RawConnection) -> Iterator[EchoMQ]:
    with EchoMQ(server.url) as app:
        yield app


@pytest.fixture
def filled(app: EchoMQ, foreign: ForeignClient) -> EchoMQ:
    """Fifty waiting jobs: 44 in a lane on the ring, 4 in a paused one and 2 in one at its limit."""
    foreign.glimit(FULL, 1)
    foreign.genqueue(make_job_id(50), b"p", FULL)
    foreign.gclaim(HOUR)
    foreign.gpause(BLUE)
    for number, lane in enumerate([RED] * 44 + [BLUE] * 4 + [FULL] * 2):
        foreign.genqueue(make_job_id(number), b"p", lane)
    assert foreign.ring() == [RED.encode()]
    return app


READERS: dict[str, tuple[Any, object]] = {
    "waiting": (lambda app: app.inspector().backlog(QUEUE).pending_in_lanes, 50),
    "backlog": (lambda app: app.inspector().backlog(QUEUE).pending, 50),
    "runnable": (lambda app: app.inspector().backlog(QUEUE).runnable, 44),
    "lane count": (lambda app: app.inspector().queue_info(QUEUE).lanes, 3),
    "jobs": (lambda app: len(app.inspector().jobs(f"queue:{QUEUE} state:pending", limit=100).jobs), 50),
    "lane stats": (lambda app: sorted(lane.pending for lane in app.inspector().lanes(QUEUE).lanes), [2, 4, 44]),
    "lanes": (lambda app: sorted(lane.depth for lane in app.lanes(QUEUE).list_all()), [2, 4, 44]),
}


@pytest.mark.parametrize("name", READERS)
def test_first_read_includes_foreign_lanes(filled: EchoMQ, name: str) -> None:
    read, expected = READERS[name]
    assert read(filled) == expected


@pytest.mark.parametrize("name", READERS)
def test_first_read_leaves_out_a_lane_that_was_emptied(app: EchoMQ, foreign: ForeignClient, name: str) -> None:
    handle = app.task_by_name("audit").options(lane=RED).enqueue()
    foreign.gclaim(HOUR)
    assert foreign.complete(handle.job_id, 1) == 1
    assert not READERS[name][0](app)


def test_gauges_include_foreign_lanes(filled: EchoMQ) -> None:
    registry, collector = CollectorRegistry(), QueueCollector(filled, queues=[QUEUE])
    registry.register(collector)
    try:
        values = {sample.name: sample.value for metric in registry.collect() for sample in metric.samples}
    finally:
        collector.close()
    assert (values["echomq_queue_runnable_jobs"], values["echomq_queue_lanes"]) == (44, 3)


def test_backlog_limit_counts_foreign_lanes(filled: EchoMQ) -> None:
    filled.jobs(QUEUE).set_limits(max_backlog=51)
    filled.task_by_name("audit").enqueue()
    with pytest.raises(QueueFullError):
        filled.task_by_name("audit").enqueue()


def test_backlog_limit_finds_many_foreign_lanes_over_several_enqueues(app: EchoMQ, foreign: ForeignClient) -> None:
    for number in range(60):
        foreign.genqueue(make_job_id(number), b"p", f"lane{number}")
    app.jobs(QUEUE).set_limits(max_backlog=60)
    with pytest.raises(QueueFullError):
        [app.task_by_name("audit").enqueue() for _ in range(20)]


def test_total_finds_a_foreign_lane_behind_many_registered_ones(app: EchoMQ, foreign: ForeignClient) -> None:
    foreign.genqueue(make_job_id(0), b"p", RED)
    audit = app.task_by_name("audit")
    audit.enqueue_many([audit.options(lane=f"lane{number}").message() for number in range(600)])
    assert app.inspector().backlog(QUEUE).pending == 601


@pytest.mark.parametrize("command", ["purge", "obliterate"])
def test_deleting_removes_foreign_lanes(server: RealServer, filled: EchoMQ, command: str) -> None:
    cli(f"queue {command} {QUEUE} --yes --url {server.url}" + " --force" * (command == "obliterate"))
    assert not any(filled.lanes(QUEUE).depth(lane) for lane in (RED, BLUE, FULL))


def test_user_without_write_access_can_still_read(
    server: RealServer, filled: EchoMQ, connection: RawConnection
) -> None:
    connection.execute("ACL", "SETUSER", "reader", "on", ">secret", "~*", "+@all", "-@write")
    reader = EchoMQ(server.url.replace("://", "://reader:secret@"))
    try:
        assert reader.inspector().queue_info(QUEUE).active == 1
    finally:
        reader.close()


# Wrong counts


def block_lane(foreign: ForeignClient) -> None:
    """Leave a lane at its limit of 1 with nothing active: the base protocol's `delay` does not lower the count."""
    foreign.glimit(RED, 1)
    foreign.genqueue(make_job_id(0), b"p", RED)
    foreign.gclaim(HOUR)
    foreign.delay(make_job_id(0), 1, "in", HOUR)
    assert (foreign.in_flight(RED), foreign.ring()) == (1, [])


def test_blocked_lane_is_reported_and_repaired(server: RealServer, app: EchoMQ, foreign: ForeignClient) -> None:
    def diagnoses() -> tuple[list[object], str]:
        checks = cli(f"doctor --json --url {server.url}", code=None).data["checks"]
        return [check["facts"] for check in checks if check["check"] == "lanes"], handle.status().reasons[0].code

    block_lane(foreign)
    handle = app.task_by_name("audit").options(lane=RED).enqueue()
    assert diagnoses() == ([{"queue": QUEUE, "lanes": [RED]}], "lane_miscounted")
    assert foreign.in_flight(RED) == 1

    app.jobs(QUEUE).repair()
    assert (foreign.in_flight(RED), foreign.ring()) == (0, [RED.encode()])
    assert diagnoses() == ([], "no_worker")


async def test_new_worker_runs_a_blocked_lane(
    app: EchoMQ, foreign: ForeignClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    @app.task(name="audit")
    async def audit() -> str:
        return "done"

    monkeypatch.setattr(maintenance, "_SWEEP_INTERVAL_MS", 1000 * HOUR)
    block_lane(foreign)
    async with app:
        handle = await audit.options(lane=RED).aenqueue()
        async with running_worker(Worker(app)):
            assert await handle.aresult(timeout=60) == "done"


async def test_idle_worker_corrects_a_count_that_goes_wrong_later(
    app: EchoMQ, connection: RawConnection, monkeypatch: pytest.MonkeyPatch
) -> None:
    @app.task(name="audit")
    async def audit() -> str:
        return "done"

    monkeypatch.setattr(maintenance, "_SWEEP_INTERVAL_MS", 50)
    async with app, running_worker(Worker(app)):
        await asyncio.to_thread(wait_for_blocked, connection, 1)
        await app.alanes(QUEUE).set_limits(RED, concurrency=1)
        connection.execute("HSET", KEYS.group_active, RED, 1)
        assert await (await audit.options(lane=RED).aenqueue()).aresult(timeout=60) == "done"
