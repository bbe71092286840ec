"""A worker that is short of memory slows down, and only dead-letters a job that does not fit by itself."""

import asyncio
import contextlib
import importlib
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from echomq import JobFailedError, JobHandle
from echomq.app import state_of
from echomq.protocol.ack.calls import release
from tests.faults.runtime.helpers import ROOT, WAIT_TIMEOUT_S, WorkerCommand, children_of, pid_in, start_worker
from tests.support.memory import MIB, REPORTED_LIMIT, create_cgroup, kill_at_limit, total_memory
from tests.support.servers import RealServer
from tests.support.workers import eventually, until

pytestmark = pytest.mark.slow

MODULE = "tests.faults.runtime.hungry"
# Crashes in a row would be restarted ever more slowly.
MACHINE = f"""{REPORTED_LIMIT}
if "-c" in sys.orig_argv and "{MODULE}:app" in sys.orig_argv:
    from echomq.supervisor import supervisor

    supervisor._INITIAL_RESTART_DELAY_MS = supervisor._MAX_RESTART_DELAY_MS = 100
    supervisor._SLOW_START_S = int(os.environ.get("SLOW_START_S", supervisor._SLOW_START_S))
"""
NO_ROOM = "for lack of memory"


class Container:
    """Starts workers for the tasks of `hungry`. Sizes are in MiB, and an idle process takes less than 50."""

    def __init__(self, root: Path, url: str, tasks: ModuleType) -> None:
        self.root, self.url, self.tasks = root, url, tasks
        self.gate, self.hold = root / "gate", root / "hold"
        (root / "sitecustomize.py").write_text(MACHINE)

    @contextlib.asynccontextmanager
    async def start(
        self, *flags: str, reported: int | None = None, enforced: int = 2**20, **environ: Any
    ) -> AsyncIterator[WorkerCommand]:
        environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(self.root), str(ROOT), os.environ.get("PYTHONPATH")]))
        if reported is not None:
            environ["CGROUP_DIR"] = create_cgroup(self.root, reported * MIB)
        flags = ("--queues=default", *flags)
        async with start_worker(self.url, *flags, app=f"{MODULE}:app", HOLD=str(self.hold), **environ) as worker:
            with kill_at_limit(worker.pid, enforced * MIB) as self.limit:
                yield worker

    async def run_short_job(self) -> int:
        pid: int = await (await self.tasks.use.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S)
        return pid

    async def start_long_job(self, worker: WorkerCommand, size: int = 1) -> JobHandle[int]:
        job: JobHandle[int] = await self.tasks.use.aenqueue(size, gate=str(self.gate))
        await worker.wait_for_output(f"began {size} ")
        return job

    async def claim_suspect(self, job: Any = None) -> tuple[JobHandle[int], Callable[[], Awaitable[object]]]:
        """Make a job, by default one of 2 MiB, seem to run elsewhere. The function reports a crash of that worker."""
        job, jobs = job or await self.tasks.use.aenqueue(2, gate=str(self.gate)), self.tasks.app.ajobs("default")
        claimed = await jobs.consumer.claim(lease_ms=3_600_000)
        call = release(jobs.keys, job.job_id, claimed.token, crashed=True)
        return job, partial(state_of(self.tasks.app).session.aio.run, call)


@pytest.fixture
async def container(tmp_path: Path, server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Container]:
    server.execute("FLUSHALL")
    monkeypatch.setenv("ECHOMQ_URL", server.url)
    module = importlib.reload(importlib.import_module(MODULE))
    async with module.app:
        yield Container(tmp_path, server.url, module)


def count(lines: Sequence[str], text: str) -> int:
    return sum(text in line for line in lines)


async def complete(jobs: Sequence[JobHandle[Any]]) -> None:
    for job in jobs:
        await job.aresult(timeout=3 * WAIT_TIMEOUT_S)


async def failure_of(job: JobHandle[Any]) -> str:
    with pytest.raises(JobFailedError) as raised:
        await job.aresult(timeout=3 * WAIT_TIMEOUT_S)
    return raised.value.error


class TestKills:
    async def test_no_model_is_loaded_beside_suspects_while_no_other_job_waits(self, container: Container) -> None:
        jobs = await container.tasks.use_in_thread.aenqueue_many([(60, 1.2)] * 10)
        async with container.start(enforced=650, MODEL="300") as worker:
            await complete(jobs)
        assert 1 < count(worker.out, "loading") == len(container.limit.killed) + 1

    @pytest.mark.parametrize("processes", [2, "auto", pytest.param(4, marks=pytest.mark.extended)])
    async def test_jobs_that_only_fit_one_at_a_time_complete(self, container: Container, processes: int | str) -> None:
        jobs = await container.tasks.use.aenqueue_many([(300, 1)] * 4)
        limit = 650 if processes == 4 else 550
        pooled = "1" if processes == "auto" else ""
        async with container.start(f"--processes={processes}", "--process-pool-size=2", enforced=limit, POOLED=pooled):
            await complete(jobs)
        assert container.limit.killed

    @pytest.mark.parametrize("model", [0, 400], ids=["task process is killed", "worker process is killed"])
    async def test_process_job_is_only_dead_if_it_does_not_fit_alone(self, container: Container, model: int) -> None:
        task = container.tasks.use_in_process.options(max_attempts=2)
        jobs = await task.aenqueue_many([(150, 1)] * 3)
        too_large = await task.aenqueue(380, 0, str(container.gate))
        flags = "--queues=video", "--process-pool-size=2", "--max-crashes=1"
        async with container.start(*flags, enforced=model + 400, MODEL=str(model), MODEL_QUEUES="video"):
            await complete(jobs)
            assert "SIGKILL" in await failure_of(too_large)

    async def test_job_that_never_fits_is_dead_after_it_has_had_the_whole_command(self, container: Container) -> None:
        too_large = await container.tasks.use.aenqueue(500, 0, str(container.gate))
        only_once = await container.tasks.use.options(max_attempts=1).aenqueue(501, 0, str(container.gate))
        async with container.start("--processes=2", "--max-crashes=2", enforced=400) as worker:
            assert "while only this job was running" in await failure_of(too_large)
            assert (await failure_of(only_once)).startswith("interrupted")
            await container.run_short_job()
        assert (count(worker.out, "began 500"), count(worker.out, "began 501")) == (2, 1)

    async def test_suspect_waits_for_a_process_that_loads_and_keeps_the_next_one_from_loading(
        self, container: Container
    ) -> None:
        suspect, report_crash = await container.claim_suspect()
        async with container.start("--processes=2", "--max-crashes=1") as worker:
            await worker.wait_for_log(") started", times=2)
            container.hold.touch()
            os.kill(children_of(worker.pid)[0], signal.SIGKILL)
            await worker.wait_for_output("loading", times=3)
            await report_crash()
            await worker.wait_for_log("Job may have crashed a worker")
            await container.run_short_job()  # The suspect has given up for now.
            assert count(worker.out, "began 2 ") == 0

            container.hold.unlink()
            running = pid_in(await worker.wait_for_output("began 2 "))
            waiting = await container.tasks.use.aenqueue()
            [idle] = set(children_of(worker.pid)) - {running}
            os.kill(idle, signal.SIGKILL)
            await worker.wait_for_log("restarting", times=2)
            await asyncio.sleep(2)  # Time enough to do what must not happen.
            assert (count(worker.out, "loading"), count(worker.out, "began")) == (3, 2)
            assert children_of(worker.pid) == [running]
            container.gate.touch()
            await complete([suspect, waiting])
            await worker.wait_for_log(") started", times=4)

    async def test_suspect_does_not_keep_the_command_idle_behind_a_long_job(self, container: Container) -> None:
        suspect, report_crash = await container.claim_suspect()
        async with container.start("--processes=2", "--max-crashes=1") as worker:
            await worker.wait_for_log(") started", times=2)
            long_job = await container.start_long_job(worker)
            await report_crash()
            await worker.wait_for_log("Job may have crashed a worker")
            await complete(await container.tasks.use.aenqueue_many([()] * 5))
            assert count(worker.out, "began 2 ") == 0
            container.gate.touch()
            await complete([long_job, suspect])

    async def test_suspect_that_gets_stuck_gives_the_command_back(self, container: Container) -> None:
        task = container.tasks.block.options(max_attempts=2)
        suspect, report_crash = await container.claim_suspect(await task.aenqueue())
        await report_crash()
        async with container.start("--max-crashes=1"):
            assert "JobTimeoutError" in await failure_of(suspect)
            await container.run_short_job()

    async def test_suspect_does_not_run_while_two_processes_hold_the_model(self, container: Container) -> None:
        flags = "--queues=video", "--process-pool-size=1", "--max-crashes=1", "--preload"  # Forks are ready sooner.
        async with container.start(*flags, MODEL_QUEUES="video") as worker:
            suspect = await container.tasks.use_in_process.aenqueue(1, 0, str(container.gate))
            task_process = pid_in(await worker.wait_for_output("began"))
            [old] = children_of(worker.pid)
            container.hold.touch()
            worker.signal(signal.SIGUSR2)
            await worker.wait_for_output("loading", times=2)
            os.kill(task_process, signal.SIGKILL)
            await worker.wait_for_job_log("has to run alone", suspect.job_id)
            container.hold.unlink()
            await worker.wait_for_output("began", times=2)
            assert old not in children_of(worker.pid)
            container.gate.touch()
            await complete([suspect])

    async def test_bad_item_of_a_batch_costs_few_model_loads(self, container: Container) -> None:
        jobs = await container.tasks.use_in_batch.aenqueue_many([(size,) for size in (1, 1, 1, 1, 500, 1, 1, 1)])
        too_large = jobs.pop(4)
        async with container.start("--max-crashes=2", enforced=400) as worker:
            await worker.wait_for_log("Job may have crashed a worker")
            ending = asyncio.gather(complete(jobs), failure_of(too_large))
            while not ending.done():  # Other jobs are always waiting, and there seems to be room.
                await container.run_short_job()
            await ending
        assert count(worker.out, "loading") <= 6


class TestRoom:
    @pytest.mark.parametrize("cause", ["USR2", "--max-jobs=1"])
    async def test_old_process_finishes_first_however_long_that_takes(self, container: Container, cause: str) -> None:
        flags = ["--drain-timeout=0.1", *([] if cause == "USR2" else [cause])]
        async with container.start(*flags, reported=500, enforced=500, MODEL="250") as worker:
            job = await container.start_long_job(worker)
            if cause == "USR2":
                worker.signal(signal.SIGUSR2)
            assert "MiB" in await worker.wait_for_log(NO_ROOM)
            await asyncio.sleep(1.5)  # Time enough for the drain timeout, and for another measurement.
            assert (count(worker.log, NO_ROOM), count(worker.out, "loading")) == (1, 1)
            container.gate.touch()
            await complete([job])
            await worker.wait_for_log(") started", times=2)
        assert (count(worker.out, "began 1 "), container.limit.killed) == (1, [])

    async def test_long_job_does_not_hold_up_the_other_processes_beyond_drain_timeout(
        self, container: Container
    ) -> None:
        async with container.start("--processes=2", "--drain-timeout=0.1", reported=500, MODEL="150") as worker:
            await worker.wait_for_log(") started", times=2)
            jobs = await container.tasks.use_in_thread.aenqueue_many([(1, 0, str(container.gate))] * 10)
            await worker.wait_for_output("began", times=10)
            worker.signal(signal.SIGUSR2)
            await worker.wait_for_log(NO_ROOM, times=2)
            container.gate.touch()
            await complete(jobs)
        assert count(worker.out, "began") == 10

    async def test_usr2_reserves_max_memory_for_the_old_process_while_it_serves(self, container: Container) -> None:
        async with container.start("--max-memory=450M", reported=500) as worker:
            job = await container.start_long_job(worker)
            worker.signal(signal.SIGUSR2)
            await worker.wait_for_log(NO_ROOM)
            assert await container.run_short_job() != pid_in(worker.out[0])  # A draining process needs no reserve.
            container.gate.touch()
            await complete([job])

    async def test_stuck_job_does_not_keep_its_process_from_making_room(self, container: Container) -> None:
        stuck = await container.tasks.block.aenqueue()
        async with container.start(reported=500, enforced=500, MODEL="250") as worker:
            await worker.wait_for_log(NO_ROOM)
            assert "JobTimeoutError" in await failure_of(stuck)
        assert container.limit.killed == []

    @pytest.mark.parametrize("limit", [700, 950], ids=["no room", "room for one"])
    async def test_processes_are_replaced_one_at_a_time(self, container: Container, limit: int) -> None:
        async with container.start("--processes=3", reported=limit, enforced=limit, MODEL="150") as worker:
            await worker.wait_for_log(") started", times=3)
            old = set(children_of(worker.pid))
            container.hold.touch()
            worker.signal(signal.SIGUSR2)
            await worker.wait_for_output("loading", times=4)
            assert await container.run_short_job() in old
            assert len(old.intersection(children_of(worker.pid))) == (2 if limit == 700 else 3)
            container.hold.unlink()
            await worker.wait_for_log(") started", times=6)
            await until(lambda: old.isdisjoint(children_of(worker.pid)))
            assert total_memory(worker.pid) < 700 * MIB
        assert container.limit.killed == []

    async def test_all_forks_make_room_for_the_import_of_a_new_release(self, container: Container) -> None:
        async with container.start("--processes=2", "--preload", reported=550, enforced=550, IMPORTED="300") as worker:
            await worker.wait_for_log(") started", times=2)
            job = await container.start_long_job(worker)
            worker.signal(signal.SIGUSR2)
            await worker.wait_for_output("Worker stopped")
            await asyncio.sleep(1.5)  # Time enough for another measurement.
            container.gate.touch()
            await worker.wait_for_log(") started", times=4)
            await complete([job])
        assert container.limit.killed == []


class TestNewRelease:
    async def test_idle_process_exits_at_max_draining_instead_of_a_long_job(self, container: Container) -> None:
        async with container.start("--max-draining=1") as worker:
            job = await container.start_long_job(worker)
            for starts in (2, 3):
                worker.signal(signal.SIGUSR2)
                await worker.wait_for_log(") started", times=starts)
            container.gate.touch()
            await complete([job])

    async def test_process_job_waits_while_the_files_of_the_new_release_are_broken(self, container: Container) -> None:
        broken, task = container.root / "broken", container.tasks.use_in_process.options(max_attempts=1)
        async with container.start(
            "--queues=video", "--max-jobs-per-child=1", "--no-preload", BROKEN=str(broken)
        ) as worker:
            await worker.wait_for_log(") started")
            broken.touch()
            worker.signal(signal.SIGUSR2)
            await worker.wait_for_log("is still serving")
            jobs = await task.aenqueue_many([()] * 2)
            await worker.wait_for_log("the import has failed")
            broken.unlink()
            await complete(jobs)

    async def test_old_process_serves_until_the_new_one_is_ready(self, container: Container) -> None:
        async with container.start() as worker:
            old = await container.run_short_job()
            container.hold.touch()
            for loads in (2, 3):  # The process that the second signal stops must not take over when it has loaded.
                worker.signal(signal.SIGUSR2)
                await worker.wait_for_output("loading", times=loads)
                assert {await container.run_short_job() for _ in range(5)} == {old}
            container.hold.unlink()
            await until(lambda: old not in children_of(worker.pid) and len(children_of(worker.pid)) == 1)
            assert await container.run_short_job() == pid_in(await worker.wait_for_output("loading", times=3))

    async def test_release_that_cannot_start_is_reported_and_retried(self, container: Container) -> None:
        inspector = container.tasks.app.ainspector()

        async def find_hints() -> list[str]:
            return [each.hint for each in await inspector.health("default") if each.code == "replacement_failed"]

        async def is_reported() -> bool:
            return bool(await find_hints())

        async with container.start(DEVICE=str(container.root / "device")) as worker:
            old = await container.run_short_job()
            worker.signal(signal.SIGUSR2)
            assert "--max-draining 0" in await worker.wait_for_log("is still serving", times=2)
            assert await container.run_short_job() == old
            await eventually(is_reported)
            assert "--max-draining 0" in (await find_hints())[0]

            (container.root / "device").unlink()  # The next process locks a new file.
            await worker.wait_for_log(") started", times=2)
            await until(lambda: old not in children_of(worker.pid))
            assert not await is_reported()

    async def test_start_that_hangs_is_reported(self, container: Container) -> None:
        async with container.start(SLOW_START_S="1") as worker:
            await container.run_short_job()
            container.hold.touch()
            worker.signal(signal.SIGUSR2)
            assert "still starting" in await worker.wait_for_log("is still serving")

    async def test_max_draining_0_lets_the_new_release_have_the_device(self, container: Container) -> None:
        async with container.start("--max-draining=0", DEVICE=str(container.root / "device")) as worker:
            old = await container.run_short_job()
            worker.signal(signal.SIGUSR2)
            await worker.wait_for_log(") started", times=2)
            assert await container.run_short_job() != old
        assert count(worker.out, "loading") == 2
