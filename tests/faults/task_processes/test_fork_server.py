"""`echomq worker --preload` forks its task processes from one that has imported the application."""

import os
import signal
from pathlib import Path
from types import ModuleType

import psutil
import pytest

from echomq import JobFailedError
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, pid_in, start_worker
from tests.support.servers import RealServer
from tests.unit.features.task_processes.pool_helpers import wait_for_exit

pytestmark = pytest.mark.slow

APP = "tests.faults.task_processes.application:app"
RECYCLE = ("--preload", "--max-jobs-per-child", "1")


async def test_forks_repeat_neither_random_numbers_nor_job_ids(server: RealServer, tasks: ModuleType) -> None:
    jobs = await tasks.draw.aenqueue_many([()] * 4)
    async with start_worker(server.url, *RECYCLE, app=APP):
        assert len({value for job in jobs for value in await job.aresult(timeout=WAIT_TIMEOUT_S)}) == 8


@pytest.mark.parametrize(
    ("at_import", "warning"), [("", None), ("thread", "Thread-1 (sleep)."), ("native thread", "1 in native code.")]
)
async def test_forks_and_only_warns_about_threads(
    server: RealServer, tasks: ModuleType, at_import: str, warning: str | None
) -> None:
    job = await tasks.is_forked.aenqueue()
    async with start_worker(server.url, "--preload", app=APP, AT_IMPORT=at_import) as worker:
        assert await job.aresult(timeout=WAIT_TIMEOUT_S)
        await worker.wait_for_log(") started")
    assert [f"lack: {warning}" in line for line in worker.log if "--preload" in line] == [True] * bool(warning)


async def test_forks_do_not_inherit_connections_of_django(
    server: RealServer, tasks: ModuleType, tmp_path: Path
) -> None:
    job = await tasks.has_connection.aenqueue()
    async with start_worker(server.url, "--preload", app=APP, AT_IMPORT="django", FILE=str(tmp_path / "db")):
        assert await job.aresult(timeout=WAIT_TIMEOUT_S) is False


async def test_crash_reports_the_exit_code_and_kills_the_session(server: RealServer, tasks: ModuleType) -> None:
    job = await tasks.crash.aenqueue()
    async with start_worker(server.url, "--preload", app=APP) as worker:
        with pytest.raises(JobFailedError, match="code 7"):
            await job.aresult(timeout=WAIT_TIMEOUT_S)
        await wait_for_exit(pid_in(await worker.wait_for_output("program")))


async def test_jobs_survive_a_killed_fork_server(server: RealServer, tasks: ModuleType, tmp_path: Path) -> None:
    survivor, victim = await tasks.hold.aenqueue_many([(str(tmp_path / "gate"),)] * 2)
    async with start_worker(server.url, "--preload", "--process-pool-size", "3", "--lease", "3600", app=APP) as worker:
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
    async with start_worker(server.url, "--preload", "--process-pool-size", "2", app=APP) as worker:
        await worker.wait_for_output("holding", times=2)
        pids = [process.pid for process in psutil.Process(worker.pid).children(recursive=True)]
        os.kill(worker.pid, signal.SIGKILL)
        await wait_for_exit(*pids)
