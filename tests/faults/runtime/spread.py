"""Tasks that show in which process they run. Each one lasts until its `gate`, a file, exists."""

import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from echomq import EchoMQ, Middleware
from echomq.engine.worker.cancellation import _Subscriber
from echomq.engine.worker.fetch import fetcher
from echomq.engine.worker.siblings import placement

if "NEVER_FROZEN" in os.environ:  # A busy test machine can stall a process for as long as it takes to count as frozen.
    vars(placement)["_FROZEN_AFTER_MS"] = vars(fetcher)["_MAX_REPLY_DELAY_MS"] = 60_000
    vars(placement)["_RESUME_GRACE_MS"] = 60_000

app = EchoMQ(task_defaults={"executor": "thread"})
_thread_state = threading.local()


def emit(event: str) -> None:
    os.write(1, f"{event} {os.getpid()}\n".encode())


class Connections(Middleware):
    """Like Django, keeps a connection for each thread that has run a job."""

    def after_hooks(self) -> None:
        if vars(_thread_state).pop("is_connected", False):
            emit("closed")


app.add_middleware(Connections())


@app.lifespan
def start_slowly() -> Iterator[None]:
    """Wait while the file `HOLD` exists. The process then gets no notifications, as if it had yet to subscribe."""
    if "HOLD" in os.environ and (hold := Path(os.environ["HOLD"])).exists():
        emit("held")
        setattr(_Subscriber, "_serve", lambda self: self._stopping.wait())  # noqa: B010
        while hold.exists():
            time.sleep(0.01)
    yield


def _wait(gate: str, name: str) -> None:
    if not hasattr(_thread_state, "is_connected"):
        _thread_state.is_connected = True
        emit("opened")
    emit(f"began {name}")
    time.sleep(0.005)
    while not Path(gate).exists():
        time.sleep(0.01)
    emit(f"ended {name}")


@app.task
def compute(gate: str) -> None:
    emit("computing")
    while not Path(gate).exists():
        for _ in range(100_000):
            pass


@app.task
def wait(gate: str) -> int:
    _wait(gate, "default")
    return os.getpid()


@app.task(queue="bulk")
def export(gate: str) -> None:
    _wait(gate, "bulk")


@app.task(queue="video", executor="process")
def render(gate: str) -> None:
    _wait(gate, "video")


@app.task(queue="mixed", executor="process", max_attempts=1)
def convert(gate: str) -> None:
    _wait(gate, "process")


@app.task(queue="mixed", max_attempts=1)
def upload(gate: str) -> None:
    _wait(gate, "thread")


@app.task(max_attempts=1)
def wait_for_another(gate: str) -> None:
    _wait(gate, "default")
    wait.enqueue(gate).result(timeout=600)
