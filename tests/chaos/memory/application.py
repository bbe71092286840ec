"""Tasks that hold some memory for a while, beside a model. Sizes are in MiB."""

import asyncio
import os
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from echomq import BatchItem, EchoMQ
from tests.chaos.deploy.events import Running, Started, open_history

_PAUSE_S = 0.1


class Work(NamedTuple):
    """The argument of each task. `number` identifies the job in the history."""

    number: int
    size: int
    seconds: float


def _allocate(size: int | str) -> bytes:
    return b"x" * (int(size) << 20)


def _hold(*jobs: Work) -> Iterator[float]:
    """Record an attempt of each job, and hold their memory. The caller sleeps for each of the pauses."""
    history, attempt = open_history(Path(os.environ["CHAOS_DIRECTORY"])), f"{os.getpid()}-{uuid.uuid4().hex[:6]}"
    history.append(*(Started(job.number, attempt, "worker") for job in jobs))
    _memory = _allocate(sum(job.size for job in jobs))
    for _ in range(round(max(job.seconds for job in jobs) / _PAUSE_S)):
        yield _PAUSE_S
        history.append(Running(attempt))


def run(job: Work) -> None:
    for pause in _hold(job):
        time.sleep(pause)


async def run_async(job: Work) -> None:
    for pause in _hold(job):
        await asyncio.sleep(pause)


def run_batch(items: list[BatchItem[Work]]) -> None:
    for pause in _hold(*(item.value for item in items)):
        time.sleep(pause)


def load_model() -> Iterator[None]:
    _model = _allocate(os.environ.get("CHAOS_LIFESPAN_MODEL", "0"))
    yield


def create_app(url: str | None) -> tuple[EchoMQ, dict[str, Any]]:
    """Return the application, and its task for each kind of job."""
    app = EchoMQ(url, task_defaults={"backoff": 0.05})
    app.lifespan(load_model)
    return app, {
        "thread": app.task(name="thread")(run),
        "async": app.task(name="async")(run_async),
        "process": app.task(name="process", executor="process", queue="processes")(run),
        "batch": app.batch_task(name="batch", max_size=4, max_wait=0.2)(run_batch),
    }


_model = _allocate(os.environ.get("CHAOS_IMPORTED_MODEL", "0"))
app, _ = create_app(os.environ.get("CHAOS_URL"))
