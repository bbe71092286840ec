"""Sync tasks that share module state or outlast their timeout. `TIMEOUT` is the default timeout, if it is set."""

import contextlib
import importlib
import itertools
import os
import random
import socket
import statistics
import sys
import threading
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from echomq import BatchItem, Context, EchoMQ

_TIMEOUT = float(os.environ.get("TIMEOUT", "0")) or None
app = EchoMQ(task_defaults={"executor": "thread", "timeout": _TIMEOUT, "backoff": 0})

if (import_gate := os.environ.get("IMPORT_GATE")) is not None:  # The import is slow for as long as this file exists.
    os.write(1, b"importing\n")
    while Path(import_gate).exists():
        time.sleep(0.01)

if "TIMEOUT" in os.environ:  # Only in workers. Like a metrics server, it keeps a second import from succeeding.
    LISTENER = socket.create_server(("127.0.0.1", int(os.environ["PORT"])))

IMPORTED_BY = os.getpid()
HELPERS = ThreadPoolExecutor(1)
HELPERS.submit(int).result()  # Its thread would be missing from a fork.
COUNTER = itertools.count()
RANDOM = random.Random(1)
PAIR = threading.Barrier(2)
SEEN: list[str] = []


class Model:
    pass


@app.lifespan
async def load_model() -> AsyncIterator[Model]:
    yield Model()


@app.task
def count() -> int:
    return next(COUNTER)


@app.task
def draw() -> float:
    return RANDOM.random()


@app.task
def meet() -> int:
    return PAIR.wait()


@app.task
def use_helper() -> int:
    return HELPERS.submit(len, "four").result()


@app.task
def use_lifespan(ctx: Context) -> str:
    return type(ctx.get(Model)).__name__


@app.task
def use_steps(ctx: Context) -> int:
    ctx.step("note", SEEN.append, "step")
    ctx.sleep("pause", 0.01)
    return ctx.step("add", sum, [1, 2])


@app.batch_task(max_size=2, max_wait=3600)
def use_batch(items: list[BatchItem[str, int]]) -> None:
    for item in items:
        SEEN.append(item.value)
        item.complete(len(items))


@app.task
def describe_process() -> tuple[bool, bool, list[str]]:
    return os.getpid() == IMPORTED_BY, threading.current_thread() is threading.main_thread(), sorted(SEEN)


@app.task
def get_pid() -> int:
    return os.getpid()


@app.task(timeout=1, hard_timeout=3600)
def poll_under_lock(ctx: Context, lock: str) -> str:
    try:
        Path(lock).touch(exist_ok=False)
    except FileExistsError:
        return "skipped"
    try:
        while not ctx.retries:
            with contextlib.suppress(Exception):
                time.sleep(0.01)
        return "done"
    finally:
        Path(lock).unlink()


@app.task(timeout=0.5, hard_timeout=0.6)
def receive() -> None:
    os.write(1, f"receiving {os.getpid()}\n".encode())
    connection, _peer = socket.socketpair()
    connection.recv(1)


@app.task(cancel_timeout=3600, max_attempts=1)
def use_pandas(ctx: Context) -> int:
    def wait_for_timeout(event: str, arguments: tuple[object, ...]) -> None:
        while event == "import" and arguments[0] == "pandas.core.frame" and not ctx.cancelled:
            time.sleep(0.01)

    if ctx.timeout is not None:
        sys.addaudithook(wait_for_timeout)
    else:
        assert "pandas" in sys.modules  # Only some of the places at which its import can be cut short do visible harm.
    return int(importlib.import_module("pandas").DataFrame({"a": [1, 2]})["a"].sum())


@app.task(timeout=0.05, cancel_timeout=3600, max_attempts=1)
def compute_in_a_library() -> None:
    statistics.mean(itertools.count())


@app.task(timeout=0.5, hard_timeout=1, max_attempts=1)
def import_module(path: str) -> None:
    sys.path.append(str(Path(path).parent))
    importlib.import_module(Path(path).stem)
