"""`echomq worker --preload` forks its task processes from one that has imported the application."""

import bz2
import gzip
import io
import lzma
import os
import signal
import zipfile
from pathlib import Path
from types import ModuleType

import psutil
import pytest

from echomq import EchoMQ, JobFailedError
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


def read_files(directory: Path, pattern: str) -> list[bytes]:
    return [path.read_bytes() for path in directory.glob(pattern)]


class TestExit:
    async def run_jobs(self, server: RealServer, output: Path, task: str, *flags: str, **kwargs: object) -> list[str]:
        """Run three jobs of a task, and return what the worker has printed."""
        async with EchoMQ(server.url) as app:
            for _ in range(3):
                await app.task_by_name(task).aenqueue(**kwargs)
        target = "tests.faults.task_processes.exiting:app"
        async with start_worker(server.url, *flags, "--burst", "-c", "1", app=target, OUTPUT=str(output)) as worker:
            assert await worker.exit_code() == 0
        return [line.strip() for line in worker.out]

    @pytest.mark.parametrize("freezes", [False, True])
    async def test_files_are_complete_and_nothing_is_written_twice(
        self, server: RealServer, tmp_path: Path, *, freezes: bool
    ) -> None:
        printed = await self.run_jobs(server, tmp_path, "write", *RECYCLE, freezes=freezes)
        assert "torn down" not in printed
        assert ("scanned" in printed) == freezes
        for name in ("import.txt", "binary", "stdio"):
            assert (tmp_path / name).read_text().split() == ["import", "job", "job", "job"]
        assert read_files(tmp_path, "job*.txt") == [b"job\n"] * 3
        for suffix, decompress in {"gz": gzip.decompress, "bz2": bz2.decompress, "xz": lzma.decompress}.items():
            for name in ("import", "job"):
                assert b"".join(map(decompress, read_files(tmp_path, f"{name}*.{suffix}"))) == b"job\n" * 3
        assert [zipfile.is_zipfile(io.BytesIO(data)) for data in read_files(tmp_path, "*.zip")] == [True] * 3
        assert not read_files(tmp_path, "*.tmp")

    async def test_threads_and_hooks_finish_despite_errors_and_a_blocked_reader(
        self, server: RealServer, tmp_path: Path
    ) -> None:
        assert "torn down" not in await self.run_jobs(server, tmp_path, "leave_work", *RECYCLE)
        expected = ["thread", "atexit", "weakref", "multiprocessing", "logging", "garbage", "file"]
        assert sorted((tmp_path / "events").read_text().split()) == sorted(expected * 3)

    async def test_forked_worker_process_exits_in_the_same_way(self, server: RealServer, tmp_path: Path) -> None:
        printed = await self.run_jobs(server, tmp_path, "write_in_thread", "--preload", "--max-jobs", "1")
        assert not {"torn down", "scanned"} & set(printed)
        assert (tmp_path / "binary").read_text().split() == ["import", "job", "job"]
        assert (tmp_path / "job.txt").read_text().split() == ["job"] * 2
