"""Measure what life-cycle events and OpenTelemetry tracing cost producers and workers.

    python bench/events.py [--json] [--rounds N] [--jobs N]

Enqueues and runs no-op tasks without either, with `events=True` and with tracing, whose spans are all sampled and then
discarded. Variants alternate, and each ratio is the median of the ratios within a round. On a shared machine, CPU time
per job is more reliable than throughput.
"""

import argparse
import asyncio
import json
import statistics
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from opentelemetry.sdk.trace import TracerProvider

from echomq import EchoMQ, Worker
from echomq.observability.opentelemetry import OpenTelemetryMiddleware
from tests.support.servers import RealServer, valkey_server

VARIANTS = ("plain", "events", "tracing")


class Cost(NamedTuple):
    """Jobs per second and the CPU time per job."""

    rate: float
    client_us: float
    server_us: float


def main() -> None:
    """Print the cost of each operation in each variant, and its throughput relative to `plain`."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object at the end")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--jobs", type=int, default=2_000, help="jobs per way of enqueueing")
    options = parser.parse_args()
    with valkey_server() as server:
        orders = [VARIANTS[number % 3 :] + VARIANTS[: number % 3] for number in range(options.rounds)]
        rounds = [{variant: _measure(server, variant, options.jobs) for variant in order} for order in orders]
    results: dict[str, dict[str, float]] = {}
    for operation in rounds[0]["plain"]:
        for variant in VARIANTS:
            cost = Cost(*map(statistics.median, zip(*(costs[variant][operation] for costs in rounds), strict=True)))
            ratio = statistics.median(c[variant][operation].rate / c["plain"][operation].rate for c in rounds)
            results[f"{operation} {variant}"] = {**cost._asdict(), "ratio": ratio}
            print(
                f"{operation:12} {variant:7} {cost.rate:8,.0f} jobs/s   per job: client {cost.client_us:5.1f} us, "
                f"server {cost.server_us:4.1f} us   this/plain {ratio:.2f}"
            )
    if options.json:
        print(json.dumps(results))


def _measure(server: RealServer, variant: str, count: int) -> dict[str, Cost]:
    app = EchoMQ(server.url, queue=variant, events=variant == "events")
    if variant == "tracing":
        app.add_middleware(OpenTelemetryMiddleware(tracer_provider=TracerProvider(shutdown_on_exit=False)))
    costs: dict[str, Cost] = {}

    @app.task(executor="thread")
    def noop(user_id: int, subject: str) -> None: ...

    @contextmanager
    def timed(operation: str, jobs: int) -> Iterator[None]:
        before = _counters(server)
        yield
        seconds, client_s, server_s = (end - start for start, end in zip(before, _counters(server), strict=True))
        costs[operation] = Cost(jobs / seconds, client_s * 1e6 / jobs, server_s * 1e6 / jobs)

    async def work() -> None:
        async with Worker(app) as worker:
            with timed("worker", 2 * count):
                while worker.stats.completed < 2 * count:  # noqa: ASYNC110 - a counter has no event
                    await asyncio.sleep(0.002)

    with app:
        with timed("enqueue", count):
            for number in range(count):
                noop.enqueue(number, "Welcome aboard")
        with timed("enqueue_many", count):
            noop.enqueue_many([(number, "Welcome aboard") for number in range(count)])
        asyncio.run(work())
    return costs


def _counters(server: RealServer) -> tuple[float, float, float]:
    """Return the wall time, and the client's and server's CPU seconds."""
    rows = dict(line.split(":", 1) for line in server.execute("INFO", "cpu").decode().split("\r\n") if ":" in line)
    return time.perf_counter(), time.process_time(), float(rows["used_cpu_sys"]) + float(rows["used_cpu_user"])


if __name__ == "__main__":
    main()
