"""Measure what the job history costs a worker and the server.

    python bench/history.py [--json] [--rounds N] [--jobs N]

Runs no-op tasks with the default history, which is full, and with `history=False`. A third variant also drops the
receipts, which users cannot do, to show the cost of all bookkeeping. Variants alternate, and each ratio is the median
of the ratios within a round. On a shared machine, CPU time per job is more reliable than throughput.
"""

import argparse
import asyncio
import json
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from echomq import EchoMQ, Worker, WorkerOptions
from echomq.engine.tasks.definition import DEFAULT_RESULT_TTL_MS
from echomq.protocol.retention.records import HistoryLimits
from tests.support.servers import RealServer, built_module, valkey_server

VARIANTS = ("on", "off", "no receipts")
TUNED_CONCURRENCY = 1000


class Cost(NamedTuple):
    """Jobs per second and the CPU time per job."""

    rate: float
    client_us: float
    server_us: float


def main() -> None:
    """Print the throughput and CPU time of each variant, and the throughput of `on` relative to it."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object at the end")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--jobs", type=int, default=5_000, help="sync jobs per run; async runs have six times as many")
    options = parser.parse_args()
    module = built_module()
    results: dict[str, dict[str, float]] = {}
    for server_name, arguments in {"lua": (), **({"module": ("--loadmodule", module)} if module else {})}.items():
        with valkey_server(*arguments) as server:
            for kind, count in (("sync", options.jobs), ("async", 6 * options.jobs)):
                rounds = _loop_runner()(_compare(server, kind, count, options.rounds))
                for variant in VARIANTS:
                    cost = Cost(*map(statistics.median, zip(*(costs[variant] for costs in rounds), strict=True)))
                    ratio = statistics.median(costs["on"].rate / costs[variant].rate for costs in rounds)
                    results[f"{server_name} {kind} {variant}"] = {**cost._asdict(), "ratio": ratio}
                    print(
                        f"{server_name:6} {kind:5} {variant:11} {cost.rate:7,.0f} jobs/s   per job: client "
                        f"{cost.client_us:5.1f} us, server {cost.server_us:4.1f} us   on/this {ratio:.3f}"
                    )
    if options.json:
        print(json.dumps(results))


def _loop_runner() -> Callable[..., list[dict[str, Cost]]]:
    try:
        import uvloop  # noqa: PLC0415 - optional
    except ImportError:
        return asyncio.run
    return uvloop.run


async def _compare(server: RealServer, kind: str, count: int, rounds: int) -> list[dict[str, Cost]]:
    await _measure(server, kind, "on", HistoryLimits().max_jobs)  # Fill the history, so that every write drops jobs.
    orders = [VARIANTS[number % 3 :] + VARIANTS[: number % 3] for number in range(rounds)]
    return [{variant: await _measure(server, kind, variant, count) for variant in order} for order in orders]


async def _measure(server: RealServer, kind: str, variant: str, count: int) -> Cost:
    app = EchoMQ(server.url, queue=f"{kind}-{variant.replace(' ', '-')}", history=variant == "on")

    def sync_noop(user_id: int, subject: str) -> None: ...

    async def async_noop(user_id: int, subject: str) -> None: ...

    task = app.task(executor="thread")(sync_noop) if kind == "sync" else app.task(async_noop)
    worker = Worker(app, options=WorkerOptions() if kind == "sync" else WorkerOptions(concurrency=TUNED_CONCURRENCY))
    receipt_ttl_ms = 0 if variant == "no receipts" else DEFAULT_RESULT_TTL_MS
    with patch("echomq.features.history.worker.DEFAULT_RESULT_TTL_MS", receipt_ttl_ms):
        async with app:
            await task.aenqueue_many([(number, "Welcome aboard") for number in range(count)])
            before = _counters(server)
            async with worker:
                while worker.stats.completed < count:  # noqa: ASYNC110 - a counter has no event
                    await asyncio.sleep(0.002)
                after = _counters(server)
    seconds, client_s, server_s = (end - start for start, end in zip(before, after, strict=True))
    return Cost(count / seconds, client_s * 1e6 / count, server_s * 1e6 / count)


def _counters(server: RealServer) -> tuple[float, float, float]:
    """Return the wall time, and the client's and server's CPU seconds."""
    rows = dict(line.split(":", 1) for line in server.execute("INFO", "cpu").decode().split("\r\n") if ":" in line)
    return time.perf_counter(), time.process_time(), float(rows["used_cpu_sys"]) + float(rows["used_cpu_user"])


if __name__ == "__main__":
    main()
