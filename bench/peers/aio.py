"""The benchmark roles for asyncio-based queues."""

import asyncio
import time
from collections.abc import Awaitable, Callable

from peers.tally import PAUSE_S, PAYLOAD, Tally, arguments, exit_with, ready, stamp

Send = Callable[[str], Awaitable[object]]
SendMany = Callable[[list[str]], Awaitable[object]]

BATCH_SIZE = 1000


async def send_each(role: str, count: int, send: Send) -> None:
    """Run the `single` or `send` role."""
    await send(stamp())
    started = time.perf_counter()
    for _ in range(count):
        if role == "send":
            await asyncio.sleep(PAUSE_S)
        await send(stamp() if role == "send" else PAYLOAD)
    exit_with({"seconds": time.perf_counter() - started})


async def send_bulk(count: int, send_many: SendMany, send: Send) -> None:
    """Run the `bulk` role."""
    await send(PAYLOAD)
    payloads = [PAYLOAD] * (count - 1)
    started = time.perf_counter()
    for start in range(0, len(payloads), BATCH_SIZE):
        await send_many(payloads[start : start + BATCH_SIZE])
    exit_with({"seconds": time.perf_counter() - started})


def concurrently(send: Send) -> SendMany:
    """Emulate bulk enqueue with concurrent calls."""

    async def send_many(payloads: list[str]) -> None:
        await asyncio.gather(*map(send, payloads))

    return send_many


async def work(role: str, count: int, serve: Callable[[Tally], Awaitable[object]], tally: Tally) -> None:
    """Run the `work` or `idle` role. `serve` runs the worker."""
    loop, done = asyncio.get_running_loop(), asyncio.Event()
    tally.done = lambda: loop.call_soon_threadsafe(done.set)
    serving = asyncio.ensure_future(serve(tally))
    if role == "idle":
        await asyncio.sleep(1.0)  # the workers do not signal readiness
        ready()
    await asyncio.wait({serving, asyncio.ensure_future(done.wait())}, return_when=asyncio.FIRST_COMPLETED)
    await asyncio.sleep(0.3)  # let the last acknowledgements finish
    tally.report()


__all__ = ["Send", "SendMany", "Tally", "arguments", "concurrently", "send_bulk", "send_each", "work"]
