"""Check that workers reach a rate limit without exceeding it, and that a concurrency limit costs little.

    python bench/rate_limit.py [--json] [--module] [--seconds N] [--rates 10/s,100/s,1000/s]
    python bench/rate_limit.py --concurrency [--json] [--module] [--seconds N] [--rounds N]

Each rate is measured with ten worker processes, as the limit of a queue and as the default limit of its only lane.
Tasks record when they start, and a busy machine can still bunch them up a little.
`peak` is the fullest period divided by the count. `reached` is the average rate divided by the limit.
The exit status is 1 if `reached` is not between 0.95 and 1 (plus the initial burst).

With `--concurrency`, two default workers drain jobs of 5 ms under a limit that equals their 20 slots. The result is the
median throughput relative to no limit, and the exit status is 1 if it is below 0.8.
"""

import argparse
import asyncio
import json
import multiprocessing
import statistics
import sys
import time
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from echomq import EchoMQ, Rate, Task, Worker, WorkerOptions
from tests.support.servers import built_module, valkey_server

WORKERS = 10
CONCURRENCY_WORKERS = 2
JOB_S = 0.005
QUEUE = "bench"


def define(app: EchoMQ) -> Task[[], float]:
    """Register the task, which returns its start time."""

    @app.task(name="now", queue=QUEUE)
    async def now() -> float:
        return time.monotonic()

    return now


def define_sleep(app: EchoMQ) -> Task[[], None]:
    """Register the task for concurrency limits. It has no result, so nobody waits for its acknowledgement."""

    @app.task(name="sleep", queue=QUEUE, executor="thread")
    def sleep() -> None:
        time.sleep(JOB_S)

    return sleep


def work(url: str) -> None:
    """Run a worker until the process is killed."""
    app = EchoMQ(url)
    define(app)
    define_sleep(app)
    asyncio.run(Worker(app, QUEUE).arun())


def measure(app: EchoMQ, task: Task[[], float], rate: Rate, lane: str | None, seconds: float) -> dict[str, float]:
    """Run a backlog that lasts for `seconds` at the rate."""
    jobs, period_s = app.jobs(QUEUE), rate.period_ms / 1000
    jobs.pause()
    jobs.set_limits(rate=None if lane else rate, lane_rate=rate if lane else None)
    handles = task.options(lane=lane).enqueue_many([()] * round(seconds * rate.count / period_s))
    jobs.resume()
    handles[-1].result()
    starts = sorted(handle.result() for handle in handles)
    peak = max(bisect_left(starts, start + period_s) - index for index, start in enumerate(starts))
    reached = (len(starts) - 1) / (starts[-1] - starts[0]) * period_s
    return {"peak": round(peak / rate.count, 3), "reached": round(reached / rate.count, 3)}


def measure_drain(app: EchoMQ, task: Task[[], None], limit: str, seconds: float) -> float:
    """Return the jobs per second under one kind of concurrency limit."""
    jobs, slots = app.jobs(QUEUE), CONCURRENCY_WORKERS * WorkerOptions().concurrency
    jobs.pause()
    jobs.set_limits(
        concurrency=slots if limit == "queue" else None, lane_concurrency=slots if limit == "lane_default" else None
    )
    app.lanes(QUEUE).set_limits("acme", concurrency=slots if limit == "lane" else None)
    count = round(seconds * slots / JOB_S)
    last = task.options(lane="acme").enqueue_many([()] * count)[-1]
    started = time.monotonic()
    jobs.resume()
    last.result()
    return count / (time.monotonic() - started)


@contextmanager
def running_workers(app: EchoMQ, url: str, count: int) -> Iterator[None]:
    """Run worker processes with default options."""
    workers = [multiprocessing.Process(target=work, args=(url,), daemon=True) for _ in range(count)]
    try:
        for worker in workers:
            worker.start()
        while len(app.inspector().workers()) < count:
            if not all(worker.is_alive() for worker in workers):
                sys.exit("A worker failed to start.")
            time.sleep(0.1)
        yield
    finally:
        for worker in workers:
            worker.kill()


def check_rates(app: EchoMQ, url: str, options: argparse.Namespace) -> tuple[dict[str, float], bool]:
    """Return the worst results of all rates, and whether they pass."""
    task, results = define(app), []
    with running_workers(app, url, WORKERS):
        for rate in map(Rate.parse, options.rates.split(",")):
            for lane in (None, "acme"):
                results.append(measure(app, task, rate, lane, options.seconds or 5))
                print(f"{rate!s:>10} {'lane' if lane else 'queue':<6}", results[-1], flush=True)
    reached = [result["reached"] for result in results]
    summary = {"peak": max(result["peak"] for result in results), "reached": min(reached)}
    return summary, 0.95 <= min(reached) <= max(reached) <= 1.01


def check_concurrency(app: EchoMQ, url: str, options: argparse.Namespace) -> tuple[dict[str, float], bool]:
    """Return the relative throughput under each kind of limit, and whether they all pass."""
    task = define_sleep(app)
    rates: dict[str, list[float]] = {"none": [], "queue": [], "lane": [], "lane_default": []}
    with running_workers(app, url, CONCURRENCY_WORKERS):
        for _ in range(options.rounds):
            for limit, samples in rates.items():
                samples.append(measure_drain(app, task, limit, options.seconds or 1))
    medians = {limit: statistics.median(samples) for limit, samples in rates.items()}
    ratios = {limit: round(rate / medians["none"], 3) for limit, rate in medians.items()}
    for limit, rate in medians.items():
        print(f"{limit:>12} {rate:7,.0f} jobs/s {ratios[limit]:6.2f}")
    return ratios, min(ratios.values()) >= 0.8


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--module", action="store_true", help="load the native module")
    parser.add_argument("--concurrency", action="store_true", help="measure concurrency limits instead of rates")
    parser.add_argument("--seconds", type=float, help="the length of a run (default: 5, or 1 with --concurrency)")
    parser.add_argument("--rounds", type=int, default=3, help="the runs of each concurrency limit")
    parser.add_argument("--rates", default="10/s,100/s,1000/s")
    options = parser.parse_args()
    arguments = ("--loadmodule", str(built_module())) if options.module else ()
    with valkey_server(*arguments) as server, EchoMQ(server.url) as app:
        summary, passes = (check_concurrency if options.concurrency else check_rates)(app, server.url, options)
    if options.json:
        print(json.dumps(summary))
    sys.exit(not passes)


if __name__ == "__main__":
    main()
