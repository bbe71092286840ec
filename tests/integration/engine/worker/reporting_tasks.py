"""Tasks that make many progress reports in a row, in each place where a task can run."""

import asyncio
import ctypes
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path

from echomq import BatchItem, Context, EchoMQ, Fail, Retry, Snooze
from echomq.features.task_processes.ipc import IS_TASK_PROCESS

app = EchoMQ("valkey://127.0.0.1:1")
LAST = (1.0, "last")


def report(ctx: Context, rows: int = 100) -> None:
    for row in range(rows):
        ctx.progress(row / rows, "working", {"row": row})
    ctx.progress(*LAST)


def block(gate: str) -> None:
    while not Path(gate).exists():
        time.sleep(0.002)


def hold_gil(gate: str) -> None:
    """Block in a native call that keeps the GIL, until the test opens a named pipe."""
    os.close(ctypes.PyDLL(None).open(os.fsencode(gate), os.O_RDONLY))


def fail(error: BaseException) -> None:
    raise error


ENDINGS: dict[str, Callable[[str], object]] = {
    "return": lambda _: None,
    "retry": lambda _: fail(Retry(delay=3600)),
    "fail": lambda _: fail(Fail("bad row")),
    "snooze": lambda _: fail(Snooze(3600)),
    "crash": lambda _: os.kill(os.getpid(), signal.SIGKILL),
    "block": block,
    "hold_gil": hold_gil,
}


def report_and_end(ctx: Context, ending: str, gate: str, rows: int) -> None:
    report(ctx, rows)
    if ending == "sleep":
        ctx.sleep("wait", 3600)
    while ending == "run_on" and not ctx.cancelled:
        Path(gate).touch()
        time.sleep(0.002)
    ENDINGS.get(ending, str)(gate)


@app.task(name="thread", executor="thread")
def thread(ctx: Context, ending: str, gate: str = "", rows: int = 100) -> None:
    report_and_end(ctx, ending, gate, rows)


@app.task(name="process", executor="process")
def process(ctx: Context, ending: str, gate: str = "", rows: int = 100) -> None:
    report_and_end(ctx, ending, gate, rows)


@app.task(name="coroutine")
async def coroutine(ctx: Context, ending: str, gate: str = "", rows: int = 100) -> None:
    for row in range(rows):
        await ctx.aprogress(row / rows, "working", {"row": row})
    await ctx.aprogress(*LAST)
    if ending == "sleep":
        await ctx.asleep("wait", 3600)
    if ending == "run_on":
        await asyncio.to_thread(Path(gate).touch)
        while True:  # Only the reports let the event loop deliver a stop.
            await ctx.aprogress(*LAST)
    ENDINGS[ending](gate)


@app.batch_task(name="batch", max_size=2, max_wait=3600)
def batch(ctx: Context, items: list[BatchItem[int]]) -> None:
    assert IS_TASK_PROCESS.is_set()
    report(ctx)
    items[1].context.progress(message="replaced")
    ctx.progress(*LAST)  # Equal to the report that the shared memory has.
    items[0].context.progress(message="own")
