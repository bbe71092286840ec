"""Sync tasks that have a timeout and no executor."""

import os
import subprocess
import time
from collections.abc import AsyncIterator, Iterator

from echomq import Context, Depends, EchoMQ, Middleware
from echomq.worker import worker
from tests.faults.task_processes.preloaded import Hooks, emit, wait_for_file

app = EchoMQ(task_defaults={"timeout": 3600, "max_attempts": 1})

if os.environ.get("SETUP") == "short idle":
    worker._MAX_PROCESS_IDLE_S = 0.01  # type: ignore[misc]
elif os.environ.get("SETUP") == "lifespan":

    @app.lifespan
    async def set_up() -> AsyncIterator[None]:
        yield

elif os.environ.get("SETUP") == "late middleware":

    class AddHooks(Middleware):
        def on_process_start(self) -> None:
            app.add_middleware(Hooks())

    app.add_middleware(AddHooks())


@app.task
def get_pid() -> int:
    return os.getpid()


@app.task(timeout=None)
def hold(ctx: Context, gate: str) -> int:
    emit("holding")
    wait_for_file(gate)
    return ctx.attempt


@app.task
def run_program() -> None:
    with subprocess.Popen(["/bin/sleep", "3600"]) as program:
        emit("program", program.pid)


def wait_for_stop(ctx: Context) -> None:
    emit("waiting")
    while not ctx.cancelled:
        time.sleep(0.01)


@app.task(timeout=3600, hard_timeout=7200, retry_on=KeyError)
def obey(ctx: Context, how: str) -> str | None:
    if how == "step":
        ctx.step("wait", wait_for_stop, ctx)
    wait_for_stop(ctx)
    if how == "raise":
        raise InterruptedError
    return "partial" if how == "value" else None


def provide_pid() -> Iterator[int]:
    yield os.getpid()


@app.task
def await_shutdown(ctx: Context, pid: int = Depends(provide_pid)) -> int:
    emit("waiting")
    while not ctx.stopping:
        time.sleep(0.01)
    return pid
