"""One command runs one release, even if a deployment changes the files in place."""

import asyncio
import contextlib
import os
import shutil
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from echomq import EchoMQ
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, WorkerCommand, children_of, start_default_worker
from tests.support.servers import RealServer

pytestmark = pytest.mark.slow

APP = """
import os, time
from pathlib import Path
from echomq import EchoMQ

app = EchoMQ()
RELEASE = {release!r}
os.write(1, f"imported {{RELEASE}}\\n".encode())
{setup}

@app.task(name="work", executor={executor!r}, max_attempts=1)
def work(seconds: float = 0, module: str = "") -> tuple[str, int]:
    time.sleep(seconds)
    return __import__(module).RELEASE if module else RELEASE, os.getpid()
"""
GENERATE = """
Path("stamp.py").write_text(f"BUILT_AT = {time.time()}")
import stamp
"""
CHANGED = "has changed since this worker started"
BROKEN = "raise RuntimeError('half of a release')"


class Project:
    def __init__(self, folder: Path, app: EchoMQ, url: str) -> None:
        self.folder, self.url = folder, url
        self.executor: str | None = None

        @app.task(name="work", max_attempts=1)
        def work(seconds: float = 0, module: str = "") -> tuple[str, int]:
            raise NotImplementedError

        self.work = work

    def write(self, release: str, setup: str = "") -> None:
        text = APP.format(release=release, setup=setup, executor=self.executor)
        (self.folder / "pulled.py").write_text(text)

    @contextlib.asynccontextmanager
    async def start(self, *flags: str, may_fork: bool = False) -> AsyncIterator[WorkerCommand]:
        """By default, each task process imports the files. `test_fork_check.py` covers forks, which need not."""
        flags += () if may_fork else ("--no-preload",)
        async with start_default_worker(
            self.url, *flags, app="pulled:app", cwd=self.folder, PYTHONDONTWRITEBYTECODE="1"
        ) as worker:
            await worker.wait_for_log(") started")
            yield worker

    async def run(self, count: int = 1, seconds: float = 0, module: str = "") -> set[tuple[str, int]]:
        """Return the release and the process of each job. A job has one attempt, so this raises if any has failed."""
        jobs = await self.work.aenqueue_many([(seconds, module)] * count)
        return set(await asyncio.gather(*(job.aresult(timeout=WAIT_TIMEOUT_S) for job in jobs)))


@pytest.fixture
async def project(tmp_path: Path, server: RealServer) -> AsyncIterator[Project]:
    server.execute("FLUSHALL")
    app = EchoMQ(server.url)
    project = Project(tmp_path, app, server.url)
    async with app:
        yield project


def count(lines: list[str], text: str) -> int:
    return sum(text in line for line in lines)


@pytest.mark.parametrize("setup", ["", BROKEN], ids=["edited", "broken"])
async def test_burst_after_a_change_runs_the_old_release(project: Project, setup: str) -> None:
    project.write("one")
    async with project.start() as worker:
        first = await project.run()
        project.write("two", setup)
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while not count(worker.log, CHANGED):
                assert await project.run(20, 0.03) == first
        assert count(worker.out, "imported two") == 0

        # Without its last task process, the worker process runs the jobs.
        await project.work.options(timeout=0.1).aenqueue(600)
        await worker.wait_for_log("JobTimeoutError")
        assert await project.run(3) == {("one", children_of(worker.pid)[0])}
        assert count(worker.log, CHANGED) == 1
        assert "pulled.py" in await worker.wait_for_log("Send SIGUSR2")

        project.write("three")
        worker.signal(signal.SIGUSR2)
        await worker.wait_for_output("Worker stopped")
        [(release, pid)] = await project.run()
        assert (release, pid in children_of(worker.pid)) == ("three", False)


async def test_file_that_is_about_to_be_reloaded_causes_no_warning(
    project: Project, tmp_path_factory: pytest.TempPathFactory
) -> None:
    project.write("one")
    # A write through this link is a change that the watcher has not noticed yet.
    (link := tmp_path_factory.mktemp("unwatched") / "pulled.py").hardlink_to(project.folder / "pulled.py")
    async with project.start("--reload") as worker:
        link.write_text(link.read_text().replace("'one'", "'two'"))
        await project.work.options(timeout=0.1).aenqueue(600)  # Ends the task process.
        await worker.wait_for_log("JobTimeoutError")
        [(release, _)] = await project.run()
        assert (release, count(worker.log, CHANGED), count(worker.log, "can run at a time")) == ("two", 0, 0)


NEW_VERSION = "control.CONTROL_VERSION += 1"
NEW_FIELD = "control.Assignment = msgspec.defstruct('Assignment', [('new', int)])"


@pytest.mark.parametrize("change", [NEW_VERSION, NEW_FIELD], ids=["version", "field"])
async def test_process_of_an_upgraded_echomq_does_not_serve_the_old_supervisor(project: Project, change: str) -> None:
    project.write("one")
    (site := project.folder / "site").mkdir()
    path = os.pathsep.join(filter(None, [str(site), os.environ.get("PYTHONPATH")]))
    async with start_default_worker(project.url, app="pulled:app", cwd=project.folder, PYTHONPATH=path) as worker:
        first = await project.run()
        [old] = children_of(worker.pid)
        (site / "sitecustomize.py").write_text(f"import msgspec; from echomq.supervisor import control; {change}")
        worker.signal(signal.SIGUSR2)
        await worker.wait_for_log("Restart the worker")
        await worker.wait_for_log("the old process is still serving")
        assert await project.run() == first

        os.kill(old, signal.SIGKILL)
        assert await worker.exit_code() != 0  # So that the platform starts a new supervisor.


@pytest.mark.parametrize("setup", ["", pytest.param(BROKEN, marks=pytest.mark.extended)], ids=["edited", "broken"])
async def test_job_that_needs_a_task_process_has_the_worker_process_replaced(project: Project, setup: str) -> None:
    project.executor = "process"
    project.write("one")
    async with project.start("--max-jobs-per-child=1") as worker:
        project.write("two", setup)
        assert [release for release, _ in await project.run()] == ["one"]
        waiting = asyncio.create_task(project.run())
        if setup:
            await worker.wait_for_log("the old process is still serving")
            project.write("two")
        assert [release for release, _ in await waiting] == ["two"]
        await worker.wait_for_log(") started", times=2)


async def test_files_that_are_rewritten_or_generated_are_no_change(project: Project) -> None:
    project.write("one", GENERATE)
    async with project.start("--max-jobs-per-child=1") as worker:
        await asyncio.to_thread((project.folder / "pulled.py").unlink)
        project.write("one", GENERATE)
        assert len(await project.run(4)) == 4
        assert count(worker.log, CHANGED) == 0


@pytest.mark.parametrize("may_fork", [False, True])
async def test_module_that_only_a_task_imports_counts_too(project: Project, *, may_fork: bool) -> None:
    project.write("one")
    (report := project.folder / "report.py").write_text("RELEASE = 'one'")
    os.utime(report, (0, 0))
    async with project.start(may_fork=may_fork) as worker:
        first = await project.run(module="report")
        report.write_text("RELEASE = 'two'")
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while not count(worker.log, CHANGED):
                assert await project.run(20, 0.03, "report") == first


async def test_change_during_the_import_of_a_task_process_is_noticed(project: Project) -> None:
    (library := project.folder / "library.py").write_text("RELEASE = 'one'")
    project.write("one", "while os.path.exists('hold'): time.sleep(0.01)\nfrom library import RELEASE")
    async with project.start("--max-jobs-per-child=1") as worker:
        (project.folder / "hold").touch()
        await project.run()
        await worker.wait_for_output("imported", times=3)
        library.write_text("RELEASE = 'two'")
        (project.folder / "hold").unlink()
        assert await project.run() == {("one", children_of(worker.pid)[0])}


@pytest.mark.extended
async def test_task_processes_return_when_the_change_is_undone(project: Project) -> None:
    project.write("one")
    async with project.start("--max-jobs-per-child=1") as worker:
        project.write("two")
        await project.run(2)
        project.write("one")
        await worker.wait_for_log("run in task processes again")
        assert len(await project.run(2)) == 2


@pytest.mark.extended
async def test_link_on_the_import_path_is_switched(project: Project) -> None:
    for release in ("one", "two"):
        (project.folder / release).mkdir()
        (project.folder / release / "library.py").write_text(f"RELEASE = {release!r}")
    (link := project.folder / "current").symlink_to("one")
    project.write("one", f"import sys; sys.path.append({str(link)!r})\nfrom library import RELEASE")
    async with project.start("--max-jobs-per-child=1"):
        link.unlink()
        link.symlink_to("two")
        assert {release for release, _ in await project.run(3)} == {"one"}


@pytest.mark.extended
@pytest.mark.parametrize("deployment", ["deleted", "moved"])
async def test_folder_is_replaced_by_another_release(project: Project, tmp_path: Path, deployment: str) -> None:
    project.folder = tmp_path / "project"
    project.folder.mkdir()
    project.write("one")
    async with project.start("--max-jobs-per-child=1") as worker:
        old = project.folder.rename(tmp_path / "old")
        if deployment == "deleted":
            shutil.rmtree(old)
        project.folder.mkdir()
        project.write("two")
        assert {release for release, _ in await project.run(3)} == {"one"}
        await worker.wait_for_log(CHANGED)
