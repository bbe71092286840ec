"""A worker process that cannot shut down cleanly still prints its report and exits with an error."""

import signal
from collections.abc import AsyncIterator

import pytest

from echomq import EchoMQ
from echomq.protocol import StoredState
from echomq.protocol.ids import JobId
from tests.faults.runtime.helpers import WorkerCommand, parse_report, start_worker
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

APP = "tests.faults.runtime.stuck:app"
JSON_LOGS = ("--log-format", "json")
POOL = ("--process-pool-size", "2")
LONG_TIMEOUTS = ("--shutdown-timeout", "3600", "--lease", "300")


@pytest.fixture
async def app(server: RealServer) -> AsyncIterator[EchoMQ]:
    server.execute("FLUSHALL")
    async with EchoMQ(server.url) as opened:
        yield opened


async def enqueue(app: EchoMQ, task: str) -> JobId:
    return (await app.ajobs("stuck").enqueue(f'{{"task": "{task}"}}'.encode())).job_id


async def signal_twice(worker: WorkerCommand) -> None:
    await worker.wait_for_output("runs")
    await worker.skip_graceful_wait()


@pytest.mark.parametrize("processes", ["1", "2"])
async def test_task_that_ignores_cancellation(server: RealServer, app: EchoMQ, processes: str) -> None:
    job_id = await enqueue(app, "swallow")
    async with start_worker(server.url, *JSON_LOGS, *LONG_TIMEOUTS, "--processes", processes, app=APP) as worker:
        await signal_twice(worker)
        report = parse_report(await worker.wait_for_output("stopped"))
        assert str(job_id) in await worker.wait_for_log("Forcing exit")
        assert await worker.exit_code() == 1
    assert report["jobs"]["still_running"] == report["jobs"]["released"] == [str(job_id)]
    assert await app.ajobs("stuck").get_state(job_id) is StoredState.PENDING


@pytest.mark.parametrize("processes", ["1", pytest.param("2", marks=pytest.mark.extended)])
async def test_task_that_blocks_event_loop(server: RealServer, app: EchoMQ, processes: str) -> None:
    job_id = await enqueue(app, "block")
    async with start_worker(
        server.url, *JSON_LOGS, "--shutdown-timeout", "0.1", "--processes", processes, app=APP
    ) as worker:
        await worker.wait_for_log("loop blocked")
        worker.signal(signal.SIGTERM)
        assert "in block" in await worker.wait_for_log("shutdown timed out")
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 1
    assert report["jobs"]["still_running"] == report["jobs"]["released"] == [str(job_id)]
    assert await app.ajobs("stuck").get_state(job_id) is StoredState.PENDING


@pytest.mark.parametrize(("flags", "mode"), [(POOL, ""), ((), "threads"), (("--single-process",), "threads")])
async def test_sync_task_cleans_up_before_the_exit(
    server: RealServer, app: EchoMQ, flags: tuple[str, ...], mode: str
) -> None:
    job_ids = [await enqueue(app, task) for task in ("plain", "polite")]
    async with start_worker(server.url, *JSON_LOGS, "--shutdown-timeout", "0", *flags, app=APP, STUCK=mode) as worker:
        await worker.wait_for_output("plain runs")
        await worker.wait_for_output("polite runs")
        worker.signal(signal.SIGTERM)
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 0
    assert {"plain cleaned up", "polite returned"} <= set(worker.out)
    assert sorted(report["jobs"]["released"]) == sorted(map(str, job_ids))
    assert [await app.ajobs("stuck").get_state(job_id) for job_id in job_ids] == [StoredState.PENDING] * 2


@pytest.mark.parametrize("flags", [POOL, ()], ids=["task process", "worker process"])
async def test_second_ctrl_c_lets_a_sync_task_clean_up(server: RealServer, app: EchoMQ, flags: tuple[str, ...]) -> None:
    job_id = await enqueue(app, "plain")
    async with start_worker(server.url, *LONG_TIMEOUTS, *flags, app=APP) as worker:
        await signal_twice(worker)
        assert await worker.exit_code() == 0
    assert "plain cleaned up" in worker.out
    assert await app.ajobs("stuck").get_state(job_id) is StoredState.PENDING


async def test_unlimited_shutdown_does_not_wait_for_a_process_that_never_starts(server: RealServer) -> None:
    async with start_worker(server.url, "--shutdown-timeout", "none", app=APP, STUCK="startup") as worker:
        await worker.wait_for_output("starts")
        worker.signal(signal.SIGTERM)
        await worker.wait_for_log("has no jobs to finish")
        await worker.exit_code()


@pytest.mark.extended
async def test_lifespan_that_hangs_on_exit(server: RealServer, app: EchoMQ) -> None:
    job_id = await enqueue(app, "swallow")
    async with start_worker(server.url, *JSON_LOGS, *LONG_TIMEOUTS, app=APP, STUCK="lifespan") as worker:
        await signal_twice(worker)
        await worker.wait_for_log("shutdown timed out")
        report = parse_report(await worker.wait_for_output("stopped"))
        assert await worker.exit_code() == 1
    assert report["jobs"]["still_running"] == report["jobs"]["released"] == [str(job_id)]


@pytest.mark.parametrize(
    ("mode", "message"),
    [
        ("thread", "Non-daemon threads: user-thread"),
        pytest.param("pool", "Non-daemon threads: user-thread", marks=pytest.mark.extended),
        pytest.param("to_thread", "Non-daemon threads: asyncio", marks=pytest.mark.extended),
        pytest.param("atexit", "shutdown timed out", marks=pytest.mark.extended),
        ("task", "_ignore_cancellation"),
        ("generator", "shutdown_asyncgens"),
    ],
)
async def test_background_work_leaked_by_task(server: RealServer, app: EchoMQ, mode: str, message: str) -> None:
    await enqueue(app, "leak")
    async with start_worker(server.url, *JSON_LOGS, *LONG_TIMEOUTS, app=APP, STUCK=mode) as worker:
        await signal_twice(worker)
        report = parse_report(await worker.wait_for_output("stopped"))
        assert message in await worker.wait_for_log("Forcing exit")
        assert await worker.exit_code() == 1
    assert report["jobs"]["still_running"] == []


@pytest.mark.parametrize("times", [1, 2])
@pytest.mark.sample(1)
async def test_idle_threads_and_atexit_hooks_do_not_force_exit(server: RealServer, app: EchoMQ, times: int) -> None:
    await enqueue(app, "leak")
    async with start_worker(server.url, *LONG_TIMEOUTS, app=APP) as worker:
        await worker.wait_for_output("runs")
        worker.signal(signal.SIGINT)
        if times == 2:
            await worker.skip_graceful_wait()
        assert await worker.exit_code() == 0
    assert "atexit hook ran" in worker.out
    assert not any("Forcing exit" in line for line in worker.log)
