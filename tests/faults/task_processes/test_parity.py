"""A `def` task that names no executor can do in a task process all that it can do in a thread."""

import asyncio
import contextlib
import json
import signal
import socket
import uuid
from collections.abc import Iterable
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from echomq import JobCancelledError, JobFailedError, JobHandle, JobState, Task
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, WorkerCommand, pid_in, start_worker
from tests.support.servers import RealServer
from tests.support.workers import eventually

pytestmark = pytest.mark.slow

APP = "tests.faults.task_processes.portable:app"
RESOURCES = {
    "currency": "EUR",
    "region": "eu",
    "has_own_database": True,
    "reply": "pong",
    "plan": "overridden",
    "tag": "from a lifespan",
}

everywhere = pytest.mark.parametrize("executor", ["default", "thread"])


def start(
    server: RealServer, executor: str = "default", **environ: str
) -> contextlib.AbstractAsyncContextManager[WorkerCommand]:
    settings: dict[str, Any] = {"POOLED": "1", "PORTABLE_EXECUTOR": executor, **environ}
    return start_worker(server.url, app=APP, **settings)


async def result_of(job: JobHandle[Any]) -> Any:
    return await job.aresult(timeout=WAIT_TIMEOUT_S)


async def output_of(job: JobHandle[Any]) -> list[object]:
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        return [chunk.value async for chunk in job.aoutput()]


async def progress_of(job: JobHandle[Any]) -> object:
    return json.loads((await job.astatus()).progress or b"null")


async def check_place(tasks: ModuleType, executor: str) -> None:
    """Check that the worker has not fallen back to its own process."""
    assert await result_of(await tasks.by_name("added").aenqueue()) is (executor == "default")


async def enqueue_each(task: Task[..., Any], values: Iterable[str]) -> list[JobHandle[Any]]:
    return await task.aenqueue_many([task.message(value) for value in values])


@everywhere
async def test_lifespans_dependencies_and_tasks_of_a_factory(
    server: RealServer, tasks: ModuleType, executor: str
) -> None:
    in_task_process = executor == "default"
    async with start(server, executor) as worker:
        assert await result_of(await tasks.use_resources.aenqueue()) == RESOURCES | {"in_task_process": in_task_process}
        for factor in (2, 3):
            job = await tasks.by_name(f"multiply_{factor}").aenqueue(number=7)
            assert await result_of(job) == [7 * factor, in_task_process]
        assert await result_of(await tasks.by_name("added").aenqueue()) is in_task_process

        job = await tasks.by_name("only_in_worker").options(max_attempts=1).aenqueue()
        assert await result_of(job) is False
        assert await result_of(await tasks.by_name("added").aenqueue()) is in_task_process

        assert await result_of(await tasks.search.aenqueue()) is False
        with pytest.raises(JobFailedError, match=r"load_model.*search"):
            await result_of(await tasks.search.options(queue="default").aenqueue())
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0

    assert sum("model loaded" in line for line in worker.out) == 1
    pids = {pid_in(line) for line in worker.out if "client closed" in line}
    assert len(pids) == 1 + in_task_process
    for pid in pids:
        exits = [line.rpartition(" ")[0] for line in worker.out if line.endswith(f" {pid}") and "model" not in line]
        assert exits == ["client closed", "database closed", "configure exited"]


async def test_task_process_is_replaced_when_its_lifespan_fails_and_gets_time_to_exit_it(
    server: RealServer, tasks: ModuleType
) -> None:
    async with start(server, PORTABLE_SLOW_EXIT="1") as worker:
        await result_of(await tasks.break_client.aenqueue())
        await worker.wait_for_log("background task has failed")
        assert await result_of(await tasks.use_resources.aenqueue()) == RESOURCES | {"in_task_process": True}
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert sum("database closed" in line for line in worker.out) == 2


@pytest.mark.parametrize("resource", ["port", "lock"])
async def test_jobs_run_in_the_worker_process_if_a_lifespan_only_works_once(
    server: RealServer, tasks: ModuleType, tmp_path: Path, resource: str
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    environ = {"PORTABLE_PORT": str(port)} if resource == "port" else {"PORTABLE_LOCK": str(tmp_path / "lock")}
    job = await tasks.use_resources.aenqueue()  # It has a single attempt.
    async with start(server, **environ) as worker:
        assert await result_of(job) == RESOURCES | {"in_task_process": False}
        await worker.wait_for_log("Address already in use" if resource == "port" else "lifespan claim_once")


@everywhere
async def test_context_large_values_and_child_processes(
    server: RealServer, tasks: ModuleType, tmp_path: Path, executor: str
) -> None:
    async with start(server, executor) as worker:
        await check_place(tasks, executor)
        job = await tasks.describe.options(lane="acme", headers={"trace": "t1"}).aenqueue()
        described = await result_of(job)
        assert await result_of(tasks.get_lane.handle(described.pop("child"))) == "acme"
        assert described == {
            "identity": [str(job.job_id), tasks.describe.name, "default", "acme", "t1", job.job_id.minted_at_ms / 1000],
            "counts": [2, 2, 0, False, 500],
            "stops": [None, False],
            "checkpoint": {"page": 7},
            "step": 3,
            "key": True,
        }
        assert await output_of(job) == ["a line", {"rows": 3}]

        text = "ab" * (3 << 20)
        is_reversed = await result_of(await tasks.reverse.aenqueue(text)) == text[::-1]
        assert is_reversed
        for method in ("fork", "spawn", "forkserver"):
            assert await result_of(await tasks.square_all.aenqueue(method)) == [0, 1, 4, 9]

        await result_of(job := await tasks.report_data.aenqueue())
        status = await job.astatus()
        assert (status.fraction, status.message, status.data) == (0.5, None, {"ok": (1, uuid.UUID(int=2))})

        job = await tasks.report_from_fork.aenqueue(str(tmp_path / "gate"))
        assert "fork exited with 0" in await worker.wait_for_output("fork exited")
        assert await progress_of(job) == {"fraction": 0.5, "message": "in the fork"}
        await asyncio.to_thread((tmp_path / "gate").touch)
        assert await result_of(job) == "saved by the fork"


@everywhere
async def test_middleware_sees_an_early_return_and_hooks_cannot_use_steps(
    server: RealServer, tasks: ModuleType, executor: str
) -> None:
    async with start(server, executor) as worker:
        await tasks.refuse.aenqueue()
        assert "was refused" in await worker.wait_for_output("hook's step")

        cancelled = await tasks.give_way.aenqueue("cancelled")
        await worker.wait_for_output("waiting for cancelled")
        await cancelled.acancel()
        with pytest.raises(JobCancelledError):
            await result_of(cancelled)

        released = await tasks.give_way.aenqueue("stopping")
        await worker.wait_for_output("waiting for stopping")
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert [line.split()[1] for line in worker.out if "committed" in line] == ["cancelled", "stopping"]
    status = await released.astatus()
    assert (status.state, status.error) == (JobState.PENDING, None)


@everywhere
async def test_each_job_of_a_batch_has_its_own_outcome(server: RealServer, tasks: ModuleType, executor: str) -> None:
    in_task_process = executor == "default"
    values = ("good", "retry", "forgotten", "fail", "error", "invalid")
    jobs = {value: await tasks.sort.options(lane=value).aenqueue(value) for value in values}
    async with start(server, executor):
        assert await result_of(jobs["good"]) == [str(jobs["good"].job_id), "good", 1, 6, in_task_process]
        assert await output_of(jobs["good"]) == ["for all", "sorting good"]
        for value in ("retry", "forgotten"):
            assert await result_of(jobs[value]) == [str(jobs[value].job_id), value, 2, 1, in_task_process]
        for value, error, attempts in [
            ("fail", "unknown product", 1),
            ("error", "KeyError", 2),
            ("invalid", "cannot serialize", 1),
        ]:
            with pytest.raises(JobFailedError, match=error) as raised:
                await result_of(jobs[value])
            assert raised.value.attempts == attempts

        first, healthy, bad = await enqueue_each(tasks.spoil, ("first", "healthy", "raise"))
        assert (await result_of(first), await result_of(healthy)) == (1, 2)
        with pytest.raises(JobFailedError, match="a bad value"):
            await result_of(bad)

        for job in await enqueue_each(tasks.leak, ("hunter2-alice", "hunter2-bob")):
            with pytest.raises(JobFailedError, match="ValueError") as raised:
                await result_of(job)
            assert "hunter2" not in str(raised.value)


@everywhere
async def test_batch_is_timed_out_cancelled_and_shut_down(server: RealServer, tasks: ModuleType, executor: str) -> None:
    timed_out = await enqueue_each(tasks.spoil, ("first", "healthy", "loop"))
    async with start(server, executor) as worker:
        assert [await result_of(job) for job in timed_out] == [1, 2, 2]
        await check_place(tasks, executor)

        cancelled, other = await enqueue_each(tasks.watch, "ab")
        await worker.wait_for_output("watching")

        async def has_reported() -> bool:
            return [await progress_of(job) for job in (cancelled, other)] == [{"fraction": 0.25}, {"fraction": 0.75}]

        await eventually(has_reported)
        await cancelled.acancel()
        assert await result_of(other) == "cancelled: None"
        with pytest.raises(JobCancelledError):
            await result_of(cancelled)

        completed, unfinished = await enqueue_each(tasks.until_shutdown, "ab")
        await worker.wait_for_output("waiting for the shutdown")
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    await result_of(completed)
    status = await unfinished.astatus()
    assert (status.state, status.error) == (JobState.PENDING, None)


@pytest.mark.parametrize(("value", "error"), [("crash", "TaskProcessExitedError"), ("block", "JobTimeoutError")])
async def test_only_the_bad_job_dies_if_a_batch_loses_its_process(
    server: RealServer, tasks: ModuleType, value: str, error: str
) -> None:
    *healthy, bad = await enqueue_each(tasks.spoil, ("healthy", "healthy", value))
    async with start(server):
        assert [await result_of(job) for job in healthy] == [2, 2]
        with pytest.raises(JobFailedError, match=error):
            await result_of(bad)
