"""A worker and its machine: the CPUs, a restricted /proc and a folder that disappears."""

import contextlib
import os
import shutil
import signal
import socket
import sys
from pathlib import Path
from types import ModuleType

import psutil
import pytest

from echomq import JobState
from echomq.features.task_processes.subprocesses import allowed_cpus
from tests.faults.runtime.helpers import ROOT, WorkerCommand, children_of, pid_in, start_worker, task_processes_of
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

APP = """
import os, sys, time, psutil
from echomq import EchoMQ

app = EchoMQ()
{setup}

@app.task(name={name!r}, queue="mail", executor={executor!r})
def greet(name: str) -> None:
    os.write(1, f"{{name}} in {{os.getcwd()}}\\n".encode())
    while name == "slow" and not os.path.exists("gate"):
        time.sleep(0.01)
    if name == "blocked":  # No interrupt ends this, so the supervisor has to release the job.
        time.sleep(3600)
"""
NO_STATISTICS = """
def fail(*args, **kwargs):
    raise IndexError
psutil.Process = psutil.pids = psutil.cpu_times = fail
"""
COMPUTES = """
import types
from echomq.features.task_processes import scaling
scaling.LONG_JOB_S = 600
time = types.SimpleNamespace(sleep=lambda _: None)
"""
FAILING_LIFESPAN = """
@app.lifespan
def connect():
    if os.path.exists("outage"):
        raise RuntimeError("The database is down")
    yield
"""
SHORT_RESTART_DELAYS = """
import sys
if "-c" in sys.orig_argv and "placed:app" in sys.orig_argv:  # Only in the supervisor.
    from echomq.supervisor import supervisor
    supervisor._INITIAL_RESTART_DELAY_MS = supervisor._MAX_RESTART_DELAY_MS = 10
    supervisor._MAX_FAILED_STARTS = 2
"""
PRINT_CHILDREN_AT_TYPER = """
import sys, psutil

class Finder:
    def find_spec(self, name, path=None, target=None):
        if name == "typer":
            print("before parsing:", *(child.pid for child in psutil.Process().children()), flush=True)

sys.meta_path.insert(0, Finder())
"""


class Project:
    """An application in a folder of its own, which runs the jobs of `shop.greet`."""

    def __init__(self, folder: Path, server: RealServer, shop: ModuleType) -> None:
        self.folder, self.url, self.greet = folder, server.url, shop.greet

    def write(self, setup: str = "", *, executor: str = "thread") -> None:
        self.folder.resolve().mkdir(exist_ok=True)
        (self.folder / "placed.py").write_text(APP.format(setup=setup, name=self.greet.name, executor=executor))

    def start(self, *flags: str, **environ: str) -> contextlib.AbstractAsyncContextManager[WorkerCommand]:
        return start_worker(
            self.url, *flags, app="placed:app", cwd=self.folder, wrapper=(), PWD=str(self.folder), **environ
        )

    async def run(self, worker: WorkerCommand, name: str) -> str:
        await self.greet.aenqueue(name)
        return await worker.wait_for_output(f"{name} in ")


@pytest.fixture
def project(tmp_path: Path, server: RealServer, shop: ModuleType) -> Project:
    return Project(tmp_path / "project", server, shop)


@pytest.mark.skipif(shutil.which("taskset") is None, reason="needs taskset")
async def test_task_processes_that_compute_are_limited_by_the_affinity_mask(project: Project) -> None:
    project.write(COMPUTES, executor="process")
    async with start_worker(
        project.url,
        app="placed:app",
        cwd=project.folder,
        wrapper=("taskset", "-c", str(min(allowed_cpus()))),
        POOLED="1",
        ECHOMQ_PROCESS_POOL_SIZE="",
    ) as worker:
        await project.greet.aenqueue_many([("slow",)] * 2)
        await worker.wait_for_log("limited to 1 of 10")


@pytest.mark.parametrize(("flag", "is_kept"), [("--processes=1", True), ("--reload", False)])
async def test_first_process_starts_before_the_arguments_are_parsed(
    project: Project, tmp_path: Path, flag: str, *, is_kept: bool
) -> None:
    project.write()
    (tmp_path / "sitecustomize.py").write_text(PRINT_CHILDREN_AT_TYPER)
    async with project.start(flag, PYTHONPATH=os.pathsep.join([str(tmp_path), *sys.path])) as worker:
        early = pid_in(await worker.wait_for_output("before parsing:"))
        await project.run(worker, "Ada")
        (serving,) = children_of(worker.pid)
        assert (serving == early) is is_kept


async def test_supervisor_that_fails_to_start_loads_no_application_and_leaves_no_process(project: Project) -> None:
    project.write("open('loaded', 'w').close()")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        async with project.start(f"--health-port={taken.getsockname()[1]}") as worker:
            assert await worker.exit_code() != 0
            assert str(project.folder) not in [each.info["cwd"] for each in psutil.process_iter(["cwd"])]
    assert not (project.folder / "loaded").exists()


@pytest.mark.parametrize(
    ("setup", "flag"),
    [
        pytest.param("del psutil.Process.memory_full_info", "--processes=1", id="no smaps"),
        pytest.param(NO_STATISTICS, "--preload", id="no statistics"),
    ],
)
async def test_unreadable_statistics_do_not_stop_a_worker(project: Project, setup: str, flag: str) -> None:
    project.write(setup, executor="process")
    async with project.start(flag, "--max-memory=4G") as worker:
        await project.run(worker, "Ada")
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert not any("Traceback" in line for line in worker.log)


@pytest.mark.parametrize("is_moved", [False, pytest.param(True, marks=pytest.mark.extended)])
async def test_replacement_starts_in_the_recreated_folder(project: Project, *, is_moved: bool) -> None:
    project.write()
    async with project.start() as worker:
        await worker.wait_for_log(") started")
        old = project.folder.rename(project.folder.with_name("old"))
        if not is_moved:
            shutil.rmtree(old)
        project.write()
        worker.signal(signal.SIGUSR2)
        await worker.wait_for_output("Worker stopped")
        assert (await project.run(worker, "Ada")).endswith(f"in {project.folder}")


@pytest.mark.parametrize("release", ["1", "2"], ids=["recreated", "link switched"])
async def test_process_tasks_run_after_their_folder_is_deleted(project: Project, tmp_path: Path, release: str) -> None:
    project.folder.symlink_to(tmp_path / "1")
    project.write(executor="process")
    async with project.start() as worker:
        await worker.wait_for_log(") started")
        shutil.rmtree(tmp_path / "1")
        project.folder.unlink()
        project.folder.symlink_to(tmp_path / release)
        project.write(executor="process")
        os.kill(task_processes_of(worker.pid)[0], signal.SIGKILL)
        assert (await project.run(worker, "Ada")).endswith(f"in {tmp_path / release}")


@pytest.mark.parametrize("is_recreated", [False, pytest.param(True, marks=pytest.mark.extended)])
async def test_exits_with_the_path_if_replacements_keep_failing(project: Project, *, is_recreated: bool) -> None:
    project.write()
    async with project.start("--max-draining=0") as worker:
        await worker.wait_for_log(") started")
        shutil.rmtree(project.folder)
        if is_recreated:
            project.write("os._exit(1)")
        for failures in range(1, 7):
            worker.signal(signal.SIGUSR2)  # It also cuts the delay short.
            await worker.wait_for_log(" ERROR ", times=failures)
        assert await worker.exit_code() == 1
    assert str(project.folder) in worker.out[-1]


@pytest.mark.parametrize(
    ("setup", "processes"),
    [
        pytest.param(FAILING_LIFESPAN, 1, id="lifespan"),
        pytest.param("if os.path.exists('outage'): os.kill(os.getpid(), 9)", 2, id="killed beside a sibling"),
        pytest.param("assert not os.path.exists('outage')", 2, id="import beside a sibling"),
    ],
)
async def test_replacement_outlasts_an_outage(project: Project, tmp_path: Path, setup: str, processes: int) -> None:
    project.write(setup)
    (tmp_path / "sitecustomize.py").write_text(SHORT_RESTART_DELAYS)
    path = os.pathsep.join([str(tmp_path), str(ROOT / "src")])
    async with project.start(f"--processes={processes}", PYTHONPATH=path) as worker:
        await worker.wait_for_log(") started", times=processes)
        (project.folder / "outage").touch()
        replaced, *siblings = children_of(worker.pid)
        os.kill(replaced, signal.SIGKILL)
        await worker.wait_for_log("restarting in 0.0s", times=3)
        (project.folder / "outage").unlink()
        await worker.wait_for_log(") started", times=processes + 1)
        await project.run(worker, "Ada")
        assert set(siblings) < set(children_of(worker.pid))


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGKILL], ids=["shutdown", "crash"])
async def test_job_is_released_after_the_installed_package_is_deleted(
    project: Project, tmp_path: Path, signum: signal.Signals
) -> None:
    installed = tmp_path / "installed"
    installed.symlink_to(ROOT / "src")
    project.write("assert not os.path.exists('deployed')")  # No replacement may take the job.
    async with project.start("--shutdown-timeout=0.1", "--lease=300", PYTHONPATH=str(installed)) as worker:
        job = await project.greet.aenqueue("blocked")
        await project.greet.aenqueue("blocked")  # A job that runs alone is blamed for a crash instead.
        await worker.wait_for_output("blocked in ", times=2)
        worker.signal(signal.SIGUSR1)  # The supervisor answers once it has finished its own startup.
        await worker.wait_for_log("Received SIGUSR1")
        installed.unlink()
        (project.folder / "deployed").touch()
        if signum is signal.SIGKILL:
            os.kill(children_of(worker.pid)[0], signum)
            await worker.wait_for_log("; restarting")
        else:
            worker.signal(signum)
            await worker.exit_code()
    assert (await job.astatus()).state is not JobState.ACTIVE
    assert not any("Lua file" in line for line in worker.log)


async def test_reload_exits_with_the_path_if_its_folder_is_deleted(project: Project) -> None:
    project.write()
    async with project.start("--reload") as worker:
        await worker.wait_for_log(") started")
        shutil.rmtree(project.folder)
        assert await worker.exit_code() != 0
    assert any(f"{project.folder} has been deleted" in line for line in worker.log)
