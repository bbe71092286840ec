"""Ordinary jobs with default settings, for `bench/workflows.py`. It also runs on the code from before workflows.

Reads one workload name per line, and answers each with the number of seconds that it took.
"""

import asyncio
import itertools
import sys
import time

from echomq import EchoMQ, Worker

url, size = sys.argv[1:]
count = int(size)
app = EchoMQ(url)


@app.task(name="noop")
def noop(user_id: int) -> None:
    """Do nothing."""


def enqueue(lanes: list[str | None]) -> None:
    """Enqueue jobs one call at a time, as a web application does."""
    tasks = itertools.cycle([noop.options(lane=lane) for lane in lanes])
    for number in range(count):
        next(tasks).enqueue(number)


async def work() -> float:
    """Run the jobs, and return how long that took without the shutdown."""
    start = time.perf_counter()
    async with app, Worker(app) as worker:
        while worker.stats.completed < count:  # noqa: ASYNC110 - a counter has no event
            await asyncio.sleep(0.002)
        return time.perf_counter() - start


for line in sys.stdin:
    action, layout = line.split()
    if action == "work":
        print(asyncio.run(work()), flush=True)
    else:
        with app:
            started = time.perf_counter()
            enqueue([None] if layout == "flat" else [f"tenant-{number}" for number in range(100)])
            print(time.perf_counter() - started, flush=True)
