"""Workers of tasks that are killed, frozen, or end themselves in the middle: nothing is lost, nothing counts twice."""

import asyncio
import signal
import time
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from echomq import EchoMQ
from echomq.protocol.ids import JobId
from echomq.protocol.records import Failed, Finished
from echomq.tasks import Task
from tests.faults.worker import task_samples as samples
from tests.support.servers import RealServer
from tests.support.workers import WorkerProcess, repeated, task_worker_process, wait_for_counts

LEASE_MS = 3_000
OPTIONS = {
    "lease": LEASE_MS / 1000,
    "reap_interval": 0.1,
    "promote_interval": 0.05,
    "poll_interval": 0.2,
    "cpu_processes": 2,
}


async def enqueued(app: EchoMQ, queue: str, task: Task[..., Any], *args: object, times: int = 1) -> list[JobId]:
    payload = task.message(*args).payload()
    return [answer.job_id for answer in await app.jobs(queue).enqueue_many([payload] * times)]


def runs(worker: WorkerProcess, what: str) -> Counter[str]:
    """Return how often each job began or ended in a worker."""
    return Counter(line.split()[1] for line in worker.out if line.startswith(f"{what} "))


@repeated
async def test_all_of_a_hundred_jobs_of_a_killed_worker_run_again_and_each_completes_once(
    server: RealServer, app: EchoMQ, queue: str, time_number: int
) -> None:
    """Within one lease and a beat, by the server's clock. Half a lease more is for a machine that is busy elsewhere."""
    options = {**OPTIONS, "lease": 2 * LEASE_MS / 1000, "concurrency": 100}
    jobs = app.jobs(queue)
    ids = await enqueued(app, queue, samples.act, "first-waits", times=100)
    async with task_worker_process(server.url, queue, **options) as doomed:
        await doomed.wait_for_line("start", times=100)
        async with task_worker_process(server.url, queue, **options) as other:
            doomed.kill()
            killed_ms = await app.session.server_clock.now_ms()
            await other.wait_for_line("end", times=100)
            await wait_for_counts(jobs, completed=100, pending=0, active=0, schedule=0, dead=0)
            assert runs(other, "end") == Counter(map(str, ids))
    ends = [end for end in await jobs.get_results(ids) if isinstance(end, Finished)]
    assert [end.attempts for end in ends] == [2] * 100
    late_ms = max(end.completed_at_ms for end in ends) - killed_ms
    assert late_ms / 1000 < 1.5 * options["lease"] + options["poll_interval"] / 2


@repeated
@pytest.mark.parametrize(("task", "what"), [(samples.act, "block"), (samples.compute, "wait")], ids=["loop", "process"])
async def test_the_late_result_of_a_worker_that_was_frozen_for_three_leases_is_refused(
    server: RealServer, app: EchoMQ, queue: str, task: Task[..., Any], what: str, time_number: int
) -> None:
    jobs = app.jobs(queue)
    (job,) = await enqueued(app, queue, task, what, "1")
    async with task_worker_process(server.url, queue, **OPTIONS) as frozen:
        await frozen.wait_for_line(f"start {job} 1")
        frozen.signal(signal.SIGSTOP)
        stopped_s = time.monotonic()
        async with task_worker_process(server.url, queue, **OPTIONS) as other:
            await other.wait_for_line(f"start {job} 2")
            await wait_for_counts(jobs, completed=1)
            await asyncio.sleep(max(0.0, stopped_s + 3 * LEASE_MS / 1000 - time.monotonic()))
            frozen.signal(signal.SIGCONT)
            frozen.signal(signal.SIGTERM)
            assert await frozen.wait_for_line("refused ") == "refused 1 completed 0"
    end = await jobs.get_result(job)
    assert isinstance(end, Finished)
    assert end.attempts == 2
    await wait_for_counts(jobs, completed=1, pending=0, active=0, schedule=0, dead=0)


@repeated
@pytest.mark.parametrize("slots", [1, 30])
async def test_a_task_that_ends_its_worker_at_once_is_dead_after_three_runs_and_harms_nobody_else(
    server: RealServer, app: EchoMQ, queue: str, slots: int, time_number: int
) -> None:
    jobs = app.jobs(queue)
    (poison,) = await enqueued(app, queue, samples.act, "exit")
    good = await enqueued(app, queue, samples.act, "sleep", "0.01", times=20)
    for attempt in (1, 2, 3):
        async with task_worker_process(server.url, queue, **OPTIONS, concurrency=slots) as victim:
            await victim.wait_for_line(f"start {poison} {attempt}")
            assert await victim.exit_code() == 137
    async with task_worker_process(server.url, queue, **OPTIONS, concurrency=4):
        await wait_for_counts(jobs, completed=len(good), dead=1, pending=0, active=0, schedule=0)
    assert await jobs.get_result(poison) == Failed(poison, "lease lapsed on attempt 3, and no attempt is left", 3)
    assert all(isinstance(end, Finished) for end in await jobs.get_results(good))


@repeated
async def test_a_task_that_ends_its_worker_takes_none_with_it_of_all_that_run_beside_it(
    server: RealServer, app: EchoMQ, queue: str, tmp_path: Path, time_number: int
) -> None:
    jobs, signs = app.jobs(queue), str(tmp_path)
    ends = 0

    async def neighbours() -> list[JobId]:
        good = await enqueued(app, queue, samples.neighbour, signs, times=6)
        return good + await enqueued(app, queue, samples.neighbour_apart, signs, times=2)

    async def ends_beside(running: list[JobId]) -> int:
        (tmp_path / "exit").unlink(missing_ok=True)
        async with task_worker_process(server.url, queue, **OPTIONS, concurrency=30) as victim:
            for job in (poison, *running):
                await victim.wait_for_line(f"start {job}")
            (tmp_path / "exit").touch()
            assert await victim.exit_code() == 137
            return runs(victim, "start")[str(poison)]

    (poison,) = await enqueued(app, queue, samples.culprit, signs)
    good = await neighbours()
    ends += await ends_beside(good)
    ends += await ends_beside(good)
    others = await neighbours()  # the first ones would be dead if they ran beside it now
    ends += await ends_beside(others)
    assert ends == 3
    (tmp_path / "go-on").touch()
    async with task_worker_process(server.url, queue, **OPTIONS, concurrency=30) as last:
        await wait_for_counts(jobs, completed=len(good + others), dead=1, pending=0, active=0, schedule=0)
        assert not runs(last, "start")[str(poison)]
    assert isinstance(await jobs.get_result(poison), Failed)
    assert all(isinstance(end, Finished) for end in await jobs.get_results(good + others))
