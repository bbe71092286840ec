"""Tasks that wait, compute or take memory, for the tests of the pool's size. Sizes are in MiB."""

import asyncio
import os
import subprocess
import sys
import time
from functools import cache
from pathlib import Path

from echomq import EchoMQ

MIB = 2**20

app = EchoMQ()
_browsers: list[subprocess.Popen[bytes]] = []
_imported = b"x" * int(os.environ.get("IMPORTED", "0")) * MIB


def emit(event: str) -> None:
    os.write(1, f"{event} {os.getpid()}\n".encode())


def _wait_for(gate: str) -> int:
    while not Path(gate).exists():
        time.sleep(0.01)
    return os.getpid()


emit("importing")
_wait_for(os.environ.get("IMPORT_GATE", "/"))


@app.task
def wait(seconds: float = 0, gate: str = "/") -> int:
    emit("waiting")
    time.sleep(seconds)
    return _wait_for(gate)


@app.task
def compute(seconds: float = 0, gate: str = "/") -> int:
    emit("computing")
    end = time.process_time() + seconds
    while time.process_time() < end or not Path(gate).exists():
        sum(range(10_000))
    return os.getpid()


@app.task
async def stall_loop(gate: str) -> int:
    emit("stalling")
    while not Path(gate).exists():  # noqa: ASYNC240 - blocking is the point
        time.sleep(0.06)  # noqa: ASYNC251 - likewise
        await asyncio.sleep(0)
    return os.getpid()


@app.task
def export(size: int, gate: str) -> int:
    rows = b"x" * size * MIB
    emit("exporting")
    _wait_for(gate)
    return len(rows)


@app.task(executor="thread")
def export_in_thread(size: int, gate: str) -> int:
    return export(size, gate)


@cache
def _load_model(size: int) -> bytes:
    return b"x" * size * MIB


@app.task
def predict(size: int, seconds: float = 0, gate: str = "/") -> int:
    _load_model(size)
    return wait(seconds, gate)


@app.task(max_attempts=1)
def predict_in_parts(size: int, is_part: bool = False) -> int:
    _load_model(size)
    return os.getpid() if is_part else predict_in_parts.enqueue(size, True).result()


@app.task
def open_browser(size: int) -> int:
    code = f"pages = b'x' * {size} * 2**20; print(flush=True); input()"
    browser = subprocess.Popen([sys.executable, "-S", "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert browser.stdout is not None
    browser.stdout.readline()
    _browsers.append(browser)
    return wait()


@app.task(timeout=0.1, hard_timeout=0.2, max_attempts=1)
def block() -> None:
    while True:
        try:
            time.sleep(3600)
        except BaseException:
            emit("ignoring")


@app.task(executor="thread", timeout=0.1, hard_timeout=0.2, max_attempts=1)
def block_in_thread() -> None:
    block()


@app.task(max_attempts=1)
def wait_for_child() -> int:
    return wait.enqueue().result()


@app.task(max_attempts=1)
async def open_files(count: int) -> int:
    files = [os.dup(1) for _ in range(count)]
    for each in files:
        os.close(each)
    return len(files)
