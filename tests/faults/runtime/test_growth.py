"""The default command adds worker processes when they are needed, and `--preload` forks them from one import."""

import asyncio
import contextlib
import os
import re
import signal
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from types import ModuleType

import psutil
import pytest

from echomq import EchoMQ
from tests.faults.runtime.helpers import ROOT, WAIT_TIMEOUT_S, WorkerCommand, pid_in, start_worker
from tests.support.memory import MIB, REPORTED_LIMIT, total_memory
from tests.support.servers import RealServer
from tests.support.workers import until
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

@app.task(name="load_model")
def load_model() -> None:
    global model
    model = b"x" * (600 * 2**20)
"""
FAILING_LIFESPAN = """
@app.lifespan
def connect():
    if os.path.exists(os.environ["ERROR"]):
        raise ConnectionError
    yield
"""
# The supervisor sees a host with 12 cores, and a container whose limit applies to the command's real memory.
# The other tests may not leave a whole core for each process, so those that want growth accept a part of one.
MACHINE = f"""{REPORTED_LIMIT}
if "-c" in sys.orig_argv and "grown:app" in sys.orig_argv:
    from echomq.features.task_processes import fork_server
    from echomq.supervisor import growth

    if "WHOLE_CORES" not in os.environ:
        growth._MIN_USED_CORES = 0.01
    fork_server._FORK_TIMEOUT_S = float(os.environ.get("FORK_TIMEOUT_S", fork_server._FORK_TIMEOUT_S))
    growth._INITIAL_RETRY_DELAY_S = int(os.environ.get("RETRY_DELAY_S", 1))
    growth.available_cpus = lambda: int(os.environ.get("CPUS", 12))
"""


class Project:
    """The tasks of `spread`, in a folder whose code a test can change."""

    def __init__(self, root: Path, url: str, spread: ModuleType) -> None:
        self.root, self.folder, self.url, self.spread = root, root / "current", url, spread
        (root / "sitecustomize.py").write_text(MACHINE)

    def write(self, setup: str = "", *, release: str = "one") -> None:
        self.folder.resolve().mkdir(exist_ok=True)
        (self.folder / "grown.py").write_text(APP.format(setup=setup, release=release))

    @contextlib.asynccontextmanager
    async def start(self, *flags: str, **environ: str) -> AsyncIterator[WorkerCommand]:
        path = os.pathsep.join(filter(None, [str(self.root), str(ROOT), os.environ.get("PYTHONPATH")]))
        environ |= {"PYTHONPATH": path, "PWD": str(self.folder), "PYTHONDONTWRITEBYTECODE": "1"}
        environ["ECHOMQ_PROCESSES"] = ""
        async with start_worker(
            self.url, "--queues=default", *flags, app="grown:app", cwd=self.folder, wrapper=(), **environ
        ) as worker:
            await worker.wait_for_log(") started")
            yield worker

    async def occupy(self, worker: WorkerCommand, number: int) -> int:
        """Wait until this process gets the new jobs, and give it one that computes. Return its pid."""
        await worker.wait_for_log(") started", times=number)
        occupied = set(printed(worker, "computing"))
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while True:
                while await self.run_short_job() in occupied:
                    pass
                count = len(printed(worker, "computing")) + 1
                gate = self.root / f"gate-{count}"
                gate.symlink_to(self.root / "gate")
                await self.spread.compute.aenqueue(str(gate))
                if (pid := pid_in(await worker.wait_for_output("computing", times=count))) not in occupied:
                    break
                gate.unlink()  # A busy process may still claim a job, so end that one and send another.
                gate.touch()
        if number == 1:  # From now on, there is one more job than there are processes.
            await self.spread.wait.aenqueue(str(self.root / "gate"))
        return pid

    async def run_short_job(self) -> int:
        pid: int = await (await self.spread.wait.aenqueue("/")).aresult(timeout=WAIT_TIMEOUT_S)
        return pid

    async def query(self, count: int, database: str = "database") -> set[int]:
        """Run jobs that lock a file, and return the processes that have completed them. Raises if a job is dead."""
        jobs = await self.spread.query.aenqueue_many([(str(self.root / database),)] * count)
        return set(await asyncio.gather(*(job.aresult(timeout=WAIT_TIMEOUT_S) for job in jobs)))

    async def query_until_given_up(self, worker: WorkerCommand, pid: int, *, count: int) -> str:
        """Enqueue backlogs of jobs that only one process can run, and return the log line about giving up `pid`."""
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while not (lines := [line for line in worker.log if f"(pid {pid}) is given up" in line]):
                assert pid not in await self.query(count)
        return lines[0]


def printed(worker: WorkerCommand, event: str) -> list[int]:
    return [pid_in(line) for line in worker.out if line.startswith(event)]


def started(worker: WorkerCommand, number: int) -> list[int]:
    return [int(pid) for pid in re.findall(rf"process {number} \(pid (\d+)\) started", "\n".join(worker.log))]


def decisions(worker: WorkerCommand) -> list[str]:
    return [line for line in worker.log if "dding worker process" in line]


@pytest.fixture
def project(tmp_path: Path, server: RealServer, spread: ModuleType) -> Project:
    return Project(tmp_path, server.url, spread)


@pytest.mark.parametrize("flag", ["--processes=auto", "--preload"])
async def test_processes_are_added_up_to_the_cpus(project: Project, flag: str) -> None:
    project.write()
    async with project.start(flag, CPUS="3") as worker:
        assert len({await project.occupy(worker, number) for number in (1, 2, 3)}) == 3
        await worker.wait_for_log("Not adding worker process 4")
        (project.root / "gate").touch()
        await project.run_short_job()
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert len(decisions(worker)) == 3
    assert all("--processes" in line for line in decisions(worker))
    assert len(printed(worker, "imported")) == (1 if flag == "--preload" else 3)


async def test_jobs_that_only_wait_add_no_process(project: Project) -> None:
    project.write()
    async with project.start(WHOLE_CORES="1") as worker:
        await project.spread.wait.aenqueue_many([(str(project.root / "gate"),)] * 5)
        await project.spread.wait.aenqueue_many([("/",)] * 1_000)
        await worker.wait_for_output("ended", times=1_000)
    assert decisions(worker) == []


@pytest.mark.parametrize("flag", ["--concurrency=1", "--queue-concurrency=default=1"])
async def test_no_process_is_added_without_a_slot_for_it(project: Project, flag: str) -> None:
    project.write()
    async with project.start(flag) as worker:
        await project.occupy(worker, 1)
        assert "1 slot" in await worker.wait_for_log("Not adding worker process 2")


async def test_process_whose_first_job_has_loaded_a_model_is_not_copied(project: Project) -> None:
    app: EchoMQ = project.spread.app

    @app.task(name="load_model")
    def load_model() -> None:
        raise NotImplementedError

    project.write()
    async with project.start() as worker:
        await (await load_model.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S)
        await project.occupy(worker, 1)
        assert "more than 512 MiB" in await worker.wait_for_log("dding worker process 2")


async def test_command_stays_within_the_memory_limit_on_a_large_host(project: Project) -> None:
    project.write('model = b"x" * (150 * 2**20)')
    async with project.start(MEMORY_LIMIT=str(1024 * MIB)) as worker:
        for number in range(1, 6):
            await project.occupy(worker, number)
            if "Not adding" in await worker.wait_for_log("dding worker process", times=number):
                break
        assert len(decisions(worker)) > 1
        assert "leaves too little" in decisions(worker)[-1]
        assert total_memory(worker.pid) < 768 * MIB


async def test_import_that_binds_a_port_ends_the_growth_and_not_the_worker(project: Project) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    project.write(f'listener = socket.create_server(("127.0.0.1", {port}))')
    async with project.start() as worker:
        pid = await project.occupy(worker, 1)
        await worker.wait_for_log("so no more are added")
        assert {await project.run_short_job() for _ in range(20)} == {pid}
        (project.root / "gate").touch()
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert len(decisions(worker)) == 1


async def test_task_processes_are_only_handed_over_to_a_start_that_succeeds(project: Project) -> None:
    hold, error = project.root / "hold", project.root / "error"
    project.write(FAILING_LIFESPAN)
    flags = "--queues=default,video", "--process-pool-size=2"
    async with project.start(*flags, CPUS="2", HOLD=str(hold), ERROR=str(error)) as worker:
        first = pid_in(await worker.wait_for_output("serving"))
        task_processes = set(psutil.Process(first).children())
        hold.touch()
        error.touch()
        await project.occupy(worker, 1)
        await worker.wait_for_output("held")
        await project.spread.render.aenqueue_many([(str(project.root / "rendered"),)] * 2)
        await worker.wait_for_output("began video", times=2)
        (project.root / "rendered").touch()
        hold.unlink()
        await worker.wait_for_log("so no more are added for")
        assert set(psutil.Process(first).children()) == task_processes

        error.unlink()
        await worker.wait_for_log(") started", times=2)
        await until(lambda: len(psutil.Process(first).children()) == 1)
        await project.spread.render.aenqueue_many([(str(project.root / "gate"),)] * 2)
        await worker.wait_for_output("began video", times=4)
        added = sum("Adding" in line for line in decisions(worker))
        assert len(printed(worker, "imported")) == 1 + added + 3  # Two task processes, and one after the handover.


async def test_added_process_that_cannot_lock_a_file_is_given_up(project: Project) -> None:
    project.write()
    async with project.start("--max-attempts=3", CPUS="2", RETRY_DELAY_S="600") as worker:
        [first] = await project.query(1)
        await project.occupy(worker, 1)
        await worker.wait_for_log(") started", times=2)
        os.kill(started(worker, 2)[0], signal.SIGTERM)  # Its replacement is on probation too.
        await worker.wait_for_log(") started", times=3)
        added = started(worker, 2)[1]
        assert "--processes 1" in await project.query_until_given_up(worker, added, count=300)
        assert len(printed(worker, "failed")) <= 30
        await wait_for_exit(added)

        await project.spread.wait.aenqueue_many([(str(project.root / "gate"),)] * 8)
        await worker.wait_for_output(f"began default {first}", times=len(printed(worker, "ended")) + 9)  # All slots.
        (project.root / "gate").touch()
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert len(printed(worker, "serving")) == 3


async def test_process_that_fails_one_task_is_given_up_with_later_ones_and_added_again(project: Project) -> None:
    project.write()
    flags = "--queues=default,video", "--process-pool-size=2", "--max-draining=0", "--max-attempts=20"
    async with project.start(*flags, CPUS="3") as worker:
        await project.query(1)
        await project.occupy(worker, 1)
        second = await project.occupy(worker, 2)  # It completes another task.
        await worker.wait_for_log(") started", times=3)
        [third] = started(worker, 3)
        await project.query_until_given_up(worker, second, count=60)
        await wait_for_exit(third)
        assert psutil.pid_exists(second)  # Its job is still running.

        (project.root / "gate").touch()
        await wait_for_exit(second)
        await project.spread.render.aenqueue_many([(str(project.root / "rendered"),)] * 2)
        await worker.wait_for_output("began video", times=2)
        await project.spread.compute.aenqueue_many([(str(project.root / "never"),)] * 2)
        await until(lambda: len(started(worker, 2)) == 2)


async def test_task_that_fails_in_every_process_costs_none(project: Project) -> None:
    project.write()
    async with project.start(CPUS="2") as worker:
        await project.occupy(worker, 1)
        await worker.wait_for_log(") started", times=2)
        (project.root / "gate").touch()
        [added] = started(worker, 2)
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while printed(worker, "failed").count(added) < 20:
                count = len(printed(worker, "failed"))
                await project.spread.query.aenqueue_many([(str(project.root / "mount/{pid}"),)] * 20)
                await worker.wait_for_output("failed", times=count + 20)
            (project.root / "mount").mkdir()
            while added not in await project.query(20, "mount/{pid}"):
                pass
    assert not any("given up" in line for line in worker.log)


async def test_fixed_number_of_processes_is_not_reduced(project: Project) -> None:
    project.write()
    async with project.start("--processes=2") as worker:
        await worker.wait_for_log(") started", times=2)
        (project.root / str(started(worker, 1)[0])).mkdir()
        await project.spread.query.aenqueue_many([(str(project.root / "{pid}/database"),)] * 300)
        await worker.wait_for_output("failed", times=60)
    assert not any("given up" in line for line in worker.log)


async def test_added_process_stays_in_the_release_of_its_siblings(project: Project) -> None:
    project.folder.symlink_to(project.root / "1")
    project.write()
    async with project.start(CPUS="2") as worker:
        project.folder.unlink()
        project.folder.symlink_to(project.root / "2")
        project.write(release="two")
        (project.root / "2/shared.py").hardlink_to(project.root / "1/grown.py")  # As uv installs packages.
        (project.root / "1/grown.py").chmod(0o600)
        await project.occupy(worker, 1)
        assert "serving one" in await worker.wait_for_output("serving", times=2)


@pytest.mark.parametrize("is_rollback", [False, True])
async def test_code_that_was_changed_in_place_is_not_started_until_a_restart(
    project: Project, *, is_rollback: bool
) -> None:
    project.write(release="two")
    older = (project.folder / "grown.py").rename(project.root / "older.py")
    project.write()
    async with project.start(CPUS="2") as worker:
        if is_rollback:
            (project.folder / "grown.py").unlink()
            (project.folder / "grown.py").hardlink_to(older)
        else:
            project.write(release="two")
        await project.occupy(worker, 1)
        await worker.wait_for_log("so no more are added")
        assert any("grown.py has changed" in line for line in worker.log)
        assert printed(worker, "serving two") == []

        worker.signal(signal.SIGUSR2)
        await worker.wait_for_log(") started", times=2)
        await project.spread.compute.aenqueue_many([(str(project.root / "gate"),)] * 2)
        await worker.wait_for_output("serving two", times=2)


async def test_usr2_while_a_process_is_being_added_lets_the_growth_continue_with_the_new_code(project: Project) -> None:
    hold = project.root / "hold"
    slow_import = f"while os.path.exists({str(hold)!r}): emit('importing'); __import__('time').sleep(0.1)"
    project.write(slow_import)
    async with project.start(CPUS="2") as worker:
        hold.touch()
        await project.occupy(worker, 1)
        await worker.wait_for_output("importing")
        project.write(release="two")
        worker.signal(signal.SIGUSR2)
        await worker.wait_for_log(") started", times=2)
        await project.spread.compute.aenqueue_many([(str(project.root / "gate"),)] * 2)
        await worker.wait_for_output("serving two", times=2)
    assert not any("has changed" in line for line in worker.log)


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
    assert [path.name for path in project.folder.iterdir()] == ["grown.py"]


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
        project.url, "--processes=3", "--preload", app="grown:app", cwd=project.folder, PYTHONPATH=path
    ) as worker:
        if not code:
            await worker.wait_for_output("hanging")
            worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == code


async def test_added_process_causes_a_warning_about_a_rotating_log_file(project: Project) -> None:
    project.write('import logging.handlers\nhandler = logging.handlers.TimedRotatingFileHandler("a.log")')
    async with project.start(CPUS="2") as worker:
        assert not [line for line in worker.log if "a.log" in line]
        await project.occupy(worker, 1)
        assert "WatchedFileHandler" in await worker.wait_for_log(str(project.folder.resolve() / "a.log"))
