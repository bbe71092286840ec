"""Tasks that need memory, and a lifespan that stands for a model. Variables set the sizes, in MiB."""

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from echomq import BatchItem, EchoMQ
from tests.faults.runtime.pinning import pin_default_jobs

MIB = 2**20

app = EchoMQ()
_leaked = [b"x" * int(os.environ.get("IMPORTED", "0")) * MIB]
if "BROKEN" in os.environ and Path(os.environ["BROKEN"]).exists():
    raise ImportError("This release is broken")


def emit(event: str) -> None:
    os.write(1, f"{event} {os.getpid()}\n".encode())


@app.lifespan(queues=os.environ.get("MODEL_QUEUES", "").split() or None)
def load_model() -> Iterator[None]:
    """The load lasts while the file `HOLD` exists. With `DEVICE`, it fails while another process has that file."""
    emit("loading")
    with ExitStack() as stack:
        if device := os.environ.get("DEVICE"):
            fcntl.flock(stack.enter_context(Path(device).open("w")), fcntl.LOCK_EX | fcntl.LOCK_NB)
        _leaked.append(b"x" * int(os.environ.get("MODEL", "0")) * MIB)
        while "HOLD" in os.environ and Path(os.environ["HOLD"]).exists():
            time.sleep(0.01)
        yield


def _use(size: int, seconds: float, gate: str) -> int:
    emit(f"began {size}")
    pages = b"x" * size * MIB
    time.sleep(seconds)
    while not Path(gate).exists():
        time.sleep(0.01)
    del pages
    return os.getpid()


@app.task
def use(size: int = 0, seconds: float = 0, gate: str = "/") -> int:
    """Hold memory for some seconds, and then until the file `gate` exists. Return the pid."""
    return _use(size, seconds, gate)


@app.task(executor="thread")
def use_in_thread(size: int = 0, seconds: float = 0, gate: str = "/") -> int:
    return _use(size, seconds, gate)


@app.task(queue="video", executor="process")
def use_in_process(size: int = 0, seconds: float = 0, gate: str = "/") -> int:
    return _use(size, seconds, gate)


@app.batch_task(max_size=8, max_wait=0.5)
def use_in_batch(items: list[BatchItem[int]], /) -> None:
    _use(sum(item.value for item in items), 1.5, "/")


@app.task(timeout=0.1, hard_timeout=0.2, max_attempts=1)
def block() -> None:
    time.sleep(3600)


pin_default_jobs(app)
