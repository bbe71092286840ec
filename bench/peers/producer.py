"""Enqueue jobs through one of the applications, and print the result as JSON.

    python -m peers.producer APPLICATION ROLE COUNT PAYLOAD_BYTES [JOBS_PER_SECOND]

- `fill` enqueues COUNT jobs with the fastest API.
- `rates` reports jobs per second, for COUNT jobs one at a time and for `BULK_FACTOR` times as many in bulk.
- `trickle` waits for the worker, enqueues with pauses, and reports the time before each call.
- `steady` enqueues with exponential gaps to random queues or lanes, and reports the time before each call.
"""

import asyncio
import base64
import importlib
import json
import os
import random
import sys
import time
from contextlib import nullcontext

from peers.workload import DIGITS, times

BATCH_SIZE = 1000
BULK_FACTOR = 10
CONCURRENT_CALLS = 50
PAUSE_S = 0.01
SETTLE_S = 0.2

name, role, count, size = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
application = importlib.import_module(f"peers.{name}")
is_async = hasattr(application, "connect")
has_bulk = hasattr(application, "send_many")
filler = base64.b64encode(os.urandom(size)).decode()[: size - DIGITS]


def payloads(total: int) -> list[str]:
    """Return numbered payloads."""
    return [f"{number:0{DIGITS}}{filler}" for number in range(total)]


async def send_each(items: list[str]) -> None:
    """Enqueue one job at a time."""
    for item in items:
        reply = application.send(item)
        if is_async:
            await reply


async def send_all(items: list[str]) -> None:
    """Enqueue with the bulk API, or else with concurrent calls, or else one job at a time."""
    if has_bulk:
        for start in range(0, len(items), BATCH_SIZE):
            reply = application.send_many(items[start : start + BATCH_SIZE])
            if is_async:
                await reply
    elif is_async:
        await asyncio.gather(*(send_each(items[start::CONCURRENT_CALLS]) for start in range(CONCURRENT_CALLS)))
    else:
        await send_each(items)


async def fill() -> object:
    """Run the `fill` role."""
    return await send_all(payloads(count))


async def rates() -> object:
    """Run the `rates` role."""
    await send_all(payloads(CONCURRENT_CALLS))  # Opens the connections.
    found = {}
    for key, send, total in (
        ("single", send_each, count),
        ("bulk", send_all, count * BULK_FACTOR if has_bulk else count),
    ):
        items = payloads(total)
        started = time.perf_counter()
        await send(items)
        found[key] = total / (time.perf_counter() - started)
    return found


async def trickle() -> object:
    """Run the `trickle` role. Nothing else uses the event loop, so the pauses can block it."""
    sent = []
    for item in payloads(count):
        sent.append(time.monotonic_ns())
        await send_each([item])
        while not times[0]:
            time.sleep(SETTLE_S)  # noqa: ASYNC251
        time.sleep(PAUSE_S)  # noqa: ASYNC251
    return sent


async def steady() -> object:
    """Run the `steady` role. Every queue gets the same schedule, and a late call does not shift the later ones."""
    gaps, targets = random.Random(0), random.Random(1)
    sent, due = [], time.monotonic()
    for item in payloads(count):
        due += gaps.expovariate(float(sys.argv[5]))
        send = targets.choice(application.senders)
        time.sleep(max(0, due - time.monotonic()))  # noqa: ASYNC251
        sent.append(time.monotonic_ns())
        send(item)
    return sent


async def main() -> None:
    """Run the requested role."""
    run = {"fill": fill, "rates": rates, "trickle": trickle, "steady": steady}[role]
    async with application.connect() if is_async else nullcontext():
        print(json.dumps(await run()), flush=True)
        os._exit(0)  # Some clients take long to shut down.


if is_async:
    importlib.import_module("uvloop").run(main())
else:
    # Blocking clients may refuse to run in an event loop. With them, the coroutine never suspends and needs none.
    main().send(None)
