"""When a task worker is killed, frozen or crashed by a job, no job is lost or completed twice."""

import asyncio
import signal
import time
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from echomq import EchoMQ
from echomq.protocol import Claimed, Failed, Finished
from echomq.protocol.ids import JobId
from echomq.tasks import Task
from tests.faults.worker import task_samples as samples
from tests.support.servers import RealServer
from tests.support.workers import WorkerProcess, repeated, task_worker_process, wait_for_counts

pytestmark = pytest.mark.slow

LEASE_MS = 3_000
OPTIONS = {
    "lease": LEASE_MS / 1000,
    "maintenance_interval": 0.05,
    "poll_interval": 0.2,
    "process_pool_size": 2,
}


async def enqueue(app: EchoMQ, queue: str, task: Task[..., Any], *args: object, times: int = 1) -> list[JobId]:
    payload = task.message(*args).payload()
    return [verdict.job_id for verdict in await app.ajobs(queue).enqueue_many([payload] * times)]


def count_events(worker: WorkerProcess, event: str) -> Counter[str]:
    """Count a worker's "start" or "end" lines by job id."""
    return Counter(line.split()[1] for line in worker.out if line.startswith(f"{event} "))


@pytest.mark.extended
@repeated
async def test_hundred_jobs_of_killed_worker_each_complete_once(
    server: RealServer, app: EchoMQ, queue: str, repetition: int
) -> None:
    """How soon jobs are recovered is tested in virtual time, in tests/simulator/test_fleet.py."""
    options = {**OPTIONS, "lease": 2 * LEASE_MS / 1000, "concurrency": 100}
    jobs = app.ajobs(queue)
    job_ids = await enqueue(app, queue, samples.async_task, "first-waits", times=100)
    async with task_worker_process(server.url, queue, **options) as victim:
        await victim.wait_for_line("start", times=100)
        async with task_worker_process(server.url, queue, **options) as survivor:
            victim.kill()
            await survivor.wait_for_line("end", times=100)
            await wait_for_counts(jobs, completed=100, pending=0, active=0, schedule=0, dead=0)
            assert count_events(survivor, "end") == Counter(map(str, job_ids))
    outcomes = [outcome for outcome in await jobs.get_results(job_ids) if isinstance(outcome, Finished)]
    assert [outcome.attempts for outcome in outcomes] == [2] * 100


@pytest.mark.extended
@repeated
@pytest.mark.parametrize(
    ("task", "mode"), [(samples.async_task, "block"), (samples.cpu_task, "wait")], ids=["loop", "process"]
)
async def test_late_result_of_frozen_worker_is_discarded(
    server: RealServer, app: EchoMQ, queue: str, task: Task[..., Any], mode: str, repetition: int
) -> None:
    jobs = app.ajobs(queue)
    (job_id,) = await enqueue(app, queue, task, mode, "1")
    async with task_worker_process(server.url, queue, **OPTIONS) as frozen:
        await frozen.wait_for_line(f"start {job_id} 1")
        frozen.signal(signal.SIGSTOP)
        stopped_s = time.monotonic()
        async with task_worker_process(server.url, queue, **OPTIONS) as survivor:
            await survivor.wait_for_line(f"start {job_id} 2")
            await wait_for_counts(jobs, completed=1)
            await asyncio.sleep(max(0.0, stopped_s + 3 * LEASE_MS / 1000 - time.monotonic()))
            frozen.signal(signal.SIGCONT)
            frozen.signal(signal.SIGTERM)
            assert await frozen.wait_for_line("discarded ") == "discarded 1 completed 0"
    outcome = await jobs.get_result(job_id)
    assert isinstance(outcome, Finished)
    assert outcome.attempts == 2
    await wait_for_counts(jobs, completed=1, pending=0, active=0, schedule=0, dead=0)


@pytest.mark.extended
@repeated
@pytest.mark.parametrize("slots", [1, 30])
async def test_task_that_crashes_worker_immediately_is_dead_after_three_crashes(
    server: RealServer, app: EchoMQ, queue: str, slots: int, repetition: int
) -> None:
    jobs = app.ajobs(queue)
    (poison,) = await enqueue(app, queue, samples.async_task, "exit")
    healthy = await enqueue(app, queue, samples.async_task, "sleep", "0.01", times=20)
    for attempt in (1, 2, 3, 4):  # Without a supervisor, nobody learns that the first one had started.
        async with task_worker_process(server.url, queue, **OPTIONS, concurrency=slots) as victim:
            await victim.wait_for_line(f"start {poison} {attempt}")
            assert await victim.exit_code() == 137
    async with task_worker_process(server.url, queue, **OPTIONS, concurrency=4):
        await wait_for_counts(jobs, completed=len(healthy), dead=1, pending=0, active=0, schedule=0)
    assert await jobs.get_result(poison) == Failed(
        poison, "lease lapsed on attempt 4, and the crash limit is reached", 4
    )
    assert all(isinstance(outcome, Finished) for outcome in await jobs.get_results(healthy))


@pytest.mark.sample(1)
@repeated
async def test_poison_job_does_not_dead_letter_jobs_running_alongside_it(
    server: RealServer, app: EchoMQ, queue: str, tmp_path: Path, repetition: int
) -> None:
    jobs = app.ajobs(queue)
    crash_file, finish_file = tmp_path / "crash", tmp_path / "finish"

    async def crash_while_running(running: list[JobId]) -> WorkerProcess:
        crash_file.unlink(missing_ok=True)
        async with task_worker_process(server.url, queue, **OPTIONS, concurrency=30) as victim:
            for job_id in (poison, *running):
                await victim.wait_for_line(f"start {job_id}")
            crash_file.touch()
            assert await victim.exit_code() == 137
            assert count_events(victim, "start")[str(poison)] == 1
        return victim

    (poison,) = await enqueue(app, queue, samples.crash_worker, str(crash_file))
    healthy = await enqueue(app, queue, samples.healthy_sync, str(finish_file), times=6)
    healthy += await enqueue(app, queue, samples.healthy_cpu, str(finish_file), times=2)
    # A later claim reports its start at once, so that every crash counts however soon it comes.
    for claimed in [await jobs.consumer.claim(lease_ms=60_000) for _ in (poison, *healthy)]:
        assert isinstance(claimed, Claimed)
        await jobs.consumer.release(claimed.job_id, claimed.token, unstarted=True)
    await crash_while_running(healthy)
    await crash_while_running(healthy)
    # The healthy jobs are now on their last chance, and would be dead-lettered if they ran during the third crash.
    victim = await crash_while_running([])
    assert [line for line in victim.out if line.startswith("start ")][-1] == f"start {poison} 3"
    finish_file.touch()
    async with task_worker_process(server.url, queue, **OPTIONS, concurrency=30) as last:
        await wait_for_counts(jobs, completed=len(healthy), dead=1, pending=0, active=0, schedule=0)
        assert not count_events(last, "start")[str(poison)]
    assert isinstance(await jobs.get_result(poison), Failed)
    assert all(isinstance(outcome, Finished) for outcome in await jobs.get_results(healthy))


async def test_unique_job_of_killed_worker_is_recovered_and_then_frees_its_key(
    server: RealServer, app: EchoMQ, queue: str
) -> None:
    task = app.task_by_name("async_task", queue=queue).options(unique=True)
    job = await task.aenqueue("first-waits")
    async with task_worker_process(server.url, queue, **OPTIONS) as victim:
        await victim.wait_for_line("start")
        victim.kill()
    assert await task.aenqueue("first-waits") == job
    async with task_worker_process(server.url, queue, **OPTIONS):
        await wait_for_counts(app.ajobs(queue), completed=1, pending=0, active=0)
        assert (await task.aenqueue("first-waits")).is_new
