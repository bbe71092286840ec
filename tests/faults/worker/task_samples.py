"""Tasks that tests run in workers: what they are told to do is an argument. `python -m` of it is a worker of them.

`signs` is a directory: a file in it says that something happened, and another one lets a task go on.
"""

import asyncio
import json
import os
import signal
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path

from echomq import Context, EchoMQ
from echomq.worker import Worker, WorkerOptions, run_until_signal

app = EchoMQ("valkey://nowhere.invalid:1")


def register_tasks(served: EchoMQ) -> None:
    """Have an application serve these tasks. Their jobs are enqueued as payloads, to whatever queue."""
    for task in app.registry:
        served.registry.add(task)


def say(text: str) -> None:
    os.write(1, f"{text}\n".encode())


@app.task(backoff=0.05)
async def act(ctx: Context, what: str, value: str = "") -> str:
    if what == "quiet":
        return ""
    say(f"start {ctx.job_id} {ctx.attempt}")
    try:
        match what:
            case "die":
                os.kill(os.getpid(), signal.SIGKILL)
            case "exit":
                os._exit(137)
            case "first-waits" if ctx.attempt == 1:
                await asyncio.Event().wait()
            case "sleep":
                await asyncio.sleep(float(value))
            case "wait":
                await asyncio.Event().wait()
            case "block":
                time.sleep(float(value))  # noqa: ASYNC251 - the misdeed under test
            case _:
                pass
    except asyncio.CancelledError:
        say(f"cancelled {ctx.job_id} {ctx.attempt}")
        raise
    say(f"end {ctx.job_id} {ctx.attempt}")
    return f"done by {os.getpid()}"


@app.task(cpu=True, backoff=0.05, timeout=60)
def compute(ctx: Context, what: str, value: str = "") -> str:
    say(f"start {ctx.job_id} {ctx.attempt}")
    match what:
        case "exit":
            os._exit(137)
        case "report":
            ctx.progress_sync(0.5, "half")
            ctx.log_sync("a line")
        case "checkpoint" if ctx.attempt == 1:
            ctx.checkpoint_sync([1, 2])
            ctx.retry(0)
        case "checkpoint":
            return str(ctx.checkpoint_value)
        case "wait":
            time.sleep(float(value or 1000))
        case _:
            pass
    return f"done by {os.getpid()}"


@app.task(backoff=0.05)
def plain(ctx: Context, signs: str) -> str:
    """Say that it began, and wait until it is told to end, by whatever way."""
    say(f"start {ctx.job_id} {ctx.attempt}")
    Path(signs, f"began-{ctx.attempt}").touch()
    while not Path(signs, "go-on").exists():
        if ctx.cancelled is not None:
            return f"cancelled: {ctx.cancelled}"
        time.sleep(0.005)
    return "went on"


def told(ctx: Context, signs: str, name: str) -> str:
    """Say that a job began, and wait until a file is there."""
    say(f"start {ctx.job_id} {ctx.attempt}")
    while not Path(signs, name).exists():
        time.sleep(0.005)
    return "done"


@app.task
def culprit(ctx: Context, signs: str) -> None:
    """End the worker when it is told to."""
    told(signs, "exit", ctx)
    os._exit(137)


@app.task
def neighbour(ctx: Context, signs: str) -> str:
    """Run until it is told to end, and at its last attempt for a moment."""
    return told(signs, "go-on" if ctx.attempt < 3 else ".", ctx)


@app.task(cpu=True)
def neighbour_apart(ctx: Context, signs: str) -> str:
    """As `neighbour`, in a process of its own."""
    return told(signs, "go-on" if ctx.attempt < 3 else ".", ctx)


@app.task
async def count(most: int) -> AsyncIterator[int]:
    for at in range(most):
        yield at


async def main(options: dict[str, int]) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    async with EchoMQ(sys.argv[1]) as served:
        register_tasks(served)
        worker = Worker(served, sys.argv[2], options=WorkerOptions(**options))  # type: ignore[arg-type]  # whole numbers
        asyncio.get_running_loop().call_soon(say, "ready")
        await run_until_signal(worker)
        counts = worker.stats
        say(f"refused {counts.lost + counts.stale} completed {counts.completed}")


if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[3])))
