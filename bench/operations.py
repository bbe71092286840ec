"""Measure what searching for jobs and limiting them costs.

`tag_lookup_growth` is the time of a tag lookup in a large queue divided by that in one of 1,000 jobs. `scan_vs_fetch`
is the time of an argument search divided by that of listing the same jobs and pipelining HGET for their payloads.
`blocked_keys_cost` is the time for a backlog beside blocked jobs, ten per key, divided by that in a queue without any.
"""

import argparse
import itertools
import json
import logging
import socket
import statistics
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import hiredis

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))


from echomq import EchoMQ, Fail, JobFilter, Limit, Worker
from echomq.protocol.keys import QueueKeys
from tests.support.servers import RealServer, valkey_server

SMALL_QUEUE = 1_000
BATCH_SIZE = 1_000
LOOKUPS = 300
ROUNDS = 5
JOBS_PER_KEY = 10


def fill(app: EchoMQ, queue: str, count: int, *, tagged: bool) -> None:
    """Enqueue one job for each order number below `count`."""

    @app.task(name=f"{queue}.charge", queue=queue, tags=["order:{order_id}"] if tagged else [])
    def charge(order_id: int, email: str, items: list[dict[str, str]]) -> None: ...

    for start in range(0, count, 10 * BATCH_SIZE):
        orders = range(start, min(start + 10 * BATCH_SIZE, count))
        calls = [(n, f"customer{n % 9973}@example.com", [{"sku": f"SKU-{n % 317}", "size": "M"}]) for n in orders]
        charge.enqueue_many(calls)


def seconds(operation: Callable[..., object], *args: object) -> float:
    """Return how long one call takes."""
    started = time.perf_counter()
    operation(*args)
    return time.perf_counter() - started


def find_one(app: EchoMQ, job_filter: JobFilter) -> None:
    """Search to the end, and check that there is exactly one match."""
    page = app.inspector().jobs(job_filter)
    assert (len(page.jobs), page.is_complete) == (1, True), page


def tag_lookup_growth(options: argparse.Namespace) -> float:
    """Alternate between lookups in a small and a large queue, which are on servers of their own."""
    with valkey_server() as first, valkey_server() as second, EchoMQ(first.url) as small, EchoMQ(second.url) as large:
        sizes = {small: SMALL_QUEUE, large: options.tagged_jobs}
        times: dict[EchoMQ, list[float]] = {app: [] for app in sizes}
        for app, size in sizes.items():
            fill(app, "orders", size, tagged=True)
        for number in range(LOOKUPS):
            for app, size in sizes.items():
                times[app].append(seconds(find_one, app, JobFilter(tags=[f"order:{number * size // LOOKUPS}"])))
    small_s, large_s = map(statistics.median, times.values())
    report(
        f"tag lookup: {small_s * 1000:.2f} ms among {SMALL_QUEUE:,} jobs, {large_s * 1000:.2f} ms in the large queue"
    )
    return large_s / small_s


def fetch_payloads(server: RealServer, keys: QueueKeys, count: int) -> None:
    """List the pending jobs and read their payloads, with nothing but a socket and hiredis."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(server.unix_path))
        reader, prefix = hiredis.Reader(), keys.base + b"job:"

        def receive() -> Any:
            while (reply := reader.gets()) is False:
                reader.feed(connection.recv(1 << 20))
            return reply

        for start in range(0, count, BATCH_SIZE):
            connection.sendall(hiredis.pack_command((b"ZRANGE", keys.pending, start, start + BATCH_SIZE - 1)))
            reads = [hiredis.pack_command((b"HGET", prefix + job_id, b"payload")) for job_id in receive()]
            connection.sendall(b"".join(reads))
            assert all([receive() for _ in reads])  # noqa: C419 - every reply has to be read


def scan_vs_fetch(options: argparse.Namespace) -> float:
    """Alternate between searching a queue for one order and fetching all of its payloads."""
    count = options.scanned_jobs
    with valkey_server() as server, EchoMQ(server.url) as app:
        fill(app, "orders", count, tagged=False)
        wanted, keys = JobFilter(args={"order_id": count * 2 // 3}), app.jobs("orders").keys
        rounds = [(seconds(find_one, app, wanted), seconds(fetch_payloads, server, keys, count)) for _ in range(ROUNDS)]
    scan_s, fetch_s = map(statistics.median, zip(*rounds, strict=True))
    report(f"{count:,} jobs: argument search {scan_s * 1000:.0f} ms, pipelined reads {fetch_s * 1000:.0f} ms")
    return scan_s / fetch_s


def block_jobs(app: EchoMQ, count: int) -> None:
    """Leave `count` jobs blocked behind the dead first jobs of their keys."""

    @app.task(name="ship", limit=Limit(ordered=True, key="order_id"), executor="thread")
    def ship(order_id: int) -> None:
        raise Fail("no such order")

    logging.disable(logging.ERROR)
    keys = count // JOBS_PER_KEY
    ship.enqueue_many([(key,) for _ in range(JOBS_PER_KEY + 1) for key in range(keys)])
    with Worker(app):
        while ((info := app.inspector().queue_info("default")).blocked, info.dead) != (keys * JOBS_PER_KEY, keys):
            time.sleep(0.1)
    logging.disable(logging.NOTSET)


def make_drain(app: EchoMQ, count: int) -> Callable[[], float]:
    """Return a function that times a worker on `count` jobs of a task without a limit."""
    numbers, is_done = itertools.count(1), threading.Event()

    @app.task(name="noop", executor="thread")
    def noop() -> None:
        if next(numbers) % count == 0:
            is_done.set()

    def drain() -> float:
        is_done.clear()
        noop.enqueue_many([()] * count)
        started = time.perf_counter()
        with Worker(app):
            is_done.wait()
            return time.perf_counter() - started

    return drain


def blocked_keys_cost(options: argparse.Namespace) -> float:
    """Alternate between draining a queue that also has blocked jobs and one that does not, on servers of their own."""
    count = options.blocked_jobs // 2
    with valkey_server() as first, valkey_server() as second, EchoMQ(first.url) as busy, EchoMQ(second.url) as empty:
        drains = [make_drain(app, count) for app in (busy, empty)]
        block_jobs(busy, options.blocked_jobs)
        rounds = [[drain() for drain in drains] for _ in range(ROUNDS)]
    busy_s, empty_s = map(statistics.median, zip(*rounds, strict=True))
    report(f"{count / busy_s:,.0f} jobs/s beside {options.blocked_jobs:,} blocked jobs, {count / empty_s:,.0f} without")
    return busy_s / empty_s


PARTS: dict[str, Callable[[argparse.Namespace], float]] = {
    "tag_lookup_growth": tag_lookup_growth,
    "scan_vs_fetch": scan_vs_fetch,
    "blocked_keys_cost": blocked_keys_cost,
}


def report(line: str) -> None:
    """Print a detail of a measurement."""
    print(line, file=sys.stderr, flush=True)


def main() -> None:
    """Run the selected measurements."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS), help="the measurements to run")
    parser.add_argument("--tagged-jobs", type=int, default=1_000_000, help="the size of the large queue with tags")
    parser.add_argument("--scanned-jobs", type=int, default=100_000, help="the size of the queue to search")
    parser.add_argument("--blocked-jobs", type=int, default=100_000, help="the number of blocked jobs")
    parser.add_argument("--json", action="store_true", help="end with the results as one JSON object")
    options = parser.parse_args()
    results = {name: round(PARTS[name](options), 3) for name in options.only}
    print(json.dumps(results) if options.json else "\n".join(f"{name:20} {value}" for name, value in results.items()))


if __name__ == "__main__":
    main()
