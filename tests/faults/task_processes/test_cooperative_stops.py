"""A task that names no executor stops as safely in a task process as in a thread."""

import sqlite3
from contextlib import AbstractAsyncContextManager, closing
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from echomq import JobCancelledError, JobFilter, JobHandle
from echomq.workflows import chain
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, WorkerCommand, children_of, pid_in, start_worker
from tests.support.servers import RealServer
from tests.support.subprocesses import wait_for_exit
from tests.support.workers import eventually

pytestmark = pytest.mark.slow

APP = "tests.faults.task_processes.cooperative:app"
IS_LATE = "runs on until it stops itself"  # Logged once `cancel_timeout` has passed.


def start(server: RealServer) -> AbstractAsyncContextManager[WorkerCommand]:
    return start_worker(server.url, app=APP, POOLED="1")


def read_rows(worker: WorkerCommand) -> list[int]:
    return [int(line.removeprefix("row ")) for line in worker.out if line.startswith("row ")]


async def cancel_another_job(worker: WorkerCommand, tasks: ModuleType) -> None:
    """Wait until the worker has the earlier cancellations, which it does not log while a step runs."""
    job = await tasks.neighbor.aenqueue()
    await worker.wait_for_output("neighbor runs")
    await job.acancel()
    await worker.wait_for_job_log(IS_LATE, job.job_id)


async def expect_cancelled(job: JobHandle[Any]) -> None:
    with pytest.raises(JobCancelledError):
        await job.aresult(timeout=WAIT_TIMEOUT_S)


async def expect_timeout(job: JobHandle[Any]) -> None:
    async def is_retrying() -> bool:
        return (await job.astatus()).state == "retrying"

    await eventually(is_retrying)
    assert "JobTimeoutError" in str((await job.astatus()).error)


async def test_cancelled_job_stops_at_its_next_checkpoint_step_or_item(
    server: RealServer, tasks: ModuleType, tmp_path: Path
) -> None:
    async with start(server) as worker:
        for count, name in enumerate(("checkpoints", "checkpoints_in_thread", "items", "steps"), start=1):
            job = await getattr(tasks, name).aenqueue(str(gate := tmp_path / name))
            await worker.wait_for_output("waits", times=count)
            await job.acancel()
            if name == "steps":
                await cancel_another_job(worker, tasks)
            else:
                await worker.wait_for_job_log(IS_LATE, job.job_id)
            gate.touch()
            await expect_cancelled(job)
            await worker.wait_for_output("hook: discarded", times=count)
            assert read_rows(worker)[40 * (count - 1) :] == [1, 2, 3, 4, 5, 6]

            await tasks.app.ajobs("default").reprocess(job.job_id)
            await worker.wait_for_output("hook: succeeded", times=count)
            assert read_rows(worker) == [*range(1, 41)] * count
    in_processes = [line for line in worker.out if line.startswith("waits")]
    assert in_processes[0] == in_processes[2] == in_processes[3] != in_processes[1]


async def test_cancelled_job_that_finishes_anyway_is_completed(
    server: RealServer, tasks: ModuleType, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    workflow = await chain(tasks.unaware.node(str(gate)), tasks.double.node()).aenqueue()
    async with start(server) as worker:
        pid = pid_in(await worker.wait_for_output("waits"))
        assert pid not in children_of(worker.pid)
        (active,) = (await tasks.app.ainspector().jobs(JobFilter(states=["active"]))).jobs
        await tasks.app.ajobs("default").cancel(active.record.job_id)
        await worker.wait_for_log(IS_LATE)
        gate.touch()
        assert await workflow.aresult(timeout=WAIT_TIMEOUT_S) == 80
        await worker.wait_for_output("hook: succeeded with 40")
    assert read_rows(worker) == [*range(1, 41)]
    assert "hook: discarded" not in worker.out


async def test_task_sees_a_cancellation_without_sending_anything(server: RealServer, tasks: ModuleType) -> None:
    async with start(server) as worker:
        for count in (1, 2):
            job = await tasks.watchful.aenqueue()
            await worker.wait_for_output("waits", times=count)
            await job.acancel(f"reason {count}")
            await expect_cancelled(job)
            await worker.wait_for_output(f"saw cancelled: reason {count}")

        cancelled, other = await tasks.watchful_batch.aenqueue_many([(1,), (2,)])
        await worker.wait_for_output("waits", times=3)
        await cancelled.acancel()
        await expect_cancelled(cancelled)
        assert await other.aresult(timeout=WAIT_TIMEOUT_S) == 2
    assert len({line for line in worker.out if line.startswith("waits")}) == 1


async def test_interruptible_task_is_interrupted_after_its_step(
    server: RealServer, tasks: ModuleType, tmp_path: Path
) -> None:
    job = await tasks.stepwise.aenqueue(str(gate := tmp_path / "gate"))
    async with start(server) as worker:
        await worker.wait_for_output("waits")
        await job.acancel()
        await cancel_another_job(worker, tasks)
        gate.touch()
        await expect_cancelled(job)
        await worker.wait_for_output("interrupted")
    assert "step finished" in worker.out


async def test_timeout_lets_cleanup_and_commits_finish_and_kills_a_blocked_call(
    server: RealServer, tasks: ModuleType, tmp_path: Path
) -> None:
    with closing(sqlite3.connect(path := tmp_path / "bank.db")) as database:
        database.execute("CREATE TABLE entry (name)")
        async with start(server) as worker:
            await expect_timeout(await tasks.transfer.aenqueue(str(path)))
            await worker.wait_for_output("cleaned up")
            assert database.execute("SELECT * FROM entry").fetchall() == []

            await expect_timeout(await tasks.tidying.aenqueue())
            await worker.wait_for_output("cleaned up", times=2)

            await expect_timeout(await tasks.committing.aenqueue())
            await worker.wait_for_output("commit finished")

            await expect_timeout(await tasks.blocked.aenqueue())
            wait_for_exit(pid_in(await worker.wait_for_output("waits")))
