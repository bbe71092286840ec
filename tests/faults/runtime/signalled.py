"""Tasks that run until a file exists. Each writes `started <job id> <attempt> <pid>` to stdout, and has one attempt."""

import asyncio
import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from echomq import BatchItem, Context, EchoMQ, Fail, Retry
from echomq.engine.worker.execution import programs
from tests.faults.runtime.pinning import pin_default_jobs

if "SIGNAL_WAIT" in os.environ:  # On a busy machine, signalling the whole tree can take any amount of time.
    vars(programs).update(dict.fromkeys(["_SHORT_WAIT_S", "_LONG_WAIT_S"], float(os.environ["SIGNAL_WAIT"])))

app = EchoMQ(task_defaults={"retry_on": ()})
LEAKED: list[bytes] = []


def announce(ctx: Context) -> None:
    assert ctx.retries == 0, "a stop has used an attempt"
    print(f"started {ctx.job_id} {ctx.attempt} {os.getpid()}\n", end="")  # Not flushed, like most output of tasks.


def wait_for_gate(gate: str) -> None:
    while not Path(gate).exists():
        time.sleep(0.01)


async def await_gate(gate: str) -> None:
    while not Path(gate).exists():  # noqa: ASYNC110, ASYNC240 - the file is created by another process
        await asyncio.sleep(0.01)


@app.task(executor="thread")
def in_thread(ctx: Context, gate: str, leak_mib: int = 0) -> int:
    LEAKED.append(b"x" * leak_mib * 2**20)
    announce(ctx)
    wait_for_gate(gate)
    return ctx.attempt


@app.task
def blocked_thread(ctx: Context) -> None:
    """Block in a native call, which no interrupt can end."""
    print(f"started {ctx.job_id} {ctx.attempt} {os.getpid()}", flush=True)
    time.sleep(3600)


@app.task
async def on_loop(ctx: Context, gate: str) -> int:
    announce(ctx)
    await await_gate(gate)
    return ctx.attempt


@app.task(executor="process", timeout=3600)
def in_process(ctx: Context, gate: str) -> int:
    announce(ctx)
    wait_for_gate(gate)
    return ctx.attempt


@app.task(executor="thread", max_attempts=2)
def last_attempt(ctx: Context, gate: str, *, holds_gil: bool = False) -> int:
    if ctx.attempt == 1:
        raise Retry(0)
    print(f"started {ctx.job_id} {ctx.attempt} {os.getpid()}", flush=True)
    if holds_gil and ctx.attempt == 2:
        ctypes.PyDLL(None).sleep(3600)
    wait_for_gate(gate)
    return ctx.retries


def wait_for_stopping(ctx: Context, gate: str) -> None:
    announce(ctx)
    while not (ctx.stopping or Path(gate).exists()):
        time.sleep(0.01)


@app.task
def until_stopping(ctx: Context, gate: str) -> None:
    wait_for_stopping(ctx, gate)


@app.task(executor="process")
def until_stopping_in_process(ctx: Context, gate: str) -> None:
    wait_for_stopping(ctx, gate)


@app.task(timeout=0.1, hard_timeout=0.2, max_attempts=1)
async def get_stuck() -> None:
    while True:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(3600)


@app.task
async def stop_own_process(ctx: Context, gate: str, how: str) -> int:
    async def exit_in_background() -> None:
        sys.exit(3)

    announce(ctx)
    if how == "signal":
        os.kill(os.getpid(), signal.SIGTERM)
    elif how == "cancel_all":
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        return ctx.attempt  # The job has ended by the time that those tasks notice.
    elif how == "stop_loop":
        asyncio.get_running_loop().stop()
    else:
        await asyncio.wait([asyncio.create_task(exit_in_background())])
    await await_gate(gate)
    return ctx.attempt


@app.task
def exit_once(ctx: Context, code: int) -> int:
    if ctx.attempt == 1:
        os._exit(code)
    return ctx.attempt


@app.task
def debug(secret: int) -> None:
    breakpoint()


@app.task(executor="process")
def process_id() -> int:
    return os.getpid()


def run_program(ctx: Context, *, check: bool) -> None:
    """Run a program that announces the job and sleeps. Without `check`, its failure is reported in the task's words."""
    script = f"echo started {ctx.job_id} $$; exec sleep 3600"
    if subprocess.run(["/bin/sh", "-c", script], check=check).returncode:
        raise RuntimeError("the conversion failed")


@app.task
def program_by_default(ctx: Context) -> None:
    run_program(ctx, check=False)


@app.task(executor="thread")
def program_in_thread(ctx: Context, *, check: bool = False) -> None:
    run_program(ctx, check=check)


@app.task(executor="process")
def program_in_process(ctx: Context) -> None:
    run_program(ctx, check=False)


@app.task
async def program_on_loop(ctx: Context) -> None:
    program = await asyncio.create_subprocess_shell(f"echo started {ctx.job_id} $$; exec sleep 3600")
    raise RuntimeError(f"exit code {await program.wait()}")


@app.batch_task(max_size=2, max_wait=3600)
def program_in_batch(items: list[BatchItem[int]]) -> None:
    run_program(items[0].context, check=False)


@app.task
def give_up_on_program(ctx: Context) -> None:
    try:
        run_program(ctx, check=True)
    except subprocess.CalledProcessError as error:
        raise Fail("must not run twice") from error


@app.task
def fail_at_gate(ctx: Context, gate: str) -> None:
    announce(ctx)
    wait_for_gate(gate)
    raise RuntimeError("a failure of its own")


pin_default_jobs(app)
