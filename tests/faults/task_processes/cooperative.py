"""Tasks that name no executor, and print how far they get when they are asked to stop."""

import asyncio
import hashlib
import os
import sqlite3
import time
from contextlib import closing
from pathlib import Path

from sqlalchemy import create_engine, event, text
from sqlalchemy.orm import Session

import echomq.contrib.sqlalchemy  # noqa: F401 - protects commits
from echomq import BatchItem, Context, DiscardedJob, EchoMQ, Middleware

app = EchoMQ(task_defaults={"backoff": 3600, "cancel_timeout": 0.05})


def emit(line: str) -> None:
    os.write(1, f"{line}\n".encode())


def wait_for(gate: str) -> None:
    emit(f"waits in {os.getpid()}")
    while not Path(gate).exists():
        time.sleep(0.01)


class Outcomes(Middleware):
    def on_success(self, ctx: Context, result: object) -> None:
        emit(f"hook: succeeded with {result}")

    def on_discard(self, job: DiscardedJob) -> None:
        emit("hook: discarded")


app.add_middleware(Outcomes())


def write_row(row: int, gate: str) -> None:
    if row == 6:
        wait_for(gate)
    emit(f"row {row}")


def by_checkpoint(ctx: Context, gate: str) -> None:
    last = ctx.checkpoint_value
    for row in range(last + 1 if isinstance(last, int) else 1, 41):
        write_row(row, gate)
        ctx.checkpoint(row)


checkpoints = app.task(name="checkpoints")(by_checkpoint)
checkpoints_in_thread = app.task(name="checkpoints_in_thread", executor="thread")(by_checkpoint)


@app.task(name="steps")
def steps(ctx: Context, gate: str) -> None:
    for row in range(1, 41):
        ctx.step(f"row-{row}", write_row, row, gate)


@app.task(name="items")
def items(ctx: Context, gate: str) -> None:
    for row in ctx.iterate("rows", range(1, 41)):
        write_row(row, gate)


@app.task(name="unaware")
def unaware(gate: str) -> int:
    for row in range(1, 41):
        write_row(row, gate)
    return 40


@app.task(name="neighbor", executor="thread")
def neighbor() -> None:
    emit("neighbor runs")
    time.sleep(3600)


@app.task(name="double")
def double(number: int) -> int:
    return 2 * number


@app.task(name="watchful")
def watchful(ctx: Context) -> int:
    emit(f"waits in {os.getpid()}")
    while not ctx.cancelled:
        time.sleep(0.01)
    ctx.checkpoint("saved")
    emit(f"saw {ctx.cancelled}")
    return 1


@app.batch_task(name="watchful_batch", max_size=2, max_wait=3600)
def watchful_batch(ctx: Context, batch: list[BatchItem[int, int]]) -> None:
    emit(f"waits in {os.getpid()}")
    while not batch[0].context.cancelled:
        time.sleep(0.01)
    batch[0].context.checkpoint("saved")
    batch[1].complete(batch[1].value + bool(ctx.cancelled or batch[1].context.cancelled))


@app.task(name="stepwise", interruptible=True, cancel_timeout=1)
def stepwise(ctx: Context, gate: str) -> None:
    def finish() -> None:
        wait_for(gate)
        emit("step finished")

    ctx.step("finish", finish)
    try:
        time.sleep(3600)
    except asyncio.CancelledError:
        emit("interrupted")
        raise


@app.task(name="blocked", timeout=0.5)
def blocked() -> None:
    emit(f"waits in {os.getpid()}")
    hashlib.pbkdf2_hmac("sha256", b"", b"", 2**31 - 1)  # A signal does not end this call.


@app.task(name="transfer", hard_timeout=0.5, cancel_timeout=60)
def transfer(path: str) -> None:
    try:
        with closing(sqlite3.connect(path)) as database, database:
            database.execute("INSERT INTO entry VALUES ('debit')")
            time.sleep(3600)
    finally:
        emit("cleaned up")


@app.task(name="tidying", timeout=0.5, cancel_timeout=60)
def tidying(ctx: Context) -> None:
    try:
        emit("works")
    finally:
        while not ctx.cancelled:
            time.sleep(0.01)
        emit("cleaned up")


@app.task(name="committing", timeout=0.5, cancel_timeout=0.1)
def committing(ctx: Context) -> None:
    def take_long(_session: Session) -> None:
        while not ctx.cancelled:
            time.sleep(0.01)
        time.sleep(0.3)  # Past the hard timeout.
        emit("commit finished")

    with Session(ENGINE) as session:
        event.listen(session, "after_commit", take_long)
        session.execute(text("SELECT 1"))
        session.commit()
        time.sleep(3600)


ENGINE = create_engine("sqlite://")
