"""Measure enqueues and a worker at each durability level, relative to the memory level.

    python bench/durability.py [--json] [--rounds N] [--seconds S] [--level default|fsync|replicated]

`fsync` runs against a server with `appendfsync always`, which also slows down its memory-level baseline, and
`default` and `replicated` against a primary with one replica on loopback.
Each ratio is the median of the ratios within a round.
The worker is a process with the default options, and runs a `def` task that only reads the clock.
"""

import argparse
import asyncio
import json
import multiprocessing
import statistics
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from echomq import EchoMQ, Task, Worker
from echomq.connector.options import DURABILITY_VARIABLE
from tests.support.servers import RealServer, valkey_server
from tests.support.topologies import wait_until

WORKLOADS = (("threads", 1), ("threads", 32), ("tasks", 1), ("tasks", 256))
LEVELS = ("default", "fsync", "replicated")
PAYLOAD = b"x" * 100
SINGLE_JOBS = 100
BACKLOG = 5_000


def main() -> None:
    """Print the throughput of each level and workload, its ratio to the memory level, and the jobs per wait."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object at the end")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=0.5, help="duration of one run")
    parser.add_argument("--level", choices=LEVELS, help="measure only this level")
    options = parser.parse_args()
    results: dict[str, dict[str, float]] = {}
    for level in [options.level] if options.level else LEVELS:
        with _server(level) as server:
            for kind, callers in WORKLOADS:
                rounds = [
                    [_measure(server, variant, kind, callers, options.seconds) for variant in (level, None)]
                    for _ in range(options.rounds)
                ]
                rate, per_wait = map(statistics.median, zip(*(durable for durable, _ in rounds), strict=True))
                ratio = statistics.median(durable[0] / memory[0] for durable, memory in rounds)
                results[f"{level} {callers} {kind}"] = {"rate": rate, "vs_memory": ratio, "jobs_per_wait": per_wait}
                print(
                    f"{level:10} {callers:3} {kind:7} {rate:7,.0f} jobs/s   {ratio:.2f} of memory   "
                    f"{per_wait:5.1f} jobs per wait"
                )
            pairs = [[_measure_worker(server, variant) for variant in (level, None)] for _ in range(options.rounds)]
            for name in pairs[0][0]:
                value = statistics.median(durable[name] for durable, _ in pairs)
                ratio = statistics.median(durable[name] / memory[name] for durable, memory in pairs)
                results[f"{level} {name}"] = {"value": value, "vs_memory": ratio}
                print(f"{level:10} {name:20} {value:9,.2f}   {ratio:.2f} of memory")
    if options.json:
        print(json.dumps(results))


@contextmanager
def _server(level: str) -> Iterator[RealServer]:
    if level == "fsync":
        with valkey_server("--appendfsync", "always", persistent=True, tcp=True) as server:
            yield server
        return
    with (
        valkey_server("--repl-diskless-sync-delay", "0", tcp=True) as server,
        valkey_server("--replicaof", "127.0.0.1", str(server.port)),
    ):
        wait_until(lambda: b"state=online" in server.execute("INFO", "replication"), "the replica")
        yield server


def _create_app(url: str, level: str | None) -> EchoMQ:
    return EchoMQ(url, environ={} if level == "default" else {DURABILITY_VARIABLE: level or "memory"})


def _measure(server: RealServer, level: str | None, kind: str, callers: int, seconds: float) -> tuple[float, float]:
    """Return the jobs per second and the jobs per wait."""
    with _create_app(server.tcp_url, level) as app:
        app.jobs("bench").enqueue(PAYLOAD)  # Connects.
        server.execute("CONFIG", "RESETSTAT")
        started = time.monotonic()
        if kind == "tasks":
            count = asyncio.run(_run_tasks(app, callers, started + seconds))
        else:
            with ThreadPoolExecutor(callers) as pool:
                count = sum(pool.map(_run_thread, [app] * callers, [started + seconds] * callers))
        elapsed = time.monotonic() - started
    stats = server.execute("INFO", "commandstats").partition(b"cmdstat_wait")[2]
    waits = int(stats.partition(b"calls=")[2].partition(b",")[0] or 1)
    server.execute("FLUSHALL")
    return count / elapsed, count / waits


def _measure_worker(server: RealServer, level: str | None) -> dict[str, float]:
    """Return the median latencies of jobs that find the worker idle, and the rate at which it drains a backlog."""
    worker = multiprocessing.get_context("spawn").Process(target=_run_worker, args=(server.tcp_url, level))
    worker.start()
    try:
        with _create_app(server.tcp_url, level) as app:
            task, jobs = _define_task(app), app.jobs("bench")
            task.enqueue().result(timeout=60)
            enqueue_s, start_s = [], []
            for _ in range(SINGLE_JOBS):
                time.sleep(0.005)
                before = time.monotonic()
                handle = task.enqueue()
                enqueue_s.append(time.monotonic() - before)
                start_s.append(handle.result(timeout=60) - before)
            jobs.pause()
            task.enqueue_many([()] * BACKLOG)
            before = time.monotonic()
            jobs.resume()
            while any(jobs.counts(["pending", "active"]).by_name.values()):
                time.sleep(0.01)
            rate = BACKLOG / (time.monotonic() - before)
    finally:
        worker.kill()
        worker.join()
    server.execute("FLUSHALL")
    return {
        "enqueue ms": 1000 * statistics.median(enqueue_s),
        "enqueue to start ms": 1000 * statistics.median(start_s),
        "worker jobs/s": rate,
    }


def _define_task(app: EchoMQ) -> Task[[], float]:
    @app.task(queue="bench", name="read_clock", executor="thread")
    def read_clock() -> float:
        return time.monotonic()

    return read_clock


def _run_worker(url: str, level: str | None) -> None:
    app = _create_app(url, level)
    _define_task(app)
    asyncio.run(Worker(app, ["bench"]).arun())


def _run_thread(app: EchoMQ, deadline: float) -> int:
    jobs, count = app.jobs("bench"), 0
    while time.monotonic() < deadline:
        jobs.enqueue(PAYLOAD)
        count += 1
    return count


async def _run_tasks(app: EchoMQ, callers: int, deadline: float) -> int:
    jobs = app.ajobs("bench")

    async def run() -> int:
        count = 0
        while time.monotonic() < deadline:
            await jobs.enqueue(PAYLOAD)
            count += 1
        return count

    return sum(await asyncio.gather(*(run() for _ in range(callers))))


if __name__ == "__main__":
    main()
