"""A task process that is a fork of the template is as good as a fresh interpreter."""

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from echomq import EchoMQ
from echomq.features.task_processes.template import TEMPLATE_NAME
from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, WorkerCommand, children_of, start_default_worker
from tests.support.servers import RealServer
from tests.unit.features.task_processes.pool_helpers import wait_for_exit

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a template")]

APP = """
import atexit, logging, os, random, signal, sys, time
import psutil
from echomq import EchoMQ

app = EchoMQ()
AT_IMPORT = {{
    "environ": {{name: os.environ.get(name) for name in ("ADDED", "REMOVED", "ECHOMQ_PROCESS_INDEX")}},
    "path": sys.path.copy(),
    "argv": sys.argv.copy(),
    "folder": os.getcwd(),
    "zone": time.tzname,
    "blocked": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
    "handlers": [getattr(each, "name", "function") for each in map(signal.getsignal, signal.valid_signals())],
    "logging": [logging.getLogger().level, [type(each).__name__ for each in logging.getLogger().handlers]],
    "files": psutil.Process().num_fds(),
    "is_leader": os.getsid(0) == os.getpid(),
}}
NUMBER = random.random()
os.environ |= {{"ADDED": "caf\\udce9", "TZ": "EST5"}}
os.environ.pop("REMOVED", None)
os.makedirs("inner", exist_ok=True)
if AT_IMPORT["environ"]["REMOVED"]:
    os.chdir("inner")
atexit.register(lambda: os.write(1, f"exit hook {{os.getpid()}}\\n".encode()))
{setup}

@app.task(name="describe", max_attempts=1, executor={executor!r})
def describe() -> dict:
    return {{"state": ascii(AT_IMPORT), "number": NUMBER, "pid": os.getpid(), "parent": os.getppid()}}
"""
AGENT = "import threading; threading.Thread(target=threading.Event().wait, daemon=True).start()"
SHORT_TIMEOUT = "from echomq.features.task_processes import fork_server; fork_server.REPLY_TIMEOUT_S = 0.3"


class Project:
    def __init__(self, folder: Path, app: EchoMQ, url: str) -> None:
        self.folder, self.url = folder, url

        @app.task(name="describe", max_attempts=1)
        def describe() -> dict[str, Any]:
            raise NotImplementedError

        self.describe = describe

    @contextlib.asynccontextmanager
    async def start(
        self, setup: str = "", *, agent: str = "", executor: str | None = None
    ) -> AsyncIterator[WorkerCommand]:
        (self.folder / "forked.py").write_text(APP.format(setup=setup, executor=executor))
        (self.folder / "sitecustomize.py").write_text(agent)
        path = os.pathsep.join(filter(None, [str(self.folder), os.environ.get("PYTHONPATH")]))
        async with start_default_worker(
            self.url,
            "--max-jobs-per-child=1",
            "--log-level=debug",
            app="forked:app",
            cwd=self.folder,
            PYTHONPATH=path,
            PYTHONDONTWRITEBYTECODE="1",
            REMOVED="soon",
        ) as worker:
            await worker.wait_for_log(") started")
            yield worker

    async def run(self) -> dict[str, Any]:
        return await (await self.describe.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S)


@pytest.fixture
async def project(tmp_path: Path, server: RealServer) -> AsyncIterator[Project]:
    server.execute("FLUSHALL")
    app = EchoMQ(server.url)
    project = Project(tmp_path, app, server.url)
    async with app:
        yield project


def templates_of(worker: WorkerCommand) -> list[psutil.Process]:
    return [each for each in psutil.Process(children_of(worker.pid)[0]).children() if each.name() == TEMPLATE_NAME]


async def test_fork_has_the_state_of_a_fresh_interpreter(project: Project) -> None:
    async with project.start(agent=AGENT) as worker:
        fresh = await project.run()
        assert ([fresh["parent"]], templates_of(worker)) == (children_of(worker.pid), [])
    assert "'ADDED': 'caf" in fresh["state"]
    async with project.start() as worker:
        [template] = templates_of(worker)
        first, second = await project.run(), await project.run()
        assert first["parent"] == second["parent"] == template.pid
        assert first["state"] == fresh["state"]
        assert first["number"] != second["number"]
        await worker.wait_for_output(f"exit hook {first['pid']}")
        os.kill(worker.pid, signal.SIGKILL)
        await wait_for_exit(template.pid)
    assert f"exit hook {template.pid}" not in worker.out


@pytest.mark.parametrize(
    "setup",
    [
        "os.umask(0o007)",
        pytest.param("os.environ['LD_LIBRARY_PATH'] = '/opt/lib'", marks=pytest.mark.extended),
        pytest.param(
            "import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (500, 500))", marks=pytest.mark.extended
        ),
    ],
)
async def test_state_that_a_fork_would_lack_gets_a_fresh_interpreter(project: Project, setup: str) -> None:
    async with project.start(setup) as worker:
        assert [(await project.run())["parent"]] == children_of(worker.pid)


async def test_worker_without_task_processes_keeps_no_template(project: Project) -> None:
    async with project.start(executor="thread") as worker:
        assert children_of(children_of(worker.pid)[0]) == []


@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGSTOP])
async def test_template_that_dies_or_hangs_costs_no_job(project: Project, signum: signal.Signals) -> None:
    async with project.start(SHORT_TIMEOUT) as worker:
        [template] = templates_of(worker)
        template.send_signal(signum)
        results = await asyncio.gather(*(project.run() for _ in range(3)))
        assert len({each["pid"] for each in results} - set(children_of(worker.pid))) == 3
        await worker.wait_for_log("task processes take longer to start")
        assert not template.is_running()
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
