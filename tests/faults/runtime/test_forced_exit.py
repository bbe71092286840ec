"""A process ends in time, whatever in it does not: its report is told, and its exit code is no success."""

import signal
from collections.abc import AsyncIterator

import pytest

from echomq import EchoMQ
from echomq.protocol.ids import JobId
from echomq.protocol.states import JobState
from tests.faults.runtime.helpers import WorkerCommand, parse_report, start_worker
from tests.support.servers import RealServer

APP = "tests.faults.runtime.stuck:app"
JSON = ("--log-format", "json")
HOUR = ("--grace", "3600", "--lease", "300")
PROCESSES = pytest.mark.parametrize("processes", ["1", "2"])


@pytest.fixture
async def app(server: RealServer) -> AsyncIterator[EchoMQ]:
    server.execute("FLUSHALL")
    async with EchoMQ(server.url) as opened:
        yield opened


async def enqueued(app: EchoMQ, task: str) -> JobId:
    return (await app.jobs("stuck").enqueue(f'{{"task": "{task}"}}'.encode())).job_id


async def told_twice(worker: WorkerCommand) -> None:
    await worker.wait_for_output("runs")
    worker.signal(signal.SIGINT)
    worker.signal(signal.SIGTERM)


@PROCESSES
async def test_a_coroutine_that_swallows_its_cancellation(server: RealServer, app: EchoMQ, processes: str) -> None:
    job = await enqueued(app, "swallow")
    async with start_worker(server.url, *JSON, *HOUR, "--processes", processes, app=APP) as worker:
        await told_twice(worker)
        report = parse_report(await worker.wait_for_output("stopped"))
        assert str(job) in await worker.wait_for_log("ended by force")
        assert await worker.exit_code() == 1
    assert report["jobs"]["still_running"] == report["jobs"]["released"] == [str(job)]
    assert await app.jobs("stuck").get_state(job) is JobState.PENDING


@PROCESSES
async def test_a_coroutine_that_holds_the_event_loop_up(server: RealServer, app: EchoMQ, processes: str) -> None:
    job = await enqueued(app, "block")
    async with start_worker(server.url, *JSON, "--grace", "0.1", "--processes", processes, app=APP) as worker:
        await worker.wait_for_log("Event loop blocked")
        worker.signal(signal.SIGTERM)
        assert "in block" in await worker.wait_for_log("does not end in time")
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 1
    assert report["jobs"]["still_running"] == report["jobs"]["abandoned"] == [str(job)]


async def test_a_lifespan_that_hangs_as_it_is_left(server: RealServer, app: EchoMQ) -> None:
    job = await enqueued(app, "swallow")
    async with start_worker(server.url, *JSON, *HOUR, app=APP, STUCK="lifespan") as worker:
        await told_twice(worker)
        await worker.wait_for_log("does not end in time")
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 1
    assert report["jobs"]["still_running"] == report["jobs"]["released"] == [str(job)]


@pytest.mark.parametrize(
    ("what", "says"),
    [
        ("thread", "would wait for: of the user"),
        ("pool", "would wait for: of the user"),
        ("to_thread", "would wait for: asyncio"),
        ("atexit", "does not end in time"),
        ("task", "_for_ever"),
        ("generator", "_generators_closed"),
    ],
)
async def test_what_a_task_left_behind(server: RealServer, app: EchoMQ, what: str, says: str) -> None:
    await enqueued(app, "leave")
    async with start_worker(server.url, *JSON, *HOUR, app=APP, STUCK=what) as worker:
        await told_twice(worker)
        report = parse_report(await worker.wait_for_output("stopped"))
        assert says in await worker.wait_for_log("ended by force")
        assert await worker.exit_code() == 1
    assert report["jobs"]["still_running"] == []


async def test_an_exit_that_is_raised_beside_the_worker_ends_it_in_order(server: RealServer, app: EchoMQ) -> None:
    job = await enqueued(app, "exit_beside")
    async with start_worker(server.url, *HOUR, app=APP) as worker:
        await worker.wait_for_output("runs")
        assert await worker.exit_code() == 3
        await worker.wait_for_log(f"{job} attempt 1 was handed back")
    assert await app.jobs("stuck").get_state(job) is JobState.PENDING


@pytest.mark.parametrize("times", [1, 2])
async def test_what_ends_when_python_asks_it_to_keeps_nobody(server: RealServer, app: EchoMQ, times: int) -> None:
    await enqueued(app, "leave")
    async with start_worker(server.url, *HOUR, app=APP) as worker:
        await worker.wait_for_output("runs")
        for number in (signal.SIGINT, signal.SIGTERM)[:times]:
            worker.signal(number)
        assert await worker.exit_code() == 0
    assert worker.out[-1] == "said goodbye"  # an `atexit` hook, after the report
    assert not any("force" in line for line in worker.log)
