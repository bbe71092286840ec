"""Run `echomq worker` as a subprocess and wait for its output."""

import asyncio
import contextlib
import json
import os
import re
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import psutil

from echomq.features.task_processes.ipc import PROCESS_MARKER
from echomq.protocol.ids import JobId
from tests.support.servers import RealServer
from tests.support.subprocesses import WAIT_TIMEOUT_S, Subprocess, environ_without_settings

__all__ = [
    "ROOT",
    "SIGNALLED",
    "WAIT_TIMEOUT_S",
    "WorkerCommand",
    "children_of",
    "parse_report",
    "pid_in",
    "start_default_worker",
    "start_signalled_worker",
    "start_worker",
    "task_processes_of",
]

ROOT = Path(__file__).parents[3]
SIGNALLED = "tests.faults.runtime.signalled:app"
_SHOP = "tests.faults.runtime.shop:app"


class WorkerCommand(Subprocess):
    """A running `echomq worker`."""

    async def wait_for_output(self, text: str, *, times: int = 1) -> str:
        """Wait until `times` lines of stdout contain the text, and return the last one."""
        return await self.wait_for_match(self.out, lambda line: text in line, text, times=times)

    async def wait_for_log(self, text: str, *, times: int = 1) -> str:
        """Like `wait_for_output`, but for stderr."""
        return await self.wait_for_match(self.log, lambda line: text in line, text, times=times)

    async def wait_for_job_log(self, text: str, job_id: JobId) -> str:
        """Wait for a log line that contains both the text and the job id."""
        return await self.wait_for_match(self.log, lambda line: text in line and str(job_id) in line, text)

    async def skip_graceful_wait(self) -> None:
        """Press Ctrl-C until the supervisor takes it for a second one."""
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while self.process.returncode is None and not any("cancelling running jobs" in line for line in self.log):
                self.signal(signal.SIGINT)
                await asyncio.sleep(0.1)

    def signal_tree(self, signum: signal.Signals) -> None:
        """Signal the command and all its descendants, as Heroku and systemd do."""
        root = psutil.Process(self.pid)
        for process in (root, *root.children(recursive=True)):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(signum)


@contextlib.asynccontextmanager
async def start_worker(
    url: str,
    *arguments: str,
    app: str = _SHOP,
    cwd: Path = ROOT,
    wrapper: tuple[str, ...] = (),
    python: str = sys.executable,
    **environ: str,
) -> AsyncIterator[WorkerCommand]:
    """Start `echomq worker`, optionally under a `wrapper` command. Kills it and its children on exit.

    All jobs but those with `executor="process"` run in one worker process, which the test can follow. An application
    that has such tasks calls `pin_default_jobs` for that. With `POOLED="1"`, the default jobs get one task process.
    For the command's own defaults, use `start_default_worker`.
    """
    is_pooled = bool(environ.get("POOLED"))
    source = cwd / f"{app.partition(':')[0].replace('.', '/')}.py"
    has_process_tasks = source.is_file() and re.search(rb"[\"']process[\"']", source.read_bytes())
    inherited = environ_without_settings() | {
        "ECHOMQ_URL": url,
        "ECHOMQ_PROCESS_POOL_SIZE": "1" if is_pooled or has_process_tasks else "0",  # Each takes time to start.
        "PINS_DEFAULT_JOBS": "" if is_pooled else "1",
    }
    process = await asyncio.create_subprocess_exec(
        *wrapper,
        python,
        "-m",
        "echomq",
        "worker",
        app,
        *arguments,
        cwd=cwd,
        env=inherited | environ,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
        limit=2**24,
    )
    worker = WorkerCommand(process)
    try:
        yield worker
    finally:
        for pid in [*children_of(process.pid), process.pid]:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)
        await worker.exit_code()


def start_default_worker(
    url: str, *arguments: str, **options: Any
) -> contextlib.AbstractAsyncContextManager[WorkerCommand]:
    """Like `start_worker`, but with a pool of task processes that runs the `def` tasks."""
    return start_worker(url, *arguments, **{"POOLED": "1", "ECHOMQ_PROCESS_POOL_SIZE": "", **options})


def start_signalled_worker(
    server: RealServer, *arguments: str, **options: Any
) -> contextlib.AbstractAsyncContextManager[WorkerCommand]:
    """Start a worker for the `signalled` module, with Python's default buffering."""
    return start_worker(server.url, *arguments, app=SIGNALLED, PYTHONUNBUFFERED="", SIGNAL_WAIT="3600", **options)


def pid_in(line: str) -> int:
    """Return the pid at the end of a line of output."""
    return int(line.rsplit(maxsplit=1)[-1])


def children_of(pid: int) -> list[int]:
    """Return the pids of a process's children."""
    with contextlib.suppress(OSError, psutil.NoSuchProcess):
        if not Path("/proc").exists():
            return [child.pid for child in psutil.Process(pid).children()]
        return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]
    return []


def task_processes_of(pid: int) -> list[int]:
    """Return the pids of the task processes below a command or a worker process that does not use `--preload`."""
    found = []
    for process in psutil.Process(pid).children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            if PROCESS_MARKER in (process.name(), *process.cmdline()):
                found.append(process.pid)
    return found


def parse_report(line: str) -> dict[str, Any]:
    """Parse an exit report in JSON format."""
    report: dict[str, Any] = json.loads(line)
    return report


async def get(port: int, path: str) -> tuple[int, dict[str, Any]]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        response = await reader.read()
    writer.close()
    head, _, body = response.partition(b"\r\n\r\n")
    return int(head.split()[1]), json.loads(body)


async def health_port(worker: WorkerCommand) -> int:
    match = re.search(r"http://127\.0\.0\.1:(\d+)", await worker.wait_for_log("Serving /live"))
    assert match is not None
    return int(match[1])


async def wait_for_status(port: int, path: str, status: int) -> dict[str, Any]:
    """Poll an endpoint until it returns the given status, and return the body."""
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while True:
            actual, body = await get(port, path)
            if actual == status:
                return body
            await asyncio.sleep(0.05)
