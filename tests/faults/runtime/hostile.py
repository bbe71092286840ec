"""Tasks that hang, block or fork. Each writes `<event> <job id> <attempt> <pid>` lines to stdout."""

import asyncio
import contextlib
import ctypes
import multiprocessing
import os
import signal
import subprocess
import time
from pathlib import Path

from echomq import Context, EchoMQ, JobTimeoutError, Middleware
from echomq.engine.session.results import diagnostics
from echomq.tasks import BatchItem
from tests.faults.runtime.pinning import pin_default_jobs

diagnostics.DEADLOCK_CHECK_INTERVAL_S = float(os.environ.get("DEADLOCK_CHECK_INTERVAL", "5"))  # type: ignore[misc]

app = EchoMQ(namespace="hostile")  # The supervisor must find the jobs without importing the application.


def emit(event: str, ctx: Context) -> None:
    os.write(1, f"{event} {ctx.job_id} {ctx.attempt} {os.getpid()}\n".encode())


class ReportFailures(Middleware):
    def on_failure(self, ctx: Context, error: BaseException) -> None:
        emit(type(error).__name__, ctx)


app.add_middleware(ReportFailures())


def wait_for_file(path: str) -> None:
    while not Path(path).exists():
        time.sleep(0.01)


def hold_gil(seconds: int) -> None:
    ctypes.PyDLL(None).sleep(seconds)


@app.task(executor="thread", timeout=0.2, hard_timeout=0.4, max_attempts=2, backoff=0)
def hang(ctx: Context) -> None:
    emit("started", ctx)
    time.sleep(3600)


@app.task(executor="thread", hard_timeout=0.4, max_attempts=1)
def hang_in_program(ctx: Context) -> None:
    with subprocess.Popen(["/bin/sleep", "3600"]) as program:
        os.write(1, f"program {program.pid}\n".encode())


@app.task(timeout=0.2, hard_timeout=0.4, executor="thread", max_attempts=1)
def hang_with_gil(ctx: Context) -> None:
    emit("started", ctx)
    hold_gil(3600)


@app.task(timeout=0.2, hard_timeout=0.4, max_attempts=1)
async def block_loop(ctx: Context) -> None:
    emit("started", ctx)
    time.sleep(3600)  # noqa: ASYNC251 - deliberate


@app.task(timeout=0.2, hard_timeout=0.4, max_attempts=1)
async def ignore_cancellation(ctx: Context) -> None:
    emit("started", ctx)
    while True:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(3600)


@app.task(max_attempts=1)
async def block_loop_without_timeout() -> None:
    time.sleep(3600)  # noqa: ASYNC251 - deliberate


@app.task(max_attempts=1)
def prompt() -> int:
    return subprocess.run(["/bin/sh", "-c", "read answer < /dev/tty"], check=False).returncode


@app.task(max_attempts=1)
def busy_with_gil(ctx: Context, seconds: int) -> str:
    emit("started", ctx)
    hold_gil(seconds)
    return "done"


@app.task(executor="thread", retry_on=())
def neighbor(ctx: Context, gate: str) -> int:
    assert ctx.retries == 0
    emit("waiting", ctx)
    wait_for_file(gate)
    return ctx.attempt


@app.task(executor="thread", max_attempts=2)
def survivor(ctx: Context) -> int:
    emit("waiting", ctx)
    if ctx.attempt == 1:
        time.sleep(3600)
    return ctx.attempt


@app.task(executor="thread")
def ping() -> str:
    return "pong"


@app.task(queue="cpu", executor="process", timeout=1, hard_timeout=60, max_attempts=1)
def clean_up_on_timeout(ctx: Context) -> None:
    try:
        time.sleep(3600)
    except JobTimeoutError:
        emit("cleanup", ctx)
        raise


@app.task(queue="cpu", executor="process", timeout=0.2, hard_timeout=0.4, max_attempts=1)
def ignore_timeout() -> None:
    while True:
        with contextlib.suppress(JobTimeoutError):
            time.sleep(3600)


@app.task(queue="cpu", executor="process")
def crunch(ctx: Context, gate: str) -> int:
    emit("crunching", ctx)
    wait_for_file(gate)
    return os.getppid()


@app.task(queue="cpu", executor="process", hard_timeout=4, retry_on=())
def timed_survivor(ctx: Context) -> int:
    assert ctx.retries == 0
    emit("waiting", ctx)
    if ctx.attempt == 1:
        time.sleep(3600)
    return ctx.attempt


@app.task(queue="cpu", executor="process")
def process_id() -> int:
    return os.getpid()


def use_pool() -> list[int]:
    with multiprocessing.get_context("fork").Pool(4) as pool:
        return pool.map(abs, [-1, -2])


def terminate_new_fork() -> int:
    """Signal a fork before it has had time to run any Python code, and return how it ended."""
    if (pid := os.fork()) == 0:
        time.sleep(3600)
    os.kill(pid, signal.SIGTERM)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


@app.task(queue="cpu", executor="process")
def fork_in_process() -> tuple[list[int], int]:
    return use_pool(), terminate_new_fork()


@app.task
def fork_in_thread() -> tuple[list[int], int]:
    return use_pool(), terminate_new_fork()


@app.task(max_attempts=1)
async def async_parent() -> str:
    return await (await ping.aenqueue()).aresult()


@app.task(executor="thread", max_attempts=1)
def sync_parent() -> str:
    return ping.enqueue().result()


@app.task(queue="family", executor="thread")
def thread_child() -> str:
    return "pong"


@app.task(queue="family", max_attempts=1)
def default_parent(child: str) -> str:
    return (thread_child if child == "thread" else ping).options(queue="family").enqueue().result()


@app.task(queue="cpu", executor="process", max_attempts=1)
def process_parent() -> str:
    process_id.enqueue().result()
    return "pong"


@app.batch_task(max_size=3, max_wait=3600, timeout=0.2, hard_timeout=0.4, executor="thread", max_attempts=1)
def hang_in_batch(_items: list[BatchItem[int]]) -> None:
    time.sleep(3600)


@app.batch_task(max_size=3, max_wait=3600, timeout=0.2, hard_timeout=0.4, max_attempts=1)
async def block_loop_in_batch(_items: list[BatchItem[int]]) -> None:
    time.sleep(3600)  # noqa: ASYNC251


@app.batch_task(max_size=3, max_wait=3600)
def crash_in_batch(items: list[BatchItem[str, int]]) -> None:
    if any(item.value == "poison" for item in items):
        os.kill(os.getpid(), signal.SIGKILL)
    for item in items:
        item.complete(len(items))


pin_default_jobs(app)
