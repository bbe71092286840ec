"""An application for worker processes: each start and end of a task is a line on standard output, written at once."""

import asyncio
import logging
import multiprocessing
import os
import subprocess
import time

from echomq import Context, EchoMQ

app = EchoMQ()
LOG = logging.getLogger("shop")
PILE: list[bytearray] = []
FORKED = os.pipe()


def say(text: str) -> None:
    os.write(1, f"{text}\n".encode())


@app.task(queue="mail")
async def greet(ctx: Context, name: str) -> str:
    LOG.info("greets %s", name, extra={"customer": name})
    say(f"greets {name} {os.getpid()}")
    return name


@app.task(queue="mail")
async def wait(ctx: Context) -> None:
    say(f"waits {ctx.job_id} {os.getpid()}")
    await asyncio.Event().wait()


@app.task(queue="mail", max_attempts=1)
async def fail() -> None:
    raise ValueError("no such customer")


@app.task(queue="bills")
def stick(seconds: float) -> None:
    LOG.info("sticks")
    say(f"sticks {os.getpid()}")
    time.sleep(seconds)


@app.task(queue="bills")
def nothing() -> None:
    pass


@app.task(queue="bills")
def pile_up(mib: int) -> None:
    PILE.append(bytearray(os.urandom(1024**2)) * mib)


@app.task(queue="bills")
def leave_behind() -> None:
    """Start a program whose parent ends first."""
    subprocess.run(["/bin/sh", "-c", "(sleep 0.1; exit 7) &"], check=True)


@app.task(queue="bills")
def end_a_fork() -> None:
    """Fork as `multiprocessing` does on Linux, and end the fork by a signal."""
    fork = multiprocessing.get_context("fork").Process(target=_wait)
    fork.start()
    os.read(FORKED[0], 1)
    fork.terminate()
    fork.join()
    say(f"the fork ended with {fork.exitcode}")


def _wait() -> None:
    os.write(FORKED[1], b".")
    while True:
        time.sleep(0.01)


@app.task(queue="bills", cpu=True)
def compute() -> int:
    LOG.info("computes")
    return os.getpid()


@app.task(queue="bills", cpu=True)
def compute_and_leak(mib: int) -> int:
    PILE.append(bytearray(os.urandom(1024**2)) * mib)
    return os.getpid()


@app.task(queue="bills")
async def chain(left: int) -> None:
    if left:
        await chain.enqueue(left - 1)


@app.task(queue="mail")
async def block(seconds: float) -> None:
    say("blocks")
    time.sleep(seconds)  # noqa: ASYNC251 - the misdeed under test
