"""An application that prevents its process from exiting. The `STUCK` environment variable selects how."""

import asyncio
import atexit
import os
import threading
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from echomq import Context, EchoMQ

MODE: Final = os.environ.get("STUCK", "")
POOL: Final = ThreadPoolExecutor(1, thread_name_prefix="user-thread")
REFERENCES: Final[list[object]] = []

app = EchoMQ(task_defaults={"executor": "thread"} if MODE == "threads" else {})


def emit(text: str) -> None:
    os.write(1, f"{text}\n".encode())


@app.lifespan
async def lifespan() -> AsyncIterator[None]:
    if MODE == "startup":
        emit("starts")
        time.sleep(3600)  # noqa: ASYNC251
    yield
    if MODE == "lifespan":
        await asyncio.Event().wait()


@app.task(name="swallow", queue="stuck")
async def swallow(ctx: Context) -> None:
    """Ignore cancellation."""
    emit(f"runs {ctx.job_id}")
    while True:
        try:
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            emit("swallowed")


@app.task(name="block", queue="stuck")
async def block(ctx: Context) -> None:
    """Block the event loop."""
    emit(f"runs {ctx.job_id}")
    time.sleep(3600)  # noqa: ASYNC251 - deliberate


@app.task(name="plain", queue="stuck")
def plain() -> None:
    """Never check for a stop, and have neither a timeout nor `interruptible`."""
    try:
        emit("plain runs")
        while True:
            time.sleep(0.01)
    finally:
        emit("plain cleaned up")


@app.task(name="polite", queue="stuck")
def polite(ctx: Context) -> None:
    """Stop at a place of its own choice."""
    emit("polite runs")
    while not ctx.cancelled:
        time.sleep(0.01)
    time.sleep(0.05)
    emit("polite returned")


@app.task(name="leak", queue="stuck")
async def leak(ctx: Context) -> None:
    """Return while something that keeps the process alive is still running."""
    await asyncio.to_thread(POOL.submit(os.getpid).result)
    match MODE:
        case "thread":
            threading.Thread(target=time.sleep, args=(3600,), name="user-thread").start()
        case "pool":
            POOL.submit(time.sleep, 3600)
        case "to_thread":
            REFERENCES.append(asyncio.ensure_future(asyncio.to_thread(time.sleep, 3600)))
        case "task":
            REFERENCES.append(asyncio.ensure_future(_ignore_cancellation()))
        case "generator":
            generator = _hanging_generator()
            REFERENCES.append(generator)
            await anext(generator)
        case "atexit":
            atexit.register(time.sleep, 3600)
        case _:
            atexit.register(emit, "atexit hook ran")
    emit(f"runs {ctx.job_id}")


async def _ignore_cancellation() -> None:
    while True:
        try:
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            emit("swallowed")


async def _hanging_generator() -> AsyncIterator[None]:
    try:
        yield
    finally:
        await _ignore_cancellation()
