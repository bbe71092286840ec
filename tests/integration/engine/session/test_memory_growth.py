"""Finished jobs must not leak memory on the server, in clients or in workers."""

import asyncio
import gc
import linecache
import sys
import time
import tracemalloc
from collections.abc import Awaitable, Callable, Iterator
from datetime import UTC, datetime
from itertools import pairwise
from typing import cast

import pytest

from echomq import EchoMQ
from echomq.features.queue_clients.jobs_sync import Jobs
from echomq.protocol import Completed, Completion, Finished, Taken
from echomq.protocol.keys import QueueKeys
from echomq.protocol.monitoring.calls import check_continuity, record_series, record_usage
from echomq.testing.clock import ManualClock
from echomq.testing.server.memory import MemoryServer
from echomq.worker import Worker, WorkerOptions
from tests.support.connection import execute
from tests.support.servers import RealServer, valkey_server
from tests.support.workers import WAIT_TIMEOUT_S, eventually, running_worker, wait_for_counts

JOBS = 1_000
RESULT_TTL_MS = 600_000


@pytest.fixture
def server() -> Iterator[RealServer]:
    with valkey_server() as started:
        yield started


def run_round(jobs: Jobs, *, result_ttl_ms: int | None = None) -> None:
    """Enqueue, claim, log and complete a batch of jobs, and read their results if they are stored."""
    ids = [verdict.job_id for verdict in jobs.enqueue_many([b"payload"] * JOBS)]
    while isinstance(claimed := jobs.consumer.take(lease_ms=60_000, size=500), Taken) and claimed.jobs:
        jobs.consumer.add_log(claimed.jobs[0].job_id, b"begun", token=claimed.jobs[0].token)
        done = [Completion(job.job_id, job.token, b"result", result_ttl_ms) for job in claimed.jobs]
        assert {type(verdict) for verdict in jobs.consumer.complete_many(done)} == {Completed}
    if result_ttl_ms == RESULT_TTL_MS:
        assert {type(verdict) for verdict in jobs.get_results(ids)} == {Finished}


def count_keys(server: RealServer) -> int:
    return int(server.execute("DBSIZE").lstrip(b":"))


def test_completed_jobs_leave_no_keys(server: RealServer) -> None:
    with EchoMQ(server.url) as app:
        jobs = app.jobs("q")
        run_round(jobs)
        after_one = count_keys(server)
        for _ in range(3):
            run_round(jobs)
        assert count_keys(server) == after_one


@pytest.mark.slow
@pytest.mark.smoke
def test_stored_results_expire(server: RealServer) -> None:
    with EchoMQ(server.url) as app:
        jobs = app.jobs("q")
        run_round(jobs)
        baseline = count_keys(server)
        run_round(jobs, result_ttl_ms=500)
        deadline = time.monotonic() + 30
        while count_keys(server) > baseline:
            assert time.monotonic() < deadline
            time.sleep(0.05)  # Key expiry can only be polled.


@pytest.mark.slow
@pytest.mark.parametrize("step", [30, pytest.param(1, marks=pytest.mark.extended)])
def test_statistics_level_off_after_26_hours(step: int) -> None:
    """The scripts run in memory, because the clock of a real server cannot be advanced."""
    clock = ManualClock(datetime(2026, 1, 1, tzinfo=UTC))
    server, keys = MemoryServer(clock), QueueKeys("q")
    hourly = []
    for minute in range(0, 3 * 24 * 60, step):
        now_ms = clock.unix_ms()
        lanes = {f"new-{minute}": b"1 1 1 0", "*": b"0 1 1 0"}
        assert server.reply(record_series(keys, {"task": b"2 1", "*": b"2 1"}, at_ms=now_ms)) == 2
        assert server.reply(record_usage(keys, lanes, since_ms=now_ms, at_ms=now_ms)) == 2
        if minute % 60 == 0:
            _, names = cast("list[list[bytes]]", server.command([b"SCAN", 0, b"COUNT", 100_000]))
            hourly.append((len(names), sum(cast("int", server.command([b"HLEN", name])) for name in names)))
        clock.advance(60 * step)
    assert set(hourly[25:]) == {max(hourly)}
    task_minutes, lane_minutes, hours = 25 * 60 // step, 60 // step + 1, 2 * 26
    assert hourly[-1][0] == task_minutes + lane_minutes + hours


def test_continuity_record_levels_off() -> None:
    server, call = MemoryServer(ManualClock()), check_continuity(None, 0)
    for _ in range(1_100):
        server.reply(call)
        server.clock.advance(10)
    assert server.command([b"ZCARD", call.keys[0]]) == 1_000


@pytest.mark.slow
def test_client_does_not_leak(server: RealServer) -> None:
    with EchoMQ(server.url) as app:
        jobs = app.jobs("q")
        tracemalloc.start()
        try:
            for _ in range(2):
                run_round(jobs, result_ttl_ms=RESULT_TTL_MS)
            sizes = []
            for _ in range(4):
                run_round(jobs, result_ttl_ms=RESULT_TTL_MS)
                gc.collect()
                sizes.append(tracemalloc.get_traced_memory()[0])
        finally:
            tracemalloc.stop()
    # The whole process is traced, where other threads and caches can grow once. A leak shows in every round.
    assert min(after - before for before, after in pairwise(sizes)) < 10 * JOBS


async def measure_growth(run_round: Callable[[], Awaitable[None]]) -> int:
    """Return the smallest growth in allocated blocks over several rounds, which excludes one-time allocations."""
    counts = []
    for _ in range(4):
        await run_round()
        linecache.clearcache()  # Logging a stack trace caches whole source files.
        gc.collect()
        counts.append(sys.getallocatedblocks())
    return min(after - before for before, after in pairwise(counts))


@pytest.mark.slow
@pytest.mark.parametrize("size", [2_000, pytest.param(10_000, marks=pytest.mark.extended)])
async def test_worker_does_not_leak(server: RealServer, size: int) -> None:
    done = 0
    async with EchoMQ(server.url) as app:

        @app.task(queue="q")
        async def noop(number: int) -> None: ...

        async def run_round() -> None:
            nonlocal done
            await noop.aenqueue_many([(number,) for number in range(size)])
            done += size
            await wait_for_counts(app.ajobs("q"), completed=done, active=0)

        async with running_worker(Worker(app, options=WorkerOptions(concurrency=100))):
            growth = await measure_growth(run_round)
    assert growth < size / 10  # Leaking one object per job would give `size`.


@pytest.mark.extended
async def test_awaiting_results_leaks_no_objects_or_keys(
    server: RealServer,
) -> None:
    size = 2_000
    async with EchoMQ(server.url, history=False) as app:  # The history has its own limits and tests.

        @app.task(queue="q", result_ttl=5)
        async def double(number: int) -> int:
            return 2 * number

        async def run_round() -> None:
            handles = await double.aenqueue_many([(number,) for number in range(size)])
            results = await asyncio.gather(*[handle.aresult(timeout=WAIT_TIMEOUT_S) for handle in handles])
            assert results == [2 * number for number in range(size)]

        async with running_worker(Worker(app, options=WorkerOptions(concurrency=100))):
            handle = await double.aenqueue(1)
            await handle.aresult(timeout=WAIT_TIMEOUT_S)

            async def has_started() -> bool:  # Separate services write these, and the task list follows the report.
                kinds = "queues", "tasks", "continuity", "election"
                return all(execute(server, "KEYS", f"{{emq}}:{kind}*") for kind in kinds)

            await eventually(has_started)
            before = set(execute(server, "KEYS", "*"))
            growth = await measure_growth(run_round)
            # The worker adds a key for every minute and hour of the dashboard's charts, and keeps it for longer.
            series = app.jobs("q").keys.series(b"")

            async def results_expired() -> bool:
                return all(key in before or key.startswith(series) for key in execute(server, "KEYS", "*"))

            await eventually(results_expired)
            assert all(execute(server, "TTL", key) > 0 for key in execute(server, "KEYS", series + b"*"))
    assert growth < size / 4  # Leaking one object per result would give `size`.
