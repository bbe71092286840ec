"""Tasks that crash their worker, and healthy ones to run beside them. Each writes `<event> <job id>` lines."""

import asyncio
import ctypes
import os
import resource
import signal
import time
from pathlib import Path

from echomq import Context, EchoMQ, Fail, Retry, Snooze
from echomq.engine.worker.ack.acker import Acker
from echomq.tasks import BatchItem
from tests.faults.runtime.pinning import pin_default_jobs

app = EchoMQ()

# In a process that starts while the file exists, healthy jobs keep running and nothing is acknowledged.
HOLD = Path(os.environ.get("HOLD_FILE", "/nonexistent"))
IS_FIRST_PROCESS = HOLD.exists()
if IS_FIRST_PROCESS:
    Acker.acknowledge = lambda _self, job, *_, **__: os.write(1, f"ended {job.job_id}\n".encode())  # type: ignore[method-assign,assignment]


def start(ctx: Context) -> None:
    os.write(1, f"started {ctx.job_id}\n".encode())


def start_healthy(ctx: Context) -> None:
    assert ctx.retries == 0, "another job's crash has used an attempt"
    start(ctx)


def crash(how: str) -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if how == "segfault":
        ctypes.string_at(0)
    elif how == "abort":
        os.abort()
    elif how == "exit":
        os._exit(0)
    os.kill(os.getpid(), signal.SIGKILL)


def hold() -> None:
    """Block forever in the first worker process, and not at all in its replacements."""
    while IS_FIRST_PROCESS:
        time.sleep(3600)


@app.task(executor="thread")
def crash_in_thread(ctx: Context, how: str) -> None:
    start(ctx)
    while HOLD.exists():
        time.sleep(0.01)
    crash(how)


@app.task
async def crash_in_loop(ctx: Context, how: str) -> None:
    start(ctx)
    crash(how)


@app.task(executor="process")
def crash_in_process(how: str) -> None:
    crash(how)


@app.task(retry_on=(), executor="thread")
def in_thread(ctx: Context) -> None:
    start_healthy(ctx)
    hold()


@app.task(retry_on=())
async def in_loop(ctx: Context) -> None:
    start_healthy(ctx)
    await asyncio.sleep(3600 if IS_FIRST_PROCESS else 0)


@app.task(retry_on=(), executor="process")
def in_process(ctx: Context) -> None:
    start_healthy(ctx)
    hold()


@app.batch_task(max_size=2, max_wait=3600 if IS_FIRST_PROCESS else 0.01, retry_on=(), executor="thread")
def in_batch(items: list[BatchItem[int]]) -> None:
    for item in items:
        start_healthy(item.context)
    hold()


@app.task(retry_on=(), executor="thread")
def succeed(ctx: Context) -> None:
    start_healthy(ctx)


@app.task(max_attempts=1, executor="thread")
def fail_once(ctx: Context) -> None:
    start(ctx)
    raise ValueError


@app.task(executor="thread")
def fail_for_good(ctx: Context) -> None:
    start(ctx)
    raise Fail("no")


@app.task(max_attempts=1)
def trip(ctx: Context, hold_file: str) -> None:
    def book(name: str) -> str:
        os.write(1, f"book {name}\n".encode())
        return name

    def cancel(name: str) -> None:
        os.write(1, f"cancel {name}\n".encode())
        while name == "hotel" and Path(hold_file).exists():
            time.sleep(0.01)

    for name in ("flight", "hotel", "car"):
        ctx.options(undo=cancel).step(name, book, name)
    raise Fail("no visa")


@app.task(retry_on=(), backoff=3600)
def crash_by_default(ctx: Context, how: str) -> None:
    start(ctx)
    crash(how)


@app.batch_task(max_size=3, max_wait=0.05)
def crash_in_batch(items: list[BatchItem[str]]) -> None:
    for item in items:
        (start if item.value else start_healthy)(item.context)
    for how in filter(None, (item.value for item in items)):
        crash(how)


def _wait(ctx: Context, hold_file: str) -> int:
    start(ctx)
    while Path(hold_file).exists():
        time.sleep(0.01)
    return ctx.retries


@app.task(retry_on=())
def wait(ctx: Context, hold_file: str) -> int:
    os.write(1, f"waiting in {os.getpid()}\n".encode())
    return _wait(ctx, hold_file)


@app.task(executor="thread")
def wait_in_thread(ctx: Context, hold_file: str) -> int:
    return _wait(ctx, hold_file)


@app.task(executor="process")
def wait_in_process(ctx: Context, hold_file: str) -> int:
    return _wait(ctx, hold_file)


@app.task
def never_fit(ctx: Context) -> None:
    """The test kills the container when it sees this line."""
    os.write(1, f"out of memory {ctx.job_id}\n".encode())
    time.sleep(3600)


@app.task
def poll(ctx: Context, ending: str) -> None:
    """End the first three runs after the two lost ones without completing."""
    start(ctx)
    if ctx.attempt <= 5:
        if ending == "sleep":
            for index in range(3):
                ctx.sleep(f"pause {index}", 0.01)
        raise Snooze(0.01) if ending == "snooze" else Retry(0.01)


@app.task
def import_pages(ctx: Context, how: str) -> int:
    """Import 30 pages, and be cut off after every eighth, by a crash or else by the test."""
    first = ctx.checkpoint_value or 0
    assert isinstance(first, int)
    for page in range(first + 1, 31):
        ctx.checkpoint(page)
        if page % 8 == 0:
            os.write(1, f"page {page}\n".encode())
            crash(how) if how else time.sleep(3600)
    return first


pin_default_jobs(app)
