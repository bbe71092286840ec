"""A worker for `test_limit_kills.py`. Its tasks append their events to a file."""

import asyncio
import json
import os
import sys

from echomq import Context, Limit, Retry
from tests.faults.worker.task_samples import app, main

CONCURRENCY = 2


def record(log: str, ctx: Context, event: str, key: str, number: int) -> None:
    """Append one line. A write of this size is atomic, so the file shows the order of all events."""
    with open(log, "ab", buffering=0) as file:  # noqa: PTH123
        file.write(json.dumps([event, os.getpid(), key, number, ctx.token]).encode() + b"\n")


async def work(ctx: Context, log: str, key: str, number: int) -> None:
    record(log, ctx, "start", key, number)
    await asyncio.sleep(0.01)  # The work that a kill interrupts.
    if number % 4 == 1 and ctx.retries == 0:
        record(log, ctx, "fail", key, number)
        raise Retry(0.02)
    record(log, ctx, "end", key, number)


app.task(name="in_order", limit=Limit(ordered=True, key="key"))(work)
app.task(name="bounded", limit=Limit(concurrency=CONCURRENCY, key="key"))(work)

if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2], json.loads(sys.argv[3])))
