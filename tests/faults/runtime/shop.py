"""A sample application. Its tasks write unbuffered lines to stdout for the tests to wait on."""

import asyncio
import logging
import multiprocessing
import os
import subprocess
import time

from echomq import Context, EchoMQ

app = EchoMQ()
LOG = logging.getLogger("shop")
LEAKED: list[bytearray] = []
FORK_READY_PIPE = os.pipe()


def emit(text: str) -> None:
    os.write(1, f"{text}\n".encode())


@app.task(name="greet", queue="mail")
async def greet(ctx: Context, name: str) -> str:
    LOG.info("hello %s", name, extra={"customer": name})
    emit(f"hello {name} {os.getpid()}")
    return name


@app.task(queue="mail")
async def wait(ctx: Context) -> None:
    emit(f"waiting {ctx.job_id} {os.getpid()}")
    await asyncio.Event().wait()


@app.task(queue="mail", max_attempts=1)
async def fail() -> None:
    raise ValueError("no such customer")


@app.task(name="sleep", executor="thread", queue="bills")
def sleep(seconds: float) -> None:
    LOG.info("sleeping")
    emit(f"sleeping {os.getpid()}")
    time.sleep(seconds)


@app.task(queue="bills")
def noop() -> None:
    pass


@app.task(queue="bills")
def leak_memory(mib: int) -> None:
    LEAKED.append(bytearray(os.urandom(1024**2)) * mib)


@app.task(queue="bills")
def spawn_orphan() -> None:
    """Start a process that outlives its parent."""
    subprocess.run(["/bin/sh", "-c", "(sleep 0.1; exit 7) &"], check=True)


@app.task(queue="bills")
def terminate_fork() -> None:
    """Fork a child and terminate it with SIGTERM."""
    fork = multiprocessing.get_context("fork").Process(target=_sleep_forever)
    fork.start()
    os.read(FORK_READY_PIPE[0], 1)
    fork.terminate()
    fork.join()
    emit(f"fork exited with {fork.exitcode}")


def _sleep_forever() -> None:
    os.write(FORK_READY_PIPE[1], b".")
    while True:
        time.sleep(0.01)


@app.task(queue="bills")
async def chain(remaining: int) -> None:
    if remaining:
        await chain.aenqueue(remaining - 1)


@app.task(queue="mail")
async def block(seconds: float) -> None:
    emit("blocking")
    time.sleep(seconds)  # noqa: ASYNC251 - deliberately blocks the event loop
