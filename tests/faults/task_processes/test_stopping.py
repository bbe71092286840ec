"""How each kind of task stops under `echomq worker`, and what becomes of its job."""

import asyncio
import os
import random
import re
import signal
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from echomq import JobCancelledError, JobFailedError, JobHandle
from echomq.protocol.keys import QueueKeys
from echomq.protocol.queries.records import StoredJob
from tests.faults.runtime.helpers import ROOT, WAIT_TIMEOUT_S, WorkerCommand, children_of, pid_in, start_worker
from tests.support.connection import execute
from tests.support.servers import RealServer
from tests.support.subprocesses import wait_for_exit
from tests.support.workers import eventually, until

pytestmark = pytest.mark.slow

APP = "tests.faults.task_processes.stoppable:app"
KEYS = QueueKeys("default")
COLUMNS = {"thread": 1, "interruptible": 2, "process": 2, "coroutine": 3}
ALL_COLUMNS = {**COLUMNS, "default": 1, "eager": 2}  # These two name no executor.
ONE_PROCESS = ("--process-pool-size", "1")
REASONS = ("timeout", "cancel", "shutdown", "lease", "killed")


def read_table() -> dict[str, list[str]]:
    """Return the rows of the guide's table, by the word that stands for their reason."""
    section = (ROOT / "docs/retries.md").read_text("utf-8").partition("## How a running job stops")[2]
    lines = [line for line in section.partition("\n## ")[0].splitlines() if line.startswith("|")][2:]
    rows = {reason: line.strip("| ").split(" | ") for reason, line in zip(REASONS, lines, strict=True)}
    assert all(reason in row[0] for reason, row in rows.items())
    return rows


async def read_row(tasks: ModuleType, job: JobHandle[Any]) -> StoredJob:
    row = await tasks.app.ajobs("default").get_job(job.job_id)
    assert isinstance(row, StoredJob)
    return row


async def expire_leases(server: RealServer, tasks: ModuleType) -> None:
    """Reap the running jobs, as another worker would after a long silence."""

    async def reap() -> bool:
        execute(server, "ZUNIONSTORE", KEYS.active, 1, KEYS.active, "WEIGHTS", 0)
        await tasks.app.ajobs("default").reap()
        return not execute(server, "EXISTS", KEYS.active)

    await eventually(reap)


async def stop_jobs(
    reason: str, jobs: list[JobHandle[Any]], worker: WorkerCommand, server: RealServer, tasks: ModuleType
) -> None:
    if reason in ("lease", "killed"):  # The first seconds of a first attempt are not counted.
        await until(lambda: all(execute(server, "HEXISTS", KEYS.job(job.job_id), "started") for job in jobs))
    match reason:
        case "timeout":
            await worker.wait_for_output("cleaned up", times=len(jobs))
        case "cancel":
            for job in jobs:
                await job.acancel()
            await worker.wait_for_log("runs on until it stops itself", times=2)
        case "shutdown":
            worker.signal(signal.SIGTERM)
            await worker.exit_code()
        case "lease":
            await expire_leases(server, tasks)
            await worker.wait_for_log("Job lease lost", times=len(jobs))
        case "killed":
            worker.signal_tree(signal.SIGKILL)
            await worker.exit_code()
            await expire_leases(server, tasks)


@pytest.mark.parametrize("reason", REASONS)
async def test_every_cell_of_the_guides_table(
    server: RealServer, tasks: ModuleType, tmp_path: Path, reason: str
) -> None:
    row, gate = read_table()[reason], tmp_path / "gate"
    options = {"timeout": 1} if reason == "timeout" else {}
    jobs = [await getattr(tasks, kind).options(**options).aenqueue(str(gate)) for kind in ALL_COLUMNS]
    flags = ("--shutdown-timeout", "0", "--lease", "9", "--process-pool-size", "3")
    async with start_worker(server.url, *flags, app=APP, POOLED="1") as worker:
        await worker.wait_for_output("started", times=len(jobs))
        await tasks.app.ajobs("default").pause()
        await stop_jobs(reason, jobs, worker, server, tasks)
        gate.touch()
        if worker.process.returncode is None:
            await worker.wait_for_output("cleaned up", times=len(jobs))
        await until(lambda: not execute(server, "EXISTS", KEYS.active))
    for (kind, column), job in zip(ALL_COLUMNS.items(), jobs, strict=True):
        expected = [f"{kind} got {name}" for name in re.findall(r"`(\w+Error)`", row[column])]
        expected += [] if "without `finally`" in row[column] else [f"{kind} cleaned up"]
        assert [line for line in worker.out if line.startswith(kind)][1:] == expected
        states = re.findall(r"`(\w+)`", row[-1])
        state = states[-1 if row[column].startswith("Nothing is raised") else 0]
        assert (await job.astatus()).state == state, kind
        if state == "completed":
            continue
        stored = await read_row(tasks, job)  # The job may have been claimed and released while its process started.
        assert stored.uncounted - stored.unstarted_claims == ("used no attempt" in row[-1])


async def test_process_is_killed_after_its_cancel_timeout(
    server: RealServer, tasks: ModuleType, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    async with start_worker(server.url, "--shutdown-timeout", "0", "--process-pool-size", "2", app=APP) as worker:
        tidy, stubborn = await tasks.tidy.aenqueue(str(gate)), await tasks.stubborn.aenqueue()
        pid = pid_in(await worker.wait_for_output("started"))
        await worker.wait_for_output("tidy is working")
        await tidy.acancel()
        await stubborn.acancel()
        await worker.wait_for_log("killing its subprocess")
        wait_for_exit(pid)
        gate.touch()
        await worker.wait_for_output("tidy cleaned up")
        for job in (tidy, stubborn):
            with pytest.raises(JobCancelledError):
                await job.aresult(timeout=WAIT_TIMEOUT_S)

        released = [await tasks.tidy.aenqueue(str(gate)), await tasks.stubborn.aenqueue()]
        await worker.wait_for_output("started", times=3)
        await worker.wait_for_output("tidy is working", times=2)
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert [(await job.astatus()).state for job in released] == ["pending"] * 2


@pytest.mark.parametrize(
    ("event", "cause"), [("deploy", "was shut down"), ("crash", "crashed after"), ("kill", "crashed or lost")]
)
async def test_job_with_one_attempt_does_not_start_twice(
    server: RealServer, tasks: ModuleType, tmp_path: Path, event: str, cause: str
) -> None:
    gate = tmp_path / "gate"
    jobs = [await getattr(tasks, kind).options(max_attempts=1).aenqueue(str(gate)) for kind in COLUMNS]
    jobs.append(await tasks.app.task_by_name("once").aenqueue(gate=str(gate)))  # Only the worker knows its limit.
    async with start_worker(server.url, "--shutdown-timeout", "0", "--concurrency", "5", app=APP) as old:
        await old.wait_for_output("started", times=len(jobs))
        if event == "crash":
            os.kill(pid_in(await old.wait_for_output("thread started")), signal.SIGKILL)
            await old.wait_for_log("must not start twice")
        if event == "kill":
            old.signal_tree(signal.SIGKILL)
        else:
            old.signal(signal.SIGTERM)
        await old.exit_code()
    if event == "kill":
        execute(server, "ZUNIONSTORE", KEYS.active, 1, KEYS.active, "WEIGHTS", 0)
    gate.touch()
    async with start_worker(server.url, app=APP) as new:
        for job in jobs:
            with pytest.raises(JobFailedError, match=f"interrupted: its worker {cause}"):
                await job.aresult(timeout=WAIT_TIMEOUT_S)
        await until(lambda: sum(line.endswith(" failed") for line in old.out + new.out) == len(jobs))
        assert sum("started" in line for line in old.out + new.out) == len(jobs)

        await tasks.app.ajobs("default").reprocess(jobs[0].job_id)
        await jobs[0].aresult(timeout=WAIT_TIMEOUT_S)


async def test_only_attempt_is_interrupted_if_its_subprocess_is_killed(
    server: RealServer, tasks: ModuleType, tmp_path: Path
) -> None:
    job = await tasks.process.options(max_attempts=1).aenqueue(str(tmp_path / "gate"))
    async with start_worker(server.url, app=APP) as worker:
        os.kill(pid_in(await worker.wait_for_output("started")), signal.SIGKILL)
        with pytest.raises(JobFailedError, match=r"interrupted: .*TaskProcessExitedError"):
            await job.aresult(timeout=WAIT_TIMEOUT_S)


async def test_job_with_one_attempt_is_released_if_it_has_not_started(
    server: RealServer, tasks: ModuleType, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    await tasks.process.aenqueue(str(gate))
    async with start_worker(server.url, "--shutdown-timeout", "0", *ONE_PROCESS, app=APP) as old:
        await old.wait_for_output("started")
        waiting = await tasks.brief.options(max_attempts=1).aenqueue(0)
        await until(lambda: execute(server, "ZCARD", KEYS.active) == 2)
        old.signal(signal.SIGTERM)
        await old.exit_code()
    gate.touch()
    async with start_worker(server.url, app=APP):
        assert await waiting.aresult(timeout=WAIT_TIMEOUT_S) == 1


@pytest.mark.parametrize(
    ("seed", "count"), [(0, 6), *(pytest.param(seed, 100, marks=pytest.mark.extended) for seed in range(1, 6))]
)
async def test_cancellation_near_the_end_of_a_job_spares_the_next_in_its_process(
    server: RealServer, tasks: ModuleType, seed: int, count: int
) -> None:
    rng = random.Random(seed)
    async with start_worker(server.url, *ONE_PROCESS, app=APP) as worker:
        for _ in range(count):
            cancelled, following = await tasks.brief.aenqueue_many([(rng.random() / 30,), (0.02,)])
            await worker.wait_for_output(f"{cancelled.job_id} runs")
            await asyncio.sleep(rng.random() / 100)
            await cancelled.acancel()
            assert await following.aresult(timeout=WAIT_TIMEOUT_S) == 1
            with suppress(JobCancelledError):
                await cancelled.aresult(timeout=WAIT_TIMEOUT_S)
    assert [line for line in worker.log if "Traceback" in line] == []


async def test_jobs_outlast_an_api_that_blocks_them_all(server: RealServer, tasks: ModuleType, tmp_path: Path) -> None:
    """Each job times out more often than `max_crashes` allows for crashes, and they share the replacements."""
    has_recovered, most_processes = tmp_path / "recovered", 0
    jobs = await tasks.call_api.aenqueue_many([(str(has_recovered),)] * 8)
    async with start_worker(server.url, app=APP) as worker:
        for attempt in (1, 2, 3):
            for job in jobs:
                await worker.wait_for_output(f"{job.job_id} calls", times=attempt)
                most_processes = max(most_processes, len(children_of(worker.pid)))
        has_recovered.touch()
        timeouts = [await job.aresult(timeout=WAIT_TIMEOUT_S) for job in jobs]
    assert min(timeouts) >= 3
    assert sum(") started" in line for line in worker.log) <= sum(timeouts) / 3
    assert most_processes <= 3


@pytest.mark.parametrize("is_killed", [False, True])
async def test_timeout_that_outlasts_its_process_is_no_crash(
    server: RealServer, tasks: ModuleType, tmp_path: Path, is_killed: bool
) -> None:
    gate = tmp_path / "gate"
    await tasks.coroutine.aenqueue(str(gate))  # It keeps the old process alive.
    job = await tasks.call_api.aenqueue(str(gate))
    async with start_worker(server.url, "--shutdown-timeout", "0", app=APP) as worker:
        await worker.wait_for_log("Job is stuck")
        await tasks.app.ajobs("default").pause()
        if is_killed:
            os.kill(pid_in(await worker.wait_for_output("coroutine started")), signal.SIGKILL)
            await worker.wait_for_log("had timed out")
        worker.signal(signal.SIGTERM)
        await worker.exit_code()
    gate.touch()
    await tasks.app.ajobs("default").resume()
    async with start_worker(server.url, "--max-crashes", "1", app=APP):
        assert await job.aresult(timeout=WAIT_TIMEOUT_S) == 1
