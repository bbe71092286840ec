"""An application whose hooks append to a file, so that tests can see them in every process."""

import asyncio
import contextlib
import json
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from echomq import Context, EchoMQ, Fail, Middleware, Snooze

EVENTS_VARIABLE = "HOOK_TASKS_EVENTS"

app = EchoMQ("valkey://127.0.0.1:1")


class PaymentError(Exception):
    def __init__(self, *, code: int) -> None:
        super().__init__(f"declined with code {code}")
        self.code = code


def record(event: str) -> None:
    with Path(os.environ[EVENTS_VARIABLE]).open("a") as file:
        file.write(json.dumps([event, os.getpid(), threading.get_ident()]) + "\n")


class FileRecorder(Middleware):
    @contextlib.contextmanager
    def around(self, ctx: Context) -> Iterator[None]:
        record("enter")
        try:
            yield
        finally:
            record("exit")

    def on_process_start(self) -> None:
        record("start")

    def on_process_stop(self) -> None:
        record("stop")
        if "HOOK_TASKS_HANG" in os.environ and threading.current_thread() is threading.main_thread():
            time.sleep(3600)


def behave(ctx: Context, behavior: str) -> str | None:
    record(f"run last={ctx.is_last_attempt}")
    match behavior:
        case "raise":
            raise PaymentError(code=51)
        case "fail":
            raise Fail("no such account")
        case "snooze twice" if ctx.attempt <= 2:
            raise Snooze(0)
        case "snooze twice":
            raise PaymentError(code=51)
        case "record retry":
            ctx.record_retry(PaymentError(code=51), 5)
        case "crash":
            os._exit(3)
        case "hang":
            time.sleep(0.01)
            while ctx.cancelled is None:
                time.sleep(0.01)
            return None
    return ctx.enqueued_at.isoformat()


@app.task(name="process", executor="process")
def process(ctx: Context, behavior: str) -> str | None:
    return behave(ctx, behavior)


@app.task(name="process_unstored", executor="process", result_ttl=None)
def process_unstored(number: int) -> list[int]:
    return [number]


@app.task(name="thread")
def thread(ctx: Context, behavior: str) -> str | None:
    return behave(ctx, behavior)


@app.task(name="coroutine")
async def coroutine(ctx: Context, behavior: str) -> str | None:
    if behavior == "hang":
        await asyncio.Event().wait()
    return behave(ctx, behavior)
