"""An application whose process does not end by itself. `STUCK` in the environment says what keeps it."""

import asyncio
import atexit
import os
import threading
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from echomq import Context, EchoMQ

WHAT: Final = os.environ.get("STUCK", "")
POOL: Final = ThreadPoolExecutor(1, thread_name_prefix="of the user")
KEPT: Final[list[object]] = []

app = EchoMQ()


def say(text: str) -> None:
    os.write(1, f"{text}\n".encode())


@app.lifespan
async def given() -> AsyncIterator[None]:
    yield
    if WHAT == "lifespan":
        await asyncio.Event().wait()


@app.task(queue="stuck")
async def swallow(ctx: Context) -> None:
    """Go on though it is cancelled."""
    say(f"runs {ctx.job_id}")
    while True:
        try:
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            say("swallowed")


@app.task(queue="stuck")
async def block(ctx: Context) -> None:
    """Hold the event loop up."""
    say(f"runs {ctx.job_id}")
    time.sleep(3600)  # noqa: ASYNC251 - the misdeed under test


@app.task(queue="stuck")
async def exit_beside(ctx: Context) -> None:
    """Leave behind what ends the event loop, and wait."""
    say(f"runs {ctx.job_id}")
    KEPT.append(asyncio.ensure_future(_exits()))
    await asyncio.Event().wait()


@app.task(queue="stuck")
async def leave(ctx: Context) -> None:
    """Leave behind what keeps the process, and return."""
    await asyncio.to_thread(POOL.submit(os.getpid).result)
    match WHAT:
        case "thread":
            threading.Thread(target=time.sleep, args=(3600,), name="of the user").start()
        case "pool":
            POOL.submit(time.sleep, 3600)
        case "to_thread":
            KEPT.append(asyncio.ensure_future(asyncio.to_thread(time.sleep, 3600)))
        case "task":
            KEPT.append(asyncio.ensure_future(_for_ever()))
        case "generator":
            generated = _generated()
            KEPT.append(generated)
            await anext(generated)
        case "atexit":
            atexit.register(time.sleep, 3600)
        case _:
            atexit.register(say, "said goodbye")
    say(f"runs {ctx.job_id}")


async def _exits() -> None:
    raise SystemExit(3)


async def _for_ever() -> None:
    while True:
        try:
            await asyncio.sleep(3600)
        except asyncio.CancelledError:
            say("swallowed")


async def _generated() -> AsyncIterator[None]:
    try:
        yield
    finally:
        await _for_ever()
