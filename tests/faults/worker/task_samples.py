"""Sample tasks, and a worker for them: `python -m tests.faults.worker.task_samples URL QUEUE OPTIONS_JSON`.

The tasks print "start", "end" and "cancelled" lines for tests to wait on.
"""

import asyncio
import json
import os
import signal
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from echomq import Context, EchoMQ, RateLimited, Retry
from echomq.worker import Worker, WorkerOptions, arun_until_signal

app = EchoMQ("valkey://nowhere.invalid:1")


def register_tasks(worker_app: EchoMQ) -> None:
    """Register the sample tasks on another app."""
    for task in app.registry:
        worker_app._registry.add(task)


def emit(text: str) -> None:
    os.write(1, f"{text}\n".encode())


@app.task(name="async_task", backoff=0.05)
async def async_task(ctx: Context, mode: str, seconds: str = "") -> str:
    if mode == "quiet":
        return ""
    emit(f"start {ctx.job_id} {ctx.attempt}")
    try:
        match mode:
            case "exit":
                os._exit(137)
            case "first-waits" if ctx.attempt == 1:
                await asyncio.Event().wait()
            case "sleep":
                await asyncio.sleep(float(seconds))
            case "wait":
                await asyncio.Event().wait()
            case "block":
                time.sleep(float(seconds))  # noqa: ASYNC251 - deliberately blocks the event loop
            case _:
                pass
    except asyncio.CancelledError:
        emit(f"cancelled {ctx.job_id} {ctx.attempt}")
        raise
    emit(f"end {ctx.job_id} {ctx.attempt}")
    return f"done by {os.getpid()}"


@app.task(name="cpu_task", executor="process", backoff=0.05, timeout=60)
def cpu_task(ctx: Context, mode: str, seconds: str = "") -> str:
    emit(f"start {ctx.job_id} {ctx.attempt}")
    match mode:
        case "exit":
            os._exit(137)
        case "report":
            ctx.progress(0.5, "half")
            ctx.log("a line")
        case "checkpoint" if ctx.attempt == 1:
            ctx.checkpoint([1, 2])
            raise Retry(0)
        case "checkpoint":
            return str(ctx.checkpoint_value)
        case "limited":
            raise RateLimited(3600, max_pauses=1)
        case "wait":
            time.sleep(float(seconds or 1000))
        case _:
            pass
    return f"done by {os.getpid()}"


@app.task(name="send_code", executor="process", backoff=3600)
def send_code() -> None:
    raise OSError("gateway is down")


@app.task
def poll_cancelled(ctx: Context, started_file: str) -> str:
    """Wait to be interrupted, and return the reason."""
    Path(started_file).touch()
    while (reason := ctx.cancelled) is None:
        time.sleep(0.005)
    return reason


def wait_for_file(path: str) -> None:
    while not Path(path).exists():
        time.sleep(0.005)


@app.task(executor="thread")
def crash_worker(ctx: Context, trigger_file: str) -> None:
    """Exit the worker process once the file exists."""
    emit(f"start {ctx.job_id} {ctx.attempt}")
    wait_for_file(trigger_file)
    os._exit(137)


def run_healthy(ctx: Context, finish_file: str) -> str:
    """Run until the file exists, but return immediately from the third attempt on."""
    emit(f"start {ctx.job_id} {ctx.attempt}")
    if ctx.attempt < 3:
        wait_for_file(finish_file)
    return "done"


healthy_sync = app.task(name="healthy_sync", executor="thread")(run_healthy)
healthy_cpu = app.task(name="healthy_cpu", executor="process")(run_healthy)


def describe_attempt(ctx: Context) -> str:
    """Fail the first attempt, and return the numbers of the second."""
    if ctx.attempt == 1:
        raise Retry(0)
    return f"attempt {ctx.attempt}, token {ctx.token}, retries {ctx.retries}"


describe_in_thread = app.task(name="describe_in_thread")(describe_attempt)
describe_in_process = app.task(name="describe_in_process", executor="process")(describe_attempt)


@app.task
async def count(limit: int) -> AsyncIterator[int]:
    for number in range(limit):
        yield number


async def main(url: str, queue: str, options: dict[str, Any]) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    async with EchoMQ(url) as served:
        register_tasks(served)
        worker = Worker(served, queue, options=WorkerOptions(**options))
        asyncio.get_running_loop().call_soon(emit, "ready")
        await arun_until_signal(worker)
        stats = worker.stats
        emit(f"discarded {stats.lost + stats.stale} completed {stats.completed}")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2], json.loads(sys.argv[3])))
