"""The pool of task processes of a real worker grows with the demand, and stays within the CPUs and the memory."""

import asyncio
import contextlib
import importlib
import os
import signal
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from echomq import JobFailedError, JobHandle
from tests.faults.runtime.helpers import ROOT, WAIT_TIMEOUT_S, WorkerCommand, pid_in, start_worker
from tests.faults.runtime.test_control import wait_for_workers
from tests.support.memory import MIB, REPORTED_LIMIT, create_cgroup, kill_at_limit
from tests.support.servers import RealServer
from tests.support.subprocesses import is_running
from tests.support.workers import until

pytestmark = pytest.mark.slow

MODULE = "tests.faults.task_processes.scaled"
MACHINE = f"""{REPORTED_LIMIT}
from echomq.engine.session.results import diagnostics
from echomq.features.task_processes import scaler, scaling

scaler.available_cpus = lambda: int(os.environ.get("CPUS", 8))
scaling.MAX_IDLE_S = float(os.environ.get("MAX_IDLE_S", scaling.MAX_IDLE_S))
scaling.LONG_JOB_S = float(os.environ.get("LONG_JOB_S", scaling.LONG_JOB_S))
scaling.MAX_PROCESS_BYTES = int(os.environ.get("MAX_PROCESS_BYTES", scaling.MAX_PROCESS_BYTES))
diagnostics.DEADLOCK_CHECK_INTERVAL_S = 0.2
"""
LIMITED = "Task processes are limited to"


class Machine:
    """Starts workers for the tasks of `scaled`. Sizes are in MiB, and an idle process takes less than 50."""

    def __init__(self, root: Path, url: str, tasks: ModuleType) -> None:
        self.root, self.url, self.tasks = root, url, tasks
        self.gate = root / "gate"
        (root / "sitecustomize.py").write_text(MACHINE)

    @contextlib.asynccontextmanager
    async def start(
        self, *flags: str, memory: int = 2**20, reported: int = 0, **environ: Any
    ) -> AsyncIterator[WorkerCommand]:
        """The worker sees the limit on its `memory` but not the use, and must not exceed that limit."""
        environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(self.root), str(ROOT), os.environ.get("PYTHONPATH")]))
        environ |= {
            "CGROUP_DIR": create_cgroup(self.root, (reported or memory) * MIB),
            "POOLED": "1",
            "ECHOMQ_PROCESS_POOL_SIZE": "",
        }
        async with start_worker(self.url, *flags, app=f"{MODULE}:app", **environ) as worker:
            with kill_at_limit(worker.pid, memory * MIB) if memory < 2**20 else contextlib.nullcontext() as limit:
                await worker.wait_for_log(") started")
                yield worker
            assert limit is None or limit.killed == []

    async def grow(self, worker: WorkerCommand, size: int) -> set[int]:
        """Have light jobs grow the pool, and return its processes, which are idle again."""
        jobs = await self.tasks.wait.aenqueue_many([(0, str(self.gate))] * size)
        await worker.wait_for_output("waiting", times=size)
        pids = await self.finish(jobs)
        self.gate.unlink()
        return pids

    async def finish(self, jobs: Sequence[JobHandle[int]]) -> set[int]:
        self.gate.touch()
        return await results(jobs)


@pytest.fixture
async def machine(tmp_path: Path, server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Machine]:
    server.execute("FLUSHALL")
    monkeypatch.setenv("ECHOMQ_URL", server.url)
    module = importlib.reload(importlib.import_module(MODULE))
    async with module.app:
        yield Machine(tmp_path, server.url, module)


async def results(jobs: Sequence[JobHandle[int]]) -> set[int]:
    return {await job.aresult(timeout=WAIT_TIMEOUT_S) for job in jobs}


def count(lines: Sequence[str], text: str) -> int:
    return sum(text in line for line in lines)


class TestDemand:
    async def test_burst_is_run_by_the_process_that_is_ready(self, machine: Machine) -> None:
        machine.gate.touch()
        async with machine.start(IMPORT_GATE=str(machine.gate)) as worker:
            assert count(worker.out, "importing") == 2  # The worker process and one task process.
            machine.gate.unlink()  # No further import ends.
            assert len(await results(await machine.tasks.wait.aenqueue_many([(0.005,)] * 10))) == 1
            assert count(worker.out, "importing") <= 4

    async def test_waiting_jobs_reach_the_concurrency_and_idle_processes_exit(self, machine: Machine) -> None:
        async with machine.start("--concurrency=5", CPUS="1", MAX_IDLE_S="0.5") as worker:
            jobs = await machine.tasks.wait.aenqueue_many([(0, str(machine.gate))] * 7)
            await worker.wait_for_output("waiting", times=5)
            pids = await machine.finish(jobs)
            assert len(pids) == 5
            await until(lambda: sum(map(is_running, pids)) == 1)
            assert await results([await machine.tasks.wait.aenqueue()]) < pids

    async def test_computing_backlog_stays_at_the_number_of_cpus(self, machine: Machine) -> None:
        async with machine.start(CPUS="2", LONG_JOB_S="600") as worker:
            jobs = await machine.tasks.compute.aenqueue_many([(0, str(machine.gate))] * 2 + [(0.02,)] * 20)
            assert "2 of 10" in await worker.wait_for_log(LIMITED)
            assert len(await machine.finish(jobs)) == 2
        assert (count(worker.out, "importing"), count(worker.log, LIMITED)) == (3, 1)

    async def test_long_jobs_do_not_hold_up_a_short_one_on_one_cpu(self, machine: Machine) -> None:
        async with machine.start(CPUS="1", LONG_JOB_S="0.1") as worker:
            jobs = await machine.tasks.compute.aenqueue_many([(0, str(machine.gate))] * 2)
            await worker.wait_for_output("computing", times=2)
            await results([await machine.tasks.wait_for_child.aenqueue()])
            await machine.finish(jobs)

    async def test_pool_grows_while_a_job_slows_the_event_loop(self, machine: Machine) -> None:
        async with machine.start() as worker:
            stalling = await machine.tasks.stall_loop.aenqueue(str(machine.gate))
            await worker.wait_for_output("stalling")
            jobs = await machine.tasks.wait.aenqueue_many([(0, str(machine.gate))] * 2)
            await worker.wait_for_output("waiting", times=2)
            await machine.finish([stalling, *jobs])

    async def test_operator_raises_the_bound(self, machine: Machine) -> None:
        async with machine.start("--concurrency=1") as worker:
            jobs = await machine.tasks.wait.aenqueue_many([(0, str(machine.gate))] * 3)
            await worker.wait_for_output("waiting")
            workers = machine.tasks.app.aworkers()
            await workers.set_concurrency(await wait_for_workers(machine.tasks.app), 3, timeout=WAIT_TIMEOUT_S)
            await worker.wait_for_output("waiting", times=3)
            await machine.finish(jobs)

    async def test_pool_leaves_open_files_for_async_jobs(self, machine: Machine) -> None:
        async with machine.start("--concurrency=30", wrapper=("sh", "-c", 'ulimit -n 80; exec "$@"', "sh")) as worker:
            jobs = await machine.tasks.wait.aenqueue_many([(0, str(machine.gate))] * 25)
            assert "ulimit -n" in await worker.wait_for_log("open files")
            assert len(await machine.finish(jobs)) > 1
            assert await results([await machine.tasks.open_files.aenqueue(15)]) == {15}
        assert count(worker.log, "Failed to start") == 0

    async def test_shutdown_does_not_count_the_jobs_that_wait_for_a_process(self, machine: Machine) -> None:
        (imports := machine.root / "imports").touch()
        async with machine.start(IMPORT_GATE=str(imports)) as worker:
            imports.unlink()  # No further import ends.
            await machine.tasks.wait.aenqueue_many([(0, str(machine.gate))] * 10)
            await worker.wait_for_output("waiting")
            worker.signal(signal.SIGTERM)
            assert "for 1 job to finish" in await worker.wait_for_log("Shutting down: waiting")


class TestMemory:
    async def test_limit_applies_although_its_use_is_hidden(self, machine: Machine) -> None:
        async with machine.start(memory=512, IMPORTED="75") as worker:
            jobs = await machine.tasks.wait.aenqueue_many([(0, str(machine.gate))] * 10)
            assert 'executor="thread"' in await worker.wait_for_log(LIMITED)
            assert 1 < len(await machine.finish(jobs)) < 5
        assert count(worker.log, LIMITED) == 1

    @pytest.mark.parametrize("flag", ["--concurrency=10", "--max-memory=400M"])
    async def test_model_that_the_first_job_loads_is_not_copied_beyond_the_memory(
        self, machine: Machine, flag: str
    ) -> None:
        async with machine.start(flag, memory=2**20 if "memory" in flag else 512) as worker:
            jobs = await machine.tasks.predict.aenqueue_many([(200, 0, str(machine.gate))] * 10)
            await worker.wait_for_log(LIMITED)
            assert len(await machine.finish(jobs)) == 1
        assert count(worker.log, "Replacing") == 0

    @pytest.mark.parametrize("is_loaded", [False, True])
    async def test_model_is_not_copied_into_the_processes_of_a_grown_pool(
        self, machine: Machine, is_loaded: bool
    ) -> None:
        async with machine.start("--concurrency=6", memory=512) as worker:
            await machine.grow(worker, 4)
            if is_loaded:
                await results([await machine.tasks.predict.aenqueue(200)])
            jobs = await machine.tasks.predict.aenqueue_many([(200, 0, str(machine.gate))] * 4)
            await worker.wait_for_log("predict is limited to 1 of")
            other = await results([await machine.tasks.wait.aenqueue()])
            assert len(pids := await machine.finish(jobs)) == 1
            assert pids != other

    async def test_model_that_fits_is_copied_into_the_processes_of_a_grown_pool(self, machine: Machine) -> None:
        async with machine.start() as worker:
            pids = await machine.grow(worker, 4)
            jobs = await machine.tasks.predict.aenqueue_many([(30, 0, str(machine.gate))] * 4)
            await worker.wait_for_output("waiting", times=8)
            assert await machine.finish(jobs) == pids

    async def test_deadlock_is_detected_beside_processes_that_have_no_room_for_the_model(
        self, machine: Machine
    ) -> None:
        async with machine.start(MAX_PROCESS_BYTES=str(100 * MIB)) as worker:
            await machine.grow(worker, 2)
            with pytest.raises(JobFailedError, match="task process that this worker can start"):
                await results([await machine.tasks.predict_in_parts.aenqueue(120)])

    async def test_growth_resumes_beside_a_long_job(self, machine: Machine) -> None:
        async with machine.start() as worker:
            long_job = await machine.tasks.wait.aenqueue(0, str(machine.gate))
            await worker.wait_for_output("waiting")
            create_cgroup(machine.root, 50 * MIB)
            job = await machine.tasks.wait.aenqueue()
            await worker.wait_for_log(LIMITED)
            await asyncio.sleep(1.5)  # The worker releases the job, and finds that it may claim no other.
            create_cgroup(machine.root, 2**20 * MIB)
            assert await results([job]) != await machine.finish([long_job])

    async def test_processes_are_given_up_under_pressure(self, machine: Machine) -> None:
        async with machine.start() as worker:
            jobs = await machine.tasks.wait.aenqueue_many([(0, str(machine.gate))] * 3)
            await worker.wait_for_output("waiting", times=3)
            create_cgroup(machine.root, 50 * MIB)
            await worker.wait_for_log("Giving up")
            pids = await machine.finish(jobs)
            await until(lambda: sum(map(is_running, pids)) == 1)

    @pytest.mark.parametrize("task", ["predict", "open_browser"])
    async def test_large_process_is_not_copied_and_the_deadlock_is_detected(self, machine: Machine, task: str) -> None:
        async with machine.start(MAX_PROCESS_BYTES=str(100 * MIB)) as worker:
            await results([await getattr(machine.tasks, task).aenqueue(120)])
            with pytest.raises(JobFailedError, match="task process that this worker can start"):
                await results([await machine.tasks.wait_for_child.aenqueue()])
            assert "more than 100 MiB" in await worker.wait_for_log(LIMITED)

    async def test_jobs_run_in_the_worker_process_until_there_is_room(self, machine: Machine) -> None:
        async with machine.start(memory=600, reported=300, IMPORTED="100") as worker:
            assert await results([await machine.tasks.wait.aenqueue()]) == {pid_in(worker.out[0])}
            assert "Add memory" in await worker.wait_for_log("Not starting a task process")
            create_cgroup(machine.root, 600 * MIB)
            await worker.wait_for_log("in task processes again")
            assert await results([await machine.tasks.wait.aenqueue()]) == {pid_in(worker.out[2])}

    @pytest.mark.parametrize(
        ("export", "block"),
        [("export", "block"), ("export", "block_in_thread"), ("export_in_thread", "block_in_thread")],
    )
    async def test_work_continues_beside_an_export_after_a_hard_timeout(
        self, machine: Machine, export: str, block: str
    ) -> None:
        async with machine.start(memory=512) as worker:
            job = await getattr(machine.tasks, export).aenqueue(220, str(machine.gate))
            await worker.wait_for_output("exporting")
            await getattr(machine.tasks, block).aenqueue()
            await (
                worker.wait_for_log("JobTimeoutError")
                if block == "block"
                else worker.wait_for_log(") started", times=2)
            )
            await results([await machine.tasks.wait.aenqueue()])
            assert await machine.finish([job]) == {220 * MIB}

    async def test_usr2_needs_no_room_for_the_whole_pool(self, machine: Machine) -> None:
        async with machine.start("--concurrency=5", memory=750, IMPORTED="50") as worker:
            jobs = await machine.tasks.wait.aenqueue_many([(0, str(machine.gate))] * 5)
            await worker.wait_for_output("waiting", times=5)
            worker.signal(signal.SIGUSR2)
            await worker.wait_for_log(") started", times=2)
            await results([await machine.tasks.wait.aenqueue()])
            await machine.finish(jobs)
