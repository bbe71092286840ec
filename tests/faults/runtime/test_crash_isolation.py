"""Only the job that crashes a process of `echomq worker` is dead-lettered for it."""

import asyncio
import importlib
import os
import signal
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from echomq import JobFailedError, JobHandle
from echomq.protocol.queries.records import StoredJob
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, WorkerCommand, children_of, start_worker
from tests.support.servers import RealServer
from tests.support.workers import eventually, wait_for_counts

pytestmark = pytest.mark.slow

MODULE = "tests.faults.runtime.crashing"


@pytest.fixture
async def tasks(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ModuleType]:
    server.execute("FLUSHALL")
    monkeypatch.setenv("ECHOMQ_URL", server.url)
    module = importlib.reload(importlib.import_module(MODULE))
    async with module.app:
        yield module


@pytest.fixture
def hold(tmp_path: Path) -> Path:
    (path := tmp_path / "hold").touch()
    return path


def run_worker(server: RealServer, *arguments: str, **environ: Any) -> AbstractAsyncContextManager[WorkerCommand]:
    return start_worker(server.url, *arguments, app=f"{MODULE}:app", **environ)


def starts(worker: WorkerCommand) -> Counter[str]:
    return Counter(line.split()[1] for line in worker.out if line.startswith("started "))


async def failure_of(job: JobHandle[Any]) -> JobFailedError:
    with pytest.raises(JobFailedError) as raised:
        await job.aresult(timeout=WAIT_TIMEOUT_S)
    return raised.value


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("name", "how"), [("crash_in_thread", "segfault"), ("crash_in_loop", "exit"), ("crash_in_thread", "kill")]
)
async def test_only_the_crashing_job_of_ten_is_dead(server: RealServer, tasks: ModuleType, name: str, how: str) -> None:
    await tasks.succeed.aenqueue_many([()] * 5)
    poison = await getattr(tasks, name).aenqueue(how)
    await tasks.in_loop.aenqueue_many([()] * 4)
    async with run_worker(server) as worker:
        summary, _, stack = (await failure_of(poison)).error.partition("\n")
        assert "crash limit" in summary
        assert {"segfault": "SIGSEGV", "exit": "code 0", "kill": "SIGKILL"}[how] in summary
        assert (f"in {name}" in stack) == (how == "segfault")
        await wait_for_counts(tasks.app.ajobs("default"), completed=9, dead=1, active=0, pending=0, schedule=0)
    assert starts(worker)[poison.job_id] == 3


@pytest.mark.parametrize(
    ("name", "how", "signal_name", "flags"),
    [
        ("crash_in_thread", "segfault", "SIGSEGV", []),
        ("crash_in_process", "abort", "SIGABRT", []),
        ("crash_in_process", "segfault", "SIGSEGV", ["--preload"]),
        pytest.param("crash_in_loop", "abort", "SIGABRT", [], marks=pytest.mark.extended),
        pytest.param("crash_in_loop", "abort", "SIGABRT", ["--preload"], marks=pytest.mark.extended),
    ],
)
async def test_crash_shows_its_signal_and_stack(
    server: RealServer, tasks: ModuleType, name: str, how: str, signal_name: str, flags: list[str]
) -> None:
    poison = await getattr(tasks, name).aenqueue(how)
    async with run_worker(server, "--max-crashes", "1", *flags) as worker:
        summary, _, *frames = (await failure_of(poison)).error.splitlines()
        assert signal_name in summary
        assert [frame.rpartition(" in ")[2] for frame in frames[:2]] == [name, "crash"]
        await worker.wait_for_log(frames[1].strip())


async def test_crash_spares_jobs_in_every_state_and_keeps_failures_final(
    server: RealServer, tasks: ModuleType, hold: Path
) -> None:
    running = [await task.aenqueue() for task in (tasks.in_thread, tasks.in_loop, tasks.in_process)]
    running += await tasks.in_batch.aenqueue_many([(1,), (2,)])
    collected = await tasks.in_batch.aenqueue(3)
    succeeded = await tasks.succeed.aenqueue()
    failed = [await task.aenqueue() for task in (tasks.fail_once, tasks.fail_for_good)]
    poison = await tasks.crash_in_thread.aenqueue("segfault")
    async with run_worker(server, "--lease", "300", "--max-crashes", "2", HOLD_FILE=str(hold)) as worker:
        await worker.wait_for_output("started", times=len(running) + 4)
        await worker.wait_for_output("ended", times=3)
        await asyncio.to_thread(hold.unlink)
        await failure_of(poison)
        await wait_for_counts(tasks.app.ajobs("default"), completed=len(running) + 2, dead=3)
        assert [(await failure_of(job)).attempts for job in failed] == [1, 1]
    runs = starts(worker)
    assert {runs[job.job_id] for job in (*running, succeeded, poison)} == {2}
    assert {runs[job.job_id] for job in (*failed, collected)} == {1}


@pytest.mark.smoke
async def test_kill_of_the_whole_tree_charges_only_started_jobs(
    server: RealServer, tasks: ModuleType, hold: Path
) -> None:
    jobs = tasks.app.ajobs("default")
    collected, started = await tasks.in_batch.aenqueue(1), await tasks.in_thread.options(max_attempts=1).aenqueue()
    async with run_worker(server, "--lease", "300", HOLD_FILE=str(hold)) as worker:
        await worker.wait_for_output(f"started {started.job_id}")
        await wait_for_counts(jobs, active=2)
        for pid in (worker.pid, *children_of(worker.pid)):
            os.killpg(pid, signal.SIGKILL)
    await jobs.consumer.extend_many([(job.job_id, 1) for job in (collected, started)], lease_ms=1)

    async def has_reaped() -> bool:
        await jobs.reap(max_attempts=20, max_crashes=3)
        return bool((await jobs.counts(("active",)))["active"] == 0)

    await eventually(has_reaped)
    await failure_of(started)
    row = await jobs.get_job(collected.job_id)
    assert isinstance(row, StoredJob)
    assert (row.state, row.attempts - row.uncounted) == ("pending", 0)


async def test_kill_of_the_whole_tree_repeats_only_the_undo_in_progress(
    server: RealServer, tasks: ModuleType, hold: Path
) -> None:
    jobs, job = tasks.app.ajobs("default"), await tasks.trip.aenqueue(str(hold))
    async with run_worker(server, "--lease", "300") as killed:
        await killed.wait_for_output("cancel hotel")
        killed.signal_tree(signal.SIGKILL)
    await asyncio.to_thread(hold.unlink)
    await jobs.consumer.extend_many([(job.job_id, (await job.astatus()).attempts)], lease_ms=1)

    async def has_reaped() -> bool:
        await jobs.reap(max_attempts=20, max_crashes=3)
        return bool((await jobs.counts(("active",)))["active"] == 0)

    await eventually(has_reaped)
    async with run_worker(server) as successor:
        assert (await failure_of(job)).error.startswith("compensated: no visa")
    effects = [[line for line in each.out if line.startswith(("book", "cancel"))] for each in (killed, successor)]
    assert effects == [
        ["book flight", "book hotel", "book car", "cancel car", "cancel hotel"],
        ["cancel hotel", "cancel flight"],
    ]
