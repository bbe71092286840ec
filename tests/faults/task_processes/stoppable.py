"""One task of each kind, which works until a file exists and prints how it was stopped."""

import asyncio
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from echomq import Context, EchoMQ, Middleware
from tests.faults.runtime.pinning import pin_default_jobs

app = EchoMQ(task_defaults={"backoff": 3600})


def emit(text: str) -> None:
    os.write(1, f"{text}\n".encode())


class Failures(Middleware):
    def on_failure(self, ctx: Context, error: BaseException) -> None:
        emit(f"{ctx.task} failed")


app.add_middleware(Failures())


def work(ctx: Context, gate: str) -> None:
    with reporting(ctx):
        emit(f"{ctx.task} started in {os.getpid()}")
        while not Path(gate).exists():
            time.sleep(0.01)


@contextmanager
def reporting(ctx: Context) -> Iterator[None]:
    try:
        yield
    except BaseException as error:
        emit(f"{ctx.task} got {type(error).__name__}")
        raise
    finally:
        emit(f"{ctx.task} cleaned up")


default = app.task(name="default")(work)
eager = app.task(name="eager", interruptible=True)(work)
thread = app.task(name="thread", executor="thread")(work)
interruptible = app.task(name="interruptible", executor="thread", interruptible=True)(work)
process = app.task(name="process", executor="process")(work)
once = app.task(name="once", executor="thread", max_attempts=1)(work)


@app.task(name="coroutine")
async def coroutine(ctx: Context, gate: str) -> None:
    with reporting(ctx):
        emit(f"{ctx.task} started in {os.getpid()}")
        while not Path(gate).exists():  # noqa: ASYNC110, ASYNC240 - a local file
            await asyncio.sleep(0.01)


@app.task(name="stubborn", executor="process")
def stubborn() -> None:
    while True:
        with suppress(asyncio.CancelledError):
            emit(f"stubborn started in {os.getpid()}")
            time.sleep(3600)


@app.task(name="call_api", executor="thread", timeout=0.3, hard_timeout=0.4, backoff=0)
def call_api(ctx: Context, has_recovered: str) -> int:
    is_down = not Path(has_recovered).exists()
    emit(f"{ctx.job_id} calls")
    if is_down:
        time.sleep(3600)
    return ctx.retries


@app.task(name="brief", executor="process")
def brief(ctx: Context, seconds: float) -> int:
    emit(f"{ctx.job_id} runs")
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        ctx.checkpoint(seconds)
    return ctx.attempt


@app.task(name="tidy", executor="process", cancel_timeout=3600)
def tidy(gate: str) -> int:
    """Clean up until a file exists, and then return a partial result."""
    with suppress(asyncio.CancelledError):
        emit("tidy is working")
        time.sleep(3600)
    while not Path(gate).exists():
        time.sleep(0.01)
    emit("tidy cleaned up")
    return 1


pin_default_jobs(app)
