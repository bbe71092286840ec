"""A queue of jobs that compute and a queue of short jobs, on a machine with one CPU."""

import os
import time
from pathlib import Path

from echomq import EchoMQ
from echomq.features.task_processes import scaler, scaling

app = EchoMQ()

if "HAS_ASYNC_TASK" in os.environ:  # Only in the worker.
    vars(scaler)["available_cpus"] = lambda: 1
    vars(scaling)["LONG_JOB_S"] = 0.1
    time.sleep(0.4)  # A process starts more slowly than a waiting job is released.


@app.task(queue="bulk")
def compute(gate: str) -> None:
    os.write(1, b"computing\n")
    while not Path(gate).exists():
        sum(range(10_000))


@app.task(queue="chat")
def reply() -> str:
    return "hello"


if os.environ.get("HAS_ASYNC_TASK") == "True":

    @app.task(queue="bulk")
    async def notify() -> None: ...
