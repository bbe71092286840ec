"""`--preload` forks the worker processes from one import."""

import contextlib
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from types import ModuleType

import psutil
import pytest

from tests.faults.runtime.helpers import ROOT, WAIT_TIMEOUT_S, WorkerCommand, pid_in, start_worker
from tests.support.memory import MIB, total_memory
from tests.support.servers import RealServer
from tests.unit.features.task_processes.pool_helpers import wait_for_exit

pytestmark = pytest.mark.slow

APP = """
import atexit, os, socket, tempfile
from tests.faults.runtime.spread import app, emit

FOLDER = tempfile.TemporaryDirectory(dir=".")
atexit.register(lambda: os.path.isdir(FOLDER.name) or emit("deleted too early"))
{setup}
emit("imported {release}")

@app.lifespan
def show_release():
    assert os.path.isdir(FOLDER.name)
    emit("serving {release}")
    yield
"""
SHORT_TIMEOUT = """
import os, sys

if "FORK_TIMEOUT_S" in os.environ and "-c" in sys.orig_argv and "preloaded:app" in sys.orig_argv:
    from echomq.features.task_processes import fork_server

    fork_server._FORK_TIMEOUT_S = float(os.environ["FORK_TIMEOUT_S"])
"""


class Project:
    """The tasks of `spread`, in a folder whose code a test can change."""

    def __init__(self, root: Path, url: str, spread: ModuleType) -> None:
        self.root, self.folder, self.url, self.spread = root, root / "current", url, spread
        (root / "sitecustomize.py").write_text(SHORT_TIMEOUT)

    def write(self, setup: str = "", *, release: str = "one") -> None:
        self.folder.resolve().mkdir(exist_ok=True)
        (self.folder / "preloaded.py").write_text(APP.format(setup=setup, release=release))

    @contextlib.asynccontextmanager
    async def start(self, *flags: str, **environ: str) -> AsyncIterator[WorkerCommand]:
        path = os.pathsep.join(filter(None, [str(self.root), str(ROOT), os.environ.get("PYTHONPATH")]))
        environ |= {"PYTHONPATH": path, "PWD": str(self.folder), "PYTHONDONTWRITEBYTECODE": "1"}
        environ["POOLED"] = "1"
        async with start_worker(
            self.url, "--queues=default", *flags, app="preloaded:app", cwd=self.folder, wrapper=(), **environ
        ) as worker:
            await worker.wait_for_log(") started")
            yield worker

    async def run_short_job(self) -> int:
        pid: int = await (await self.spread.wait.aenqueue("/")).aresult(timeout=WAIT_TIMEOUT_S)
        return pid


def printed(worker: WorkerCommand, event: str) -> list[int]:
    return [pid_in(line) for line in worker.out if line.startswith(event)]


@pytest.fixture
def project(tmp_path: Path, server: RealServer, spread: ModuleType) -> Project:
    return Project(tmp_path, server.url, spread)


async def test_default_socket_timeout_does_not_cut_processes_off_from_the_supervisor(project: Project) -> None:
    project.write("socket.setdefaulttimeout(0.001)")
    async with project.start("--processes=2", "--preload") as worker:
        await worker.wait_for_log(") started", times=2)
        await project.run_short_job()
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0


async def test_preloaded_import_is_shared(project: Project) -> None:
    project.write('model = b"x" * (100 * 2**20)')
    async with project.start("--processes=4", "--preload") as worker:
        await worker.wait_for_log(") started", times=4)
        await project.run_short_job()
        assert len(printed(worker, "imported")) == 1
        assert total_memory(worker.pid) < 300 * MIB


async def test_preloaded_import_outlives_its_process_until_usr2(project: Project) -> None:
    project.write()
    async with project.start("--processes=2", "--preload") as worker:
        await worker.wait_for_log(") started", times=2)
        [importer] = printed(worker, "imported")
        await worker.wait_for_output("serving", times=2)
        [forked] = set(printed(worker, "serving")) - {importer}
        fork_server = psutil.Process(forked).ppid()
        project.write(release="two")
        os.kill(importer, signal.SIGTERM)  # It exits in order, so it runs its exit hooks.
        await wait_for_exit(importer)
        await worker.wait_for_log(") started", times=3)
        os.kill(forked, signal.SIGKILL)
        await worker.wait_for_log("was killed by SIGKILL")
        await worker.wait_for_output("serving one", times=4)

        worker.signal(signal.SIGUSR2)
        await worker.wait_for_output("serving two", times=2)
        await wait_for_exit(fork_server)
        await project.run_short_job()
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert len(printed(worker, "imported")) == 2
    assert printed(worker, "deleted too early") == []
    assert [path.name for path in project.folder.iterdir()] == ["preloaded.py"]


async def test_fork_server_that_hangs_is_given_up_but_a_slow_import_is_not(project: Project) -> None:
    project.write("import time; time.sleep(2.5)")
    async with project.start("--processes=2", "--preload", FORK_TIMEOUT_S="1") as worker:
        await worker.wait_for_output("serving", times=2)
        await worker.wait_for_log(") started", times=2)
        [importer] = printed(worker, "imported")
        [forked] = set(printed(worker, "serving")) - {importer}
        fork_server = psutil.Process(psutil.Process(forked).ppid())
        fork_server.suspend()
        try:
            os.kill(importer, signal.SIGKILL)
            await worker.wait_for_log("The fork server does not respond")
            await worker.wait_for_log(") started", times=3)
        finally:
            fork_server.resume()
    assert len(printed(worker, "imported")) == 2


@pytest.mark.parametrize(("setup", "code"), [("raise ValueError", 2), ("emit('hanging'); os.read(os.pipe()[0], 1)", 0)])
async def test_processes_that_wait_for_a_preloaded_import_end_with_it(project: Project, setup: str, code: int) -> None:
    project.write(setup)
    path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    async with start_worker(
        project.url, "--processes=3", "--preload", app="preloaded:app", cwd=project.folder, PYTHONPATH=path
    ) as worker:
        if not code:
            await worker.wait_for_output("hanging")
            worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == code
