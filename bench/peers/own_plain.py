"""A task that uses no optional feature, for `bench/overhead.py`. Arguments: the URL, the mode and the number of jobs.

It also runs on older checkouts, so it must keep to the API that those have.
"""

import itertools
import sys
import threading
import time

from echomq import EchoMQ, Worker

STEADY_RATE = 1_000

app = EchoMQ(sys.argv[1])
jobs, numbers, is_done = int(sys.argv[3]), itertools.count(1), threading.Event()


@app.task(name="noop")
def noop(user_id: int) -> None:
    """Count the job."""
    if next(numbers) == jobs:
        is_done.set()


def drain() -> float:
    """Return the seconds that a worker takes to run a backlog."""
    noop.enqueue_many([(number,) for number in range(jobs)])
    started = time.perf_counter()
    with Worker(app):
        is_done.wait()
        return time.perf_counter() - started


def steady() -> float:
    """Return the CPU seconds for enqueueing and running jobs that arrive one at a time."""
    with Worker(app):
        started, started_cpu = time.perf_counter(), time.process_time()
        for number in range(jobs):
            time.sleep(max(started + number / STEADY_RATE - time.perf_counter(), 0))
            noop.enqueue(number)
        is_done.wait()
        return time.process_time() - started_cpu


if __name__ == "__main__":
    with app:
        print(steady() if sys.argv[2] == "steady" else drain())
