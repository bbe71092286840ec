"""The task functions that every queue runs, and the settings that the benchmark passes in the environment.

A payload starts with the job's number. The task writes the time into that slot of a memory-mapped file, which shows
that the job ran, works across threads and processes without a lock, and costs less than a microsecond.
"""

import importlib
import mmap
import os
import time
from pathlib import Path

URL = os.environ["BENCH_URL"]
TASK = os.environ["BENCH_TASK"]
EXECUTOR = os.environ["BENCH_EXECUTOR"]
LANES = int(os.environ["BENCH_LANES"])
DIGITS = 8
IO_S = 0.1 if TASK == "wait" else 0.01
HOLD_S = 3600
STEADY_S = 0.02
STEADY_RESULT = os.environ.get("BENCH_RESULT") or None
LONG_JOB = 8  # The number of the long job in the `neighbor` scenario. The jobs before it run alone.

with Path(os.environ["BENCH_TIMES"]).open("r+b") as file:
    times = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")


def run(payload: str) -> None:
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
    return STEADY_RESULT


def run_work(payload: str) -> None:
    """Do real work, and record its end."""
    work.run()
    run(payload)


def run_and_hold(payload: str) -> None:
    """Do real work, record its end, and keep the slot until the worker is killed."""
    run_work(payload)
    time.sleep(HOLD_S)


def run_neighbor(payload: str) -> None:
    """Record how long the queries take. The long job instead computes until the last job has ended."""
    number = int(payload[:DIGITS])
    if number == LONG_JOB:
        run(payload)
        while not times[-1]:
            highlight.run()
    else:
        times[number] = queries.run()


# An application imports only the libraries that its task uses.
if TASK == "neighbor":
    from work import highlight, queries

    FUNCTION = run_neighbor
elif TASK == "hold":
    work = importlib.import_module("work.receipt")
    FUNCTION = run_and_hold
elif TASK in ("highlight", "thumbnail", "receipt"):
    work = importlib.import_module(f"work.{TASK}")
    FUNCTION = run_work
else:
    FUNCTION = {"sync": run, "io": run_io, "wait": run_io, "steady": run_steady}[TASK]
