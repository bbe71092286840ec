"""Tests for recovering jobs after a raw worker is killed with SIGKILL."""

import asyncio
import time

import pytest

from echomq import Context, EchoMQ, Worker
from echomq.protocol import Failed, Finished, StoredState
from echomq.protocol.ids import JobId
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.records import Token
from tests.support.servers import RealServer
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker, wait_for_counts, worker_process

pytestmark = pytest.mark.slow

LEASE_MS = 4_000  # Renewal tolerates a stall of about 2 seconds.
OPTIONS = {"lease": LEASE_MS / 1000, "maintenance_interval": 0.05, "poll_interval": 0.2}


@pytest.mark.extended
async def test_job_of_killed_worker_runs_again_after_lease_expires(server: RealServer, app: EchoMQ, queue: str) -> None:
    jobs = app.ajobs(queue)
    job_id = (await jobs.enqueue(b"first-waits")).job_id
    async with worker_process(server.url, queue, **OPTIONS, result_ttl=3600) as victim:
        await victim.wait_for_line(f"start {job_id} 1")
        async with worker_process(server.url, queue, **OPTIONS, result_ttl=3600) as survivor:
            await asyncio.sleep(1.5 * LEASE_MS / 1000)  # Outlast the lease, to show that it is being renewed.
            assert survivor.count("start") == 0
            (leased,) = (await jobs.browse("active")).jobs
            victim.kill()
            await survivor.wait_for_line(f"start {job_id} 2")
            assert leased.at_ms is not None
            seconds, microseconds = server.execute("TIME").split()[2::2]
            assert int(seconds) * 1000 + int(microseconds) // 1000 >= leased.at_ms
            await survivor.wait_for_line(f"end {job_id} 2")
            await wait_for_counts(jobs, completed=1)
            assert survivor.count("start") == 1
    result = await jobs.get_result(job_id)
    assert isinstance(result, Finished)
    assert result.attempts == 2
    assert result.result == b"done by %d" % survivor.pid


@pytest.mark.extended
async def test_job_that_kills_its_worker_is_dead_lettered_after_max_attempts(
    server: RealServer, app: EchoMQ, queue: str
) -> None:
    jobs = app.ajobs(queue)
    poison = (await jobs.enqueue(b"die")).job_id
    for attempt in (1, 2):
        async with worker_process(server.url, queue, **OPTIONS, max_attempts=2) as victim:
            await victim.wait_for_line(f"start {poison} {attempt}")
            assert await victim.exit_code() == -9
    async with worker_process(server.url, queue, **OPTIONS, max_attempts=2) as survivor:
        healthy = (await jobs.enqueue(b"ok")).job_id
        await survivor.wait_for_line(f"end {healthy} 1")
        await wait_for_counts(jobs, dead=1)
        assert survivor.count(f"start {poison}") == 0
    assert await jobs.get_state(poison) is StoredState.DEAD
    assert await jobs.get_result(poison) == Failed(poison, "lease lapsed on attempt 2, and no attempt is left", 2)


@pytest.mark.extended
async def test_job_delayed_beyond_lease_runs_once_with_three_workers(app: EchoMQ, queue: str) -> None:
    runs: list[tuple[JobId, int, float]] = []
    done = asyncio.Event()

    async def handler(ctx: Context) -> None:
        runs.append((ctx.job_id, ctx.attempt, time.monotonic()))
        await asyncio.sleep(1.5 * LEASE_MS / 1000)  # Outlast the lease, so that a duplicate run would show.
        done.set()

    options = fast_options(**OPTIONS)
    workers = [Worker.raw(app, queue, handler, options=options) for _ in range(3)]
    due_at_s = time.monotonic() + 2 * LEASE_MS / 1000
    job_id = (await app.ajobs(queue).enqueue_in(b"", delay_ms=2 * LEASE_MS)).job_id
    async with (
        running_worker(workers[0]),
        running_worker(workers[1]),
        running_worker(workers[2]),
        asyncio.timeout(WAIT_TIMEOUT_S),
    ):
        await done.wait()
    ((run_job_id, attempt, started_s),) = runs
    assert (run_job_id, attempt) == (job_id, 1)
    assert started_s >= due_at_s - 0.1
    assert sum(worker.stats.completed for worker in workers) == 1
    assert sum(worker.stats.recovered for worker in workers) == 0


@pytest.mark.sample(1)
@pytest.mark.parametrize("kill_at", [1, 17])
@pytest.mark.smoke
async def test_all_jobs_complete_after_worker_is_killed(
    server: RealServer, app: EchoMQ, queue: str, kill_at: int
) -> None:
    jobs = app.ajobs(queue)
    # Two jobs hang on their first attempt, so the worker is certain to be killed while it holds jobs.
    job_ids = [verdict.job_id for verdict in await jobs.enqueue_many([b"first-waits"] * 2 + [b"sleep 0.05"] * 58)]
    async with worker_process(server.url, queue, **OPTIONS, concurrency=5) as victim:
        await victim.wait_for_line("end", times=kill_at)
        victim.kill()
        await victim.exit_code()
    async with worker_process(server.url, queue, **OPTIONS, concurrency=5) as survivor:
        await wait_for_counts(jobs, completed=len(job_ids), pending=0, active=0, schedule=0, dead=0)
        assert survivor.count("start") >= 2


@pytest.mark.sample(1)
async def test_attempt_of_killed_worker_is_counted(server: RealServer, app: EchoMQ, queue: str) -> None:
    jobs = app.ajobs(queue)
    job_id = (await jobs.enqueue(b"first-waits")).job_id
    async with worker_process(server.url, queue, **OPTIONS) as victim:
        await victim.wait_for_line(f"start {job_id} 1")
        victim.kill()
    stored = await jobs.get_job(job_id)
    assert isinstance(stored, StoredJob)
    assert (stored.state, stored.attempts, stored.uncounted) == (StoredState.ACTIVE, Token(1), 0)
