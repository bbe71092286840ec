"""A worker warns once about each log file that several of its processes rotate."""

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, start_worker
from tests.support.servers import RealServer
from tests.support.subprocesses import environ_without_settings

pytestmark = pytest.mark.slow

APP = """
import logging, os, queue
from logging.handlers import *
from echomq import EchoMQ, Worker

app = EchoMQ()
logging.getLogger("shop.orders").addHandler(TimedRotatingFileHandler("timed.log"))
listener = QueueListener(queue.Queue(), RotatingFileHandler("sized.log", maxBytes=1000, backupCount=1))
safe = logging.getLogger("safe")
safe.addHandler(WatchedFileHandler("watched.log"))
safe.addHandler(RotatingFileHandler("never-rotated.log"))
safe.addHandler(TimedRotatingFileHandler(f"own-{os.getpid()}.log"))

@app.task(name="work", executor=os.environ["EXECUTOR"])
def work() -> None: ...

if __name__ == "__main__":
    with app:
        work.enqueue_many([(), ()])
        Worker(app, max_jobs=2).run()
"""
SHARED = ["sized.log", "timed.log"]


def warned_files(log: str) -> list[str]:
    return sorted(Path(file).name for file in re.findall(r"write to (\S+), .*WatchedFileHandler", log))


@pytest.fixture
def folder(tmp_path: Path, server: RealServer) -> Path:
    server.execute("FLUSHALL")
    (tmp_path / "rotated.py").write_text(APP)
    return tmp_path


@pytest.mark.parametrize(
    ("processes", "executor", "expected"),
    [
        (1, "thread", []),
        (3, "thread", SHARED),
        (1, "process", SHARED),
    ],
)
async def test_command_warns_once(
    server: RealServer, folder: Path, processes: int, executor: str, expected: list[str]
) -> None:
    flags = (f"--processes={processes}", "--process-pool-size=2")
    async with start_worker(server.url, *flags, app="rotated:app", cwd=folder, EXECUTOR=executor) as worker:
        await worker.wait_for_log(") started", times=processes)
        worker.signal(signal.SIGTERM)
        assert await worker.exit_code() == 0
    assert warned_files("\n".join(worker.log)) == expected


def test_in_process_worker_warns_about_its_task_processes(server: RealServer, folder: Path) -> None:
    environ = environ_without_settings() | {"ECHOMQ_URL": server.url, "EXECUTOR": "process"}
    command = [sys.executable, "rotated.py"]
    result = subprocess.run(
        command, cwd=folder, env=environ, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S, check=True
    )
    assert warned_files(result.stderr) == SHARED
