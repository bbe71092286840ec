"""Measure what Valkey Cluster and sharding cost the client, and how evenly a sharded queue loads three primaries.

    python bench/cluster.py [--json] [--rounds N] [--scale X] [--shards N] [--module]

Each workload enqueues and processes no-op tasks in four layouts: an unsharded and a sharded queue, each on a standalone
server and on a cluster, all over TCP. The cost of a job is this process's CPU time for enqueueing, running and
acknowledging it. Layouts alternate, and each ratio is the median of the ratios within a round.

The final figures are those of the worst workload. `cluster_vs_standalone` compares the sharded queue on the cluster
with the unsharded one on the standalone server, so it includes the cost of both routing and sharding.
"""

import argparse
import asyncio
import gc
import json
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from echomq import EchoMQ, Task, Worker, WorkerOptions
from tests.support.servers import RealServer, built_module, valkey_server
from tests.support.topologies import cluster_deployment

JOBS = {"default": 3_000, "steady": 1_500, "tuned": 30_000}
"""The workloads and their jobs per run.

- default: `def` tasks, enqueued one at a time from sync code, then drained by a worker with default settings.
- steady: the same tasks and settings, but enqueued at `STEADY_RATE` while the worker runs, so no backlog forms.
- tuned: `async def` tasks, enqueued 1,000 at a time, then drained with a concurrency of 1,000.
"""

STEADY_RATE = 500
TUNED_CONCURRENCY = 1_000
BASELINE, ROUTED, SHARDED, BOTH = LAYOUTS = ("standalone", "cluster", "standalone sharded", "cluster sharded")

_queue_numbers = count()


class Layout(NamedTuple):
    """Where a queue is stored."""

    url: str
    servers: Sequence[RealServer]
    shards: int


class Cost(NamedTuple):
    """The CPU time per job, and the fraction of the servers' time that the busiest one used."""

    client_us: float
    server_us: float
    busiest_share: float


def main() -> None:
    """Print the cost of each workload in each layout, and the efficiency of the cluster relative to standalone."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object at the end")
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--scale", type=float, default=1, help="multiplies the number of jobs per run")
    parser.add_argument("--shards", type=int, default=12)
    parser.add_argument("--module", action="store_true", help="load the native module")
    parser.add_argument("--workload", choices=JOBS, action="append", help="run only this workload")
    options = parser.parse_args()
    module = built_module() if options.module else None
    if options.module and module is None:
        parser.error("the native module needs a C compiler")

    ratios, shares = [], []
    with (
        valkey_server(*(("--loadmodule", module) if module else ()), tcp=True) as server,
        cluster_deployment(module=module, failure_timeout_ms=15_000) as cluster,
    ):
        url = server.tcp_url
        layouts = {
            BASELINE: Layout(url, [server], 1),
            ROUTED: Layout(cluster.url, cluster.servers, 1),
            SHARDED: Layout(url, [server], options.shards),
            BOTH: Layout(cluster.url, cluster.servers, options.shards),
        }
        for workload in options.workload or JOBS:
            jobs = round(JOBS[workload] * options.scale)
            ratio, share = _report(workload, _loop_runner()(_compare(layouts, workload, jobs, options.rounds)))
            ratios.append(ratio)
            shares.append(share)
    if options.json:
        print(json.dumps({"cluster_vs_standalone": round(min(ratios), 3), "busiest_node_share": round(max(shares), 3)}))


def _report(workload: str, rounds: list[dict[str, Cost]]) -> tuple[float, float]:
    """Print one workload, and return the efficiency and the busiest node's share of the sharded cluster queue."""

    def efficiency(name: str, baseline: str) -> float:
        return statistics.median(costs[baseline].client_us / costs[name].client_us for costs in rounds)

    medians = {
        name: Cost(*map(statistics.median, zip(*(costs[name] for costs in rounds), strict=True))) for name in LAYOUTS
    }
    for name, cost in medians.items():
        line = f"{workload:8} {name:19} per job: client {cost.client_us:6.1f} us, server {cost.server_us:5.1f} us"
        line += f"   vs standalone {efficiency(name, BASELINE):.2f}"
        if name == BOTH:
            line += f", vs standalone sharded {efficiency(BOTH, SHARDED):.2f}, busiest node {cost.busiest_share:.2f}"
        print(line, flush=True)
    return efficiency(BOTH, BASELINE), medians[BOTH].busiest_share


def _loop_runner() -> Callable[..., list[dict[str, Cost]]]:
    try:
        import uvloop  # noqa: PLC0415 - optional
    except ImportError:
        return asyncio.run
    return uvloop.run


async def _compare(layouts: dict[str, Layout], workload: str, jobs: int, rounds: int) -> list[dict[str, Cost]]:
    for layout in layouts.values():  # Load the scripts and warm up the interpreter.
        await _measure(layout, workload, max(1, jobs // 10))
    orders = [LAYOUTS[number % 4 :] + LAYOUTS[: number % 4] for number in range(rounds)]
    return [{name: await _measure(layouts[name], workload, jobs) for name in order} for order in orders]


async def _measure(layout: Layout, workload: str, jobs: int) -> Cost:
    """Return the cost of one run, which includes starting the worker and opening its connections."""
    queue = f"bench{next(_queue_numbers)}"  # A new name lands on other slots, so no lucky placement decides the result.
    app = EchoMQ(layout.url, queue=queue, shards={queue: layout.shards})

    def sync_noop(user_id: int, subject: str) -> None: ...

    async def async_noop(user_id: int, subject: str) -> None: ...

    is_tuned = workload == "tuned"
    task: Task[..., Any] = app.task(async_noop) if is_tuned else app.task(executor="thread")(sync_noop)
    worker = Worker(app, options=WorkerOptions(concurrency=TUNED_CONCURRENCY) if is_tuned else WorkerOptions())
    async with app:
        gc.collect()
        servers_before, client_before = _server_seconds(layout), time.process_time()
        if is_tuned:
            for start in range(0, jobs, 1_000):
                await task.aenqueue_many([(number, "Welcome") for number in range(start, min(jobs, start + 1_000))])
        elif workload == "default":
            await asyncio.to_thread(_enqueue_one_by_one, task, jobs, 0)
        async with worker:
            if workload == "steady":
                await asyncio.to_thread(_enqueue_one_by_one, task, jobs, 1 / STEADY_RATE)
            while worker.stats.completed < jobs:  # noqa: ASYNC110 - a counter has no event
                await asyncio.sleep(0.01)
            client_s = time.process_time() - client_before
            servers_s = [end - start for start, end in zip(servers_before, _server_seconds(layout), strict=True)]
    for server in layout.servers:
        server.execute("FLUSHALL")
    return Cost(client_s * 1e6 / jobs, sum(servers_s) * 1e6 / jobs, max(servers_s) / sum(servers_s))


def _enqueue_one_by_one(task: Task[..., Any], jobs: int, interval_s: float) -> None:
    started_s = time.monotonic()
    for number in range(jobs):
        if (delay_s := started_s + number * interval_s - time.monotonic()) > 0:
            time.sleep(delay_s)
        task.enqueue(number, "Welcome")


def _server_seconds(layout: Layout) -> list[float]:
    """Return the CPU time that each server has used."""
    seconds = []
    for server in layout.servers:
        rows = dict(line.split(":", 1) for line in server.execute("INFO", "cpu").decode().splitlines() if ":" in line)
        seconds.append(float(rows["used_cpu_sys"]) + float(rows["used_cpu_user"]))
    return seconds


if __name__ == "__main__":
    main()
