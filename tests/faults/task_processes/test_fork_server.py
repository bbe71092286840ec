"""`echomq worker` forks its task processes from one that has imported the application."""

import os
import signal
import sys
from pathlib import Path
from types import ModuleType

import psutil
import pytest

from echomq import JobFailedError
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, pid_in, start_worker
from tests.support.servers import RealServer
from tests.unit.worker.execution.pool_helpers import wait_for_exit

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "darwin", reason="does not fork by default")]

APP = "tests.faults.task_processes.preloaded:app"
RECYCLE = ("--max-jobs-per-child", "1")


async def test_ready_worker_runs_jobs_without_another_import(server: RealServer, tasks: ModuleType) -> None:
    async with start_worker(server.url, *RECYCLE, app=APP, AT_IMPORT="once") as worker:
        await worker.wait_for_log(") started")
        for job in await tasks.is_forked.options(expires_in=600).aenqueue_many([()] * 4):
            assert await job.aresult(timeout=WAIT_TIMEOUT_S)


async def test_forks_repeat_neither_random_numbers_nor_job_ids(server: RealServer, tasks: ModuleType) -> None:
    jobs = await tasks.draw.aenqueue_many([()] * 4)
    async with start_worker(server.url, *RECYCLE, app=APP):
        assert len({value for job in jobs for value in await job.aresult(timeout=WAIT_TIMEOUT_S)}) == 8


async def test_memory_loaded_at_import_is_shared(server: RealServer, tasks: ModuleType, tmp_path: Path) -> None:
    await tasks.hold.aenqueue_many([(str(tmp_path / "gate"),)] * 4)
    async with start_worker(server.url, "--process-pool-size", "4", app=APP, AT_IMPORT="memory") as worker:
        await worker.wait_for_output("holding", times=4)
        used = sum(process.memory_full_info().pss for process in psutil.Process(worker.pid).children(recursive=True))
    assert used < 2 * 200 * 2**20


@pytest.mark.parametrize(
    ("at_import", "flags", "is_forked"),
    [
        ("", ("--start-method", "spawn"), False),
        ("thread", (), False),
        ("thread", ("--start-method", "fork"), True),
        ("restarted thread", (), True),
        ("connection", (), False),
        ("sqlite", (), False),
        ("django", (), True),  # Its middleware closes the connection.
        ("node id", (), False),
    ],
)
async def test_forks_only_if_that_is_safe_or_requested(
    server: RealServer, tasks: ModuleType, tmp_path: Path, at_import: str, flags: tuple[str, ...], is_forked: bool
) -> None:
    job = await tasks.is_forked.aenqueue()
    async with start_worker(server.url, *flags, app=APP, AT_IMPORT=at_import, FILE=str(tmp_path / "db")) as worker:
        assert await job.aresult(timeout=WAIT_TIMEOUT_S) is is_forked
    has_warned = any("--start-method" in line and "executor=" in line for line in worker.log)
    assert has_warned is not (is_forked or bool(flags))


async def test_stop_hook_runs_despite_a_non_daemon_thread(server: RealServer, tasks: ModuleType) -> None:
    job = await tasks.leave_thread.aenqueue()
    async with start_worker(server.url, *RECYCLE, app=APP, AT_IMPORT="patience") as worker:
        await worker.wait_for_output(f"stopped {await job.aresult(timeout=WAIT_TIMEOUT_S)}")


async def test_output_is_written_and_exit_hooks_run_once(server: RealServer, tasks: ModuleType, tmp_path: Path) -> None:
    await tasks.write.aenqueue()
    async with start_worker(server.url, "--burst", app=APP, AT_IMPORT="output", FILE=str(tmp_path / "out")) as worker:
        assert await worker.exit_code() == 0
    assert (tmp_path / "out").read_text().split() == ["import", "task", "task-exit", "worker-exit"]


async def test_crash_reports_the_exit_code_and_kills_the_session(server: RealServer, tasks: ModuleType) -> None:
    job = await tasks.crash.aenqueue()
    async with start_worker(server.url, app=APP) as worker:
        with pytest.raises(JobFailedError, match="code 7"):
            await job.aresult(timeout=WAIT_TIMEOUT_S)
        await wait_for_exit(pid_in(await worker.wait_for_output("program")))


async def test_jobs_survive_a_killed_fork_server(server: RealServer, tasks: ModuleType, tmp_path: Path) -> None:
    survivor, victim = await tasks.hold.aenqueue_many([(str(tmp_path / "gate"),)] * 2)
    async with start_worker(server.url, "--process-pool-size", "3", "--lease", "3600", app=APP) as worker:
        await worker.wait_for_output("holding", times=2)
        process = psutil.Process(pid_in(await worker.wait_for_output(f"holding {victim.job_id}")))
        fork_server, worker_process, *_ = process.parents()
        fork_server.kill()
        meanwhile = await tasks.is_forked.aenqueue()
        await worker.wait_for_log(") started", times=2)
        process.kill()
        (tmp_path / "gate").touch()
        assert [await job.aresult(timeout=WAIT_TIMEOUT_S) for job in (survivor, victim)] == [1, 2]
        await meanwhile.aresult(timeout=WAIT_TIMEOUT_S)
        await wait_for_exit(worker_process.pid)
        assert await (await tasks.is_forked.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S)


async def test_no_process_outlives_a_killed_supervisor(server: RealServer, tasks: ModuleType, tmp_path: Path) -> None:
    await tasks.hold.aenqueue_many([(str(tmp_path / "gate"),)] * 2)
    async with start_worker(server.url, "--process-pool-size", "2", app=APP) as worker:
        await worker.wait_for_output("holding", times=2)
        pids = [process.pid for process in psutil.Process(worker.pid).children(recursive=True)]
        os.kill(worker.pid, signal.SIGKILL)
        await wait_for_exit(*pids)
