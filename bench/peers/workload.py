"""The task functions that every queue runs, and the settings that the benchmark passes in the environment.

A payload starts with the job's number. The task writes the time into that slot of a memory-mapped file, which shows
that the job ran, works across threads and processes without a lock, and costs less than a microsecond.
"""

import mmap
import os
import time
from pathlib import Path

URL = os.environ["BENCH_URL"]
TASK = os.environ["BENCH_TASK"]
LANES = int(os.environ["BENCH_LANES"])
IS_TUNED = os.environ["BENCH_SETTINGS"] == "tuned"
QUEUE_NAMES = os.environ["BENCH_QUEUES"].split()
DIGITS = 8
IO_S = 0.01
STEADY_S = 0.02
STEADY_RESULT = os.environ.get("BENCH_RESULT") or None
RAISES = bool(os.environ.get("BENCH_RAISES"))
BACKOFF_S = 3600  # No retry becomes due during a run.

with Path(os.environ["BENCH_TIMES"]).open("r+b") as file:
    times = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")


def run(payload: str) -> None:
    """Record the call."""
    times[int(payload[:DIGITS])] = time.monotonic_ns()


async def run_async(payload: str) -> None:
    """Record the call."""
    times[int(payload[:DIGITS])] = time.monotonic_ns()


def run_io(payload: str) -> None:
    """Wait as if for a database, and record the call."""
    time.sleep(IO_S)
    run(payload)


def run_steady(payload):
    """Record the start, and wait as if for a few queries. Like most tasks, this one has no annotations."""
    run(payload)
    time.sleep(STEADY_S)
    if RAISES:
        raise ConnectionError(f"Cannot charge order {payload[:DIGITS]}: the gateway did not answer")
    return STEADY_RESULT


def run_with_result(payload: str) -> int:
    """Record the call and return a value to store."""
    run(payload)
    return len(payload)


FUNCTION = {
    "sync": run,
    "process": run,
    "async": run_async,
    "io": run_io,
    "result": run_with_result,
    "steady": run_steady,
}[TASK]
