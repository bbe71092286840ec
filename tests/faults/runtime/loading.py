"""An application that loads a model in a lifespan, and prints the index of each process."""

import os
import time
from collections.abc import AsyncIterator
from pathlib import Path

from echomq import EchoMQ
from tests.faults.runtime.pinning import pin_default_jobs

app = EchoMQ()


def show_index(place: str) -> None:
    os.write(1, f"{place} {os.getpid()} has index {os.environ.get('ECHOMQ_PROCESS_INDEX')}\n".encode())


if os.environ.get("SHOWS_IMPORT"):
    show_index("import")


@app.lifespan
async def load_model() -> AsyncIterator[None]:
    """Block the event loop for as long as the file `<LOADING>/<index>` exists, and then fail if `fail` exists."""
    show_index("lifespan")
    if directory := os.environ.get("LOADING"):
        while Path(directory, os.environ["ECHOMQ_PROCESS_INDEX"]).exists():  # noqa: ASYNC240 - blocks on purpose
            time.sleep(0.01)  # noqa: ASYNC251 - blocks on purpose
        if Path(directory, "fail").exists():  # noqa: ASYNC240 - blocks on purpose
            raise RuntimeError("The model is corrupt")
    yield


@app.task
def embed() -> str:
    return os.environ["ECHOMQ_PROCESS_INDEX"]


@app.task(executor="process", queue="processes")
def hold(gate: str) -> None:
    show_index("task")
    while not Path(gate).exists():
        time.sleep(0.01)


pin_default_jobs(app)
