"""An application that shows what a fork does when it exits. It writes its files to the directory `OUTPUT`."""

import atexit
import bz2
import ctypes
import gc
import gzip
import logging
import logging.handlers
import lzma
import multiprocessing.util
import os
import tempfile
import threading
import weakref
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO, Any

from echomq import EchoMQ
from echomq.features.task_processes import task_process
from tests.faults.runtime.pinning import pin_default_jobs

task_process.GRACEFUL_EXIT_TIMEOUT_S = 600  # type: ignore[misc]  # A busy machine must not cut an exit short.

app = EchoMQ()
OUTPUT = Path(os.environ["OUTPUT"])
IMPORTED_BY = os.getpid()
KEPT: list[object] = []


def record(event: str) -> None:
    with (OUTPUT / "events").open("a") as events:
        events.write(f"{event}\n")


class Model:
    """Stands for the imported application."""

    def __del__(self, write: Any = os.write, getpid: Any = os.getpid, imported_by: int = IMPORTED_BY) -> None:
        if getpid() != imported_by:
            write(1, b"torn down\n")


class Garbage:
    def __init__(self) -> None:
        self.cycle = self

    def __del__(self) -> None:
        record("garbage")


def open_files(prefix: str) -> list[IO[Any]]:
    return [
        (OUTPUT / f"{prefix}.txt").open("a"),
        gzip.open(OUTPUT / f"{prefix}.gz", "at"),
        bz2.open(OUTPUT / f"{prefix}.bz2", "at"),
        lzma.open(OUTPUT / f"{prefix}.xz", "at"),
    ]


MODEL = Model()
FILES = open_files("import")
BINARY = (OUTPUT / "binary").open("ab")
LIBC = ctypes.CDLL(None)
LIBC.fopen.restype = ctypes.c_void_p
C_STREAM = ctypes.c_void_p(LIBC.fopen(bytes(OUTPUT / "stdio"), b"a"))

FILES[0].write("import\n")
BINARY.write(b"import\n")
LIBC.fputs(b"import\n", C_STREAM)
gc.freeze()  # As Gunicorn's documentation recommends.


def count_scans() -> None:
    """Report whether the exit goes through the inherited objects."""
    get_objects = gc.get_objects

    def spy() -> list[Any]:
        objects = get_objects()
        if any(each is MODEL for each in objects):
            os.write(1, b"scanned\n")
        return objects

    gc.get_objects = spy  # type: ignore[assignment]


os.register_at_fork(after_in_child=count_scans)


@app.task(executor="process", name="write")
def write(*, freezes: bool) -> None:
    own = open_files(f"job{os.getpid()}")  # The previous fork may still be exiting.
    for file in (*FILES, *own):
        file.write("job\n")
    BINARY.write(b"job\n")
    LIBC.fputs(b"job\n", C_STREAM)
    archive = zipfile.ZipFile(OUTPUT / f"job{os.getpid()}.zip", "w")
    archive.writestr("job", "job")
    KEPT.extend([own, archive, tempfile.NamedTemporaryFile(dir=OUTPUT, suffix=".tmp")])  # noqa: SIM115 - never closed
    if freezes:
        gc.freeze()


@app.task(executor="process", name="leave_work")
def leave_work() -> None:
    def finish_later() -> None:
        threading.main_thread().join()
        record("thread")

    threading.Thread(target=finish_later).start()
    KEPT.append(executor := ThreadPoolExecutor())  # Only an exit hook of `threading` ends its thread.
    executor.submit(int)
    atexit.register(record, "atexit")
    atexit.register(int, "a hook that fails")
    weakref.finalize(MODEL, record, "weakref")
    multiprocessing.util.Finalize(None, record, ("multiprocessing",), exitpriority=0)
    handler = logging.handlers.MemoryHandler(100, target=logging.FileHandler(OUTPUT / "events"))
    handler.handle(logging.makeLogRecord({"msg": "logging", "levelno": logging.INFO}))
    KEPT.append(handler)
    gc.disable()
    Garbage()

    read_fd, _ = os.pipe()
    threading.Thread(target=os.fdopen(read_fd).read, daemon=True).start()  # It holds the file's lock forever.
    KEPT.append(broken := os.fdopen(os.dup(1), "w"))
    broken.write("cannot be flushed")
    os.dup2(read_fd, broken.fileno())
    KEPT.append(unflushed := (OUTPUT / "events").open("a"))
    unflushed.write("file\n")


@app.task(name="write_in_thread")
def write_in_thread() -> None:
    if os.getpid() != IMPORTED_BY:  # The first worker process is not a fork.
        BINARY.write(b"job\n")
        KEPT.append(own := (OUTPUT / "job.txt").open("a"))
        own.write("job\n")


pin_default_jobs(app)
