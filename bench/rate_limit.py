"""Check that ten worker processes stay under a rate limit and reach 95% of it.

    python bench/rate_limit.py [--json] [--module] [--seconds N] [--rates 10/s,100/s,1000/s]

Each rate is measured as the limit of a queue and as the default limit of its only lane, with default worker options.
Tasks record when they start, which is slightly after the claim that the limit applies to, so a busy machine can bunch
them up. `peak` is the fullest period divided by the count. `reached` is the average rate divided by the limit.
The exit status is 1 if `reached` is not between 0.95 and 1 (plus the initial burst).
"""

import argparse
import asyncio
import json
import multiprocessing
import sys
import time
from bisect import bisect_left
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from echomq import EchoMQ, Rate, Task, Worker
from tests.support.servers import built_module, valkey_server

WORKERS = 10
QUEUE = "bench"


def define(app: EchoMQ) -> Task[[], float]:
    """Register the task, which returns its start time."""

    @app.task(name="now", queue=QUEUE)
    async def now() -> float:
        return time.monotonic()

    return now


def work(url: str) -> None:
    """Run a worker until the process is killed."""
    app = EchoMQ(url)
    define(app)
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


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--module", action="store_true", help="load the native module")
    parser.add_argument("--seconds", type=float, default=5)
    parser.add_argument("--rates", default="10/s,100/s,1000/s")
    options = parser.parse_args()
    arguments = ("--loadmodule", str(built_module())) if options.module else ()
    results = []
    with valkey_server(*arguments) as server, EchoMQ(server.url) as app:
        task = define(app)
        workers = [multiprocessing.Process(target=work, args=(server.url,), daemon=True) for _ in range(WORKERS)]
        try:
            for worker in workers:
                worker.start()
            while len(app.inspector().workers()) < WORKERS:
                time.sleep(0.1)
            for rate in map(Rate.parse, options.rates.split(",")):
                for lane in (None, "acme"):
                    results.append(measure(app, task, rate, lane, options.seconds))
                    print(f"{rate!s:>10} {'lane' if lane else 'queue':<6}", results[-1], flush=True)
        finally:
            for worker in workers:
                worker.kill()
    reached = [result["reached"] for result in results]
    if options.json:
        print(json.dumps({"peak": max(result["peak"] for result in results), "reached": min(reached)}))
    sys.exit(not 0.95 <= min(reached) <= max(reached) <= 1.01)


if __name__ == "__main__":
    main()
