"""Tasks that loop over streams, and copy the number of each finished row to a file."""

import asyncio
import csv
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, TextIO

from echomq import Context, EchoMQ

app = EchoMQ(task_defaults={"backoff": 0})

ROWS = 200_000
GATED_ROW = 150_123


@contextmanager
def open_files(directory: str) -> Iterator[tuple[TextIO, BinaryIO]]:
    with Path(directory, "in.csv").open(newline="") as source, Path(directory, "out").open("ab", buffering=0) as out:
        yield source, out


def is_held(directory: str, number: str) -> bool:
    """Return whether a row has to wait for the test, which creates the file `gate`."""
    if number != str(GATED_ROW) or Path(directory, "gate").exists():
        return False
    os.write(1, f"waits in {os.getpid()}\n".encode())
    return True


def copy_rows(ctx: Context, directory: str, *, watches: bool = False) -> None:
    with open_files(directory) as (source, out):
        ctx.log("importing")
        for row in ctx.iterate("rows", csv.DictReader(source), total=ROWS):
            while is_held(directory, row["number"]):
                if watches and ctx.stopping:
                    return
                time.sleep(0.05)
            out.write(f"{row['number']}\n".encode())
            if abs(int(row["number"]) - GATED_ROW) <= 2:
                ctx.emit(int(row["number"]))


default = app.task(name="default")(copy_rows)
thread = app.task(name="thread", executor="thread")(copy_rows)


@app.task(name="coroutine")
async def coroutine(ctx: Context, directory: str, *, watches: bool = False) -> None:
    with open_files(directory) as (source, out):
        async for row in ctx.aiterate("rows", csv.DictReader(source), total=ROWS):
            while is_held(directory, row["number"]):
                if watches and ctx.stopping:
                    return
                await asyncio.sleep(0.05)
            out.write(f"{row['number']}\n".encode())
            if abs(int(row["number"]) - GATED_ROW) <= 2:
                await ctx.aemit(int(row["number"]))


@app.task(name="stalling", timeout=0.5, hard_timeout=3600, max_attempts=2)
def stalling(ctx: Context) -> list[int]:
    def read() -> Iterator[int]:
        yield from range(3)
        time.sleep(3600 if ctx.attempt == 1 else 0)
        yield 3

    return [int(row) for row in ctx.iterate("rows", read())]


@app.task(name="slow_to_skip")
def slow_to_skip(ctx: Context) -> None:
    def read() -> Iterator[int]:
        for number in range(ROWS):
            if ctx.attempt > 1:
                os.write(1, b"skips\n")
                time.sleep(0.05)
            yield number

    for number in ctx.iterate("rows", read()):
        if number == 10_000:
            raise OSError
