"""Tasks that stream 400 tokens, and pause after 300 of them for as long as a file exists."""

import asyncio
import time
from pathlib import Path

from echomq import Context, EchoMQ

app = EchoMQ()
TOKENS = ["head", *range(400)]


def wait_for_deletion(path: str) -> None:
    while Path(path).exists():
        time.sleep(0.005)


def emit_range(ctx: Context, start: int, path: str) -> None:
    for token in range(start, start + 200):
        if token == 300:
            wait_for_deletion(path)
        ctx.emit(token)


@app.task(name="thread")
def thread(ctx: Context, path: str) -> None:
    ctx.emit("head")
    for start in (0, 200):
        ctx.step(f"from {start}", emit_range, ctx, start, path)


@app.task(name="process", executor="process")
def process(ctx: Context, path: str) -> None:
    thread(ctx, path)


@app.task(name="timed", timeout=600)
def timed(ctx: Context, path: str) -> None:
    thread(ctx, path)


@app.task(name="coroutine")
async def coroutine(ctx: Context, path: str) -> None:
    for token in TOKENS:
        if token == 300:
            await asyncio.to_thread(wait_for_deletion, path)
        await ctx.aemit(token)
