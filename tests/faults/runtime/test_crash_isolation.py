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

import psutil
import pytest

from echomq import JobFailedError, JobHandle
from echomq.app import state_of
from echomq.protocol.ack.calls import release
from echomq.protocol.queries.records import StoredJob
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, WorkerCommand, children_of, pid_in, start_worker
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
    environ = {"POOLED": "1", "ECHOMQ_PROCESS_POOL_SIZE": "", **environ}
    return start_worker(server.url, *arguments, app=f"{MODULE}:app", **environ)


async def expire_leases(tasks: ModuleType, *held: JobHandle[Any]) -> None:
    """Skip the wait for the leases of a worker that has vanished."""
    jobs = tasks.app.ajobs("default")
    rows = [await jobs.get_job(job.job_id) for job in held]
    await jobs.consumer.extend_many([(row.job_id, row.attempts) for row in rows], lease_ms=1)

    async def has_reaped() -> bool:
        await jobs.reap(max_attempts=20, max_crashes=3)
        return bool((await jobs.counts(("active",)))["active"] == 0)

    await eventually(has_reaped)


async def make_suspect(tasks: ModuleType, job: JobHandle[Any]) -> None:
    """Have the only waiting job lose its worker twice."""
    for _ in range(2):
        await tasks.app.ajobs("default").consumer.claim(lease_ms=60_000)
        await expire_leases(tasks, job)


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
        ("crash_by_default", "segfault", "SIGSEGV", []),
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
    assert not [line for line in worker.log if "EOFError" in line or "task_process.py" in line]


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
    await expire_leases(tasks, collected, started)
    await failure_of(started)
    row = await jobs.get_job(collected.job_id)
    assert isinstance(row, StoredJob)
    assert (row.state, row.attempts - row.uncounted) == ("pending", 0)


async def test_kill_of_the_whole_tree_repeats_only_the_undo_in_progress(
    server: RealServer, tasks: ModuleType, hold: Path
) -> None:
    job = await tasks.trip.aenqueue(str(hold))
    async with run_worker(server, "--lease", "300") as killed:
        await killed.wait_for_output("cancel hotel")
        killed.signal_tree(signal.SIGKILL)
    await asyncio.to_thread(hold.unlink)
    await expire_leases(tasks, job)
    async with run_worker(server) as successor:
        assert (await failure_of(job)).error.startswith("compensated: no visa")
    effects = [[line for line in each.out if line.startswith(("book", "cancel"))] for each in (killed, successor)]
    assert effects == [
        ["book flight", "book hotel", "book car", "cancel car", "cancel hotel"],
        ["cancel hotel", "cancel flight"],
    ]


class TestTaskProcess:
    async def test_death_costs_only_its_own_job(self, server: RealServer, tasks: ModuleType, hold: Path) -> None:
        """The crashing task's `retry_on` and `backoff` apply to its exceptions, and not to its crashes."""
        healthy = [await task.aenqueue(str(hold)) for task in (tasks.wait, tasks.wait_in_thread)]
        async with run_worker(server) as worker:
            await worker.wait_for_output("started", times=2)
            poison = await tasks.crash_by_default.aenqueue("segfault")
            once = await tasks.crash_by_default.options(max_attempts=1).aenqueue("exit")
            assert "max_crashes" in (await failure_of(poison)).error
            assert (await failure_of(once)).error.startswith("interrupted")
            await asyncio.to_thread(hold.unlink)
            assert [await job.aresult(timeout=WAIT_TIMEOUT_S) for job in healthy] == [0, 0]
        assert [starts(worker)[job.job_id] for job in (*healthy, poison, once)] == [1, 1, 3, 1]

    async def test_kill_uses_no_attempt_unless_the_job_ran_alone(
        self, server: RealServer, tasks: ModuleType, hold: Path
    ) -> None:
        healthy = await tasks.wait.options(max_attempts=2).aenqueue(str(hold))
        async with run_worker(server) as worker:
            os.kill(pid_in(await worker.wait_for_output("waiting in")), signal.SIGKILL)
            await worker.wait_for_output("waiting in", times=2)
            os.kill(children_of(worker.pid)[0], signal.SIGKILL)
            await worker.wait_for_output("waiting in", times=3)
            await asyncio.to_thread(hold.unlink)
            assert await healthy.aresult(timeout=WAIT_TIMEOUT_S) == 0
            too_large = await tasks.crash_by_default.aenqueue("kill")
            assert "SIGKILL" in (await failure_of(too_large)).error
            await worker.wait_for_job_log("has to run alone", too_large.job_id)
        assert starts(worker)[too_large.job_id] == 3

    async def test_death_while_idle_spares_a_job_with_one_attempt(self, server: RealServer, tasks: ModuleType) -> None:
        jobs = tasks.app.ajobs("default")
        async with run_worker(server, "--process-pool-size=1") as worker:
            await (await tasks.wait.aenqueue("/nonexistent")).aresult(timeout=WAIT_TIMEOUT_S)
            os.kill(idle := pid_in(await worker.wait_for_output("waiting in")), signal.SIGSTOP)
            job = await tasks.wait.options(max_attempts=1).aenqueue("/nonexistent")

            async def is_marked_started() -> bool:
                return bool(server.execute("HGET", jobs.keys.job(job.job_id).decode(), "started"))

            await eventually(is_marked_started)
            os.kill(idle, signal.SIGKILL)
            assert await job.aresult(timeout=WAIT_TIMEOUT_S) == 0
        assert starts(worker)[job.job_id] == 1

    async def test_crash_of_a_batch_costs_its_other_jobs_nothing(self, server: RealServer, tasks: ModuleType) -> None:
        poison, *healthy = await tasks.crash_in_batch.aenqueue_many([("segfault",), ("",), ("",)])
        async with run_worker(server) as worker:
            assert "SIGSEGV" in (await failure_of(poison)).error
            await wait_for_counts(tasks.app.ajobs("default"), completed=2, dead=1)
        assert [starts(worker)[job.job_id] for job in healthy] == [2, 2]


class TestSuspect:
    @pytest.mark.parametrize(
        ("name", "flags"),
        [
            ("wait", []),
            pytest.param("wait", ["--processes=2"], marks=pytest.mark.extended),
            pytest.param("wait_in_thread", [], marks=pytest.mark.extended),
            pytest.param("wait_in_process", [], marks=pytest.mark.extended),
        ],
    )
    async def test_survives_a_job_that_gets_the_whole_container_killed(
        self, server: RealServer, tasks: ModuleType, hold: Path, name: str, flags: list[str]
    ) -> None:
        healthy = await getattr(tasks, name).aenqueue(str(hold))
        await make_suspect(tasks, healthy)
        async with run_worker(server, *flags) as worker:
            await worker.wait_for_output(f"started {healthy.job_id}")
            too_large, processes = await tasks.never_fit.aenqueue(), children_of(worker.pid)
            with pytest.raises(TimeoutError):  # A kill now would dead-letter the healthy job.
                await asyncio.wait_for(worker.wait_for_output("out of memory"), 2.5)
            assert children_of(worker.pid) == processes
            await asyncio.to_thread(hold.unlink)
            await worker.wait_for_output("out of memory")
            await wait_for_counts(tasks.app.ajobs("default"), completed=1)
            worker.signal_tree(signal.SIGKILL)
        await expire_leases(tasks, too_large)
        while (await too_large.astatus()).state != "dead":
            async with run_worker(server, *flags) as worker:
                await worker.wait_for_output("out of memory")
                worker.signal_tree(signal.SIGKILL)
            await expire_leases(tasks, too_large)
        assert "crash limit" in (await failure_of(too_large)).error
        await wait_for_counts(tasks.app.ajobs("default"), completed=1, dead=1)

    async def test_is_cleared_by_one_run_without_a_crash(self, server: RealServer, tasks: ModuleType) -> None:
        jobs: list[JobHandle[None]] = []
        for ending in ("snooze", "retry", "sleep"):
            jobs.append(await tasks.poll.options(priority=len(jobs)).aenqueue(ending))
            await make_suspect(tasks, jobs[-1])
        async with run_worker(server) as worker:
            await wait_for_counts(tasks.app.ajobs("default"), completed=3)
        for job in jobs:
            assert starts(worker)[job.job_id] == 4
            # A suspect that has waited too long for its turn is put back, and logs this again for the same attempt.
            isolations = [line for line in worker.log if "has to run alone [" in line and job.job_id in line]
            assert {line.rpartition("attempt=")[2] for line in isolations} == {"3]"}

    async def test_is_cleared_by_a_release(self, server: RealServer, tasks: ModuleType, hold: Path) -> None:
        job = await tasks.wait_in_process.aenqueue(str(hold))
        await make_suspect(tasks, job)
        async with run_worker(server, "--shutdown-timeout=0") as worker:
            await worker.wait_for_output("started")
            worker.signal(signal.SIGTERM)
            await worker.exit_code()
        await make_suspect(tasks, job)  # Otherwise the first of these would reach the crash limit.
        await wait_for_counts(tasks.app.ajobs("default"), pending=1, dead=0)

    async def test_has_the_memory_of_the_idle_task_processes(
        self, server: RealServer, tasks: ModuleType, hold: Path, tmp_path: Path
    ) -> None:
        suspect = await tasks.wait.aenqueue(str(hold))
        await make_suspect(tasks, suspect)
        jobs = tasks.app.ajobs("default")
        claimed = await jobs.consumer.claim(lease_ms=60_000)
        (gate := tmp_path / "gate").touch()
        others = await tasks.wait.aenqueue_many([(str(gate),)] * 3)
        async with run_worker(server) as worker:
            await worker.wait_for_output("waiting in", times=3)
            pids = {pid_in(line) for line in worker.out if line.startswith("waiting in")}
            gate.unlink()
            await wait_for_counts(jobs, completed=len(others))
            await state_of(tasks.app).session.aio.run(release(jobs.keys, suspect.job_id, claimed.token))
            running = pid_in(await worker.wait_for_output("waiting in", times=4))
            assert set(filter(psutil.pid_exists, pids)) == {running}

    async def test_runs_although_it_is_the_last_job_of_its_process(self, server: RealServer, tasks: ModuleType) -> None:
        job = await tasks.wait.aenqueue("/nonexistent")
        await make_suspect(tasks, job)
        async with run_worker(server, "--max-jobs=1"):
            await job.aresult(timeout=WAIT_TIMEOUT_S)


class TestCheckpoint:
    async def test_import_outlasts_the_loss_of_three_hosts(self, server: RealServer, tasks: ModuleType) -> None:
        job = await tasks.import_pages.options(expires_in=3600).aenqueue("")  # Its first start is reported at once.
        for page in (8, 16, 24):
            async with run_worker(server) as worker:
                await worker.wait_for_output(f"page {page}")
                worker.signal_tree(signal.SIGKILL)
            await expire_leases(tasks, job)
        async with run_worker(server):
            assert await job.aresult(timeout=WAIT_TIMEOUT_S) == 24

    async def test_import_outlasts_three_crashes_of_its_task_process(
        self, server: RealServer, tasks: ModuleType
    ) -> None:
        job = await tasks.import_pages.aenqueue("segfault")
        async with run_worker(server, "--max-crashes=2"):
            assert await job.aresult(timeout=WAIT_TIMEOUT_S) == 24
