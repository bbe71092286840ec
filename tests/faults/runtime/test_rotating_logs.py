"""The standard rotating handlers lose no lines, although several processes of a worker write to their files."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.faults.runtime.helpers import WAIT_TIMEOUT_S, start_worker
from tests.support.servers import RealServer
from tests.support.subprocesses import environ_without_settings

pytestmark = pytest.mark.slow

APP = """
import logging, os, time
from collections.abc import AsyncIterator
from logging.handlers import *
from echomq import EchoMQ, Worker

app = EchoMQ()
log = logging.getLogger("shop")
log.propagate = False
log.addHandler(TimedRotatingFileHandler("timed.log", when="S"))
log.addHandler(RotatingFileHandler("sized.log", maxBytes=500, backupCount=100))

def write(name: str) -> None:
    open(f"started-{name}", "w").close()
    while not (os.path.exists("started-a") and os.path.exists("started-b")):
        time.sleep(0.01)
    for number in range(300):  # Spans a rotation of the timed handler.
        log.warning("%s-%d", name, number)
        time.sleep(0.004)

@app.task(name="in_task_process", executor="process")
def in_task_process() -> None:
    write("a")

@app.task(name="in_worker_process", executor="thread")
def in_worker_process() -> None:
    write("b")

@app.lifespan(queues=["default"])
async def enqueue() -> AsyncIterator[None]:
    await in_task_process.aenqueue()
    await in_worker_process.aenqueue()
    yield

if __name__ == "__main__":
    Worker(app, max_jobs=2).run()
"""


@pytest.fixture
def folder(tmp_path: Path, server: RealServer) -> Path:
    server.execute("FLUSHALL")
    (tmp_path / "rotated.py").write_text(APP)
    return tmp_path


def check_files(folder: Path) -> None:
    expected = sorted(f"{name}-{number}" for name in "ab" for number in range(300))
    for pattern in ("timed.log*", "sized.log*"):
        files = list(folder.glob(pattern))
        assert len(files) > 1
        assert sorted(line for file in files for line in file.read_text().split()) == expected
    assert all(490 <= file.stat().st_size <= 500 for file in folder.glob("sized.log.*"))


async def test_command_keeps_every_line(server: RealServer, folder: Path) -> None:
    async with start_worker(server.url, "--burst", app="rotated:app", cwd=folder) as worker:
        assert await worker.exit_code() == 0
    check_files(folder)


def test_in_process_worker_keeps_every_line(server: RealServer, folder: Path) -> None:
    environ = environ_without_settings() | {"ECHOMQ_URL": server.url}
    subprocess.run([sys.executable, "rotated.py"], cwd=folder, env=environ, timeout=WAIT_TIMEOUT_S, check=True)
    check_files(folder)
