"""Measure the speed of a job's output stream, and what encryption costs a worker.

    python bench/output.py [--json] [--rounds N] [--chunks N] [--jobs N]

A `def` task on a default worker emits chunks, timed until its job has completed and so all of them are stored. The
baseline is a loop of XADD calls with entries of the same size, from a synchronous connection to the same server.

For encryption, jobs with 1 kB of arguments and a small result arrive with exponential gaps, so that little is batched.
The worker has default settings and a process of its own, whose CPU time is counted. The two variants alternate, and
each figure is the median of the ratios within a round. The commands per job include the enqueue and those of scripts.
"""

import argparse
import json
import multiprocessing
import random
import secrets
import statistics
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from echomq import ConnectionOptions, Context, EchoMQ, Task, Worker
from echomq.connector.sync.connector import SyncConnector
from tests.support.servers import RealServer, valkey_server

TOKEN = "a token of text"
DOCUMENT = "x" * 1000
JOBS_PER_SECOND = 200


class Cost(NamedTuple):
    """The worker's CPU time and the server's commands, per job."""

    worker_us: float
    commands: float


def main() -> None:
    """Print the rates of chunks and of XADD calls, and the cost of a job with and without encryption."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object at the end")
    parser.add_argument("--rounds", type=int, default=61)
    parser.add_argument("--chunks", type=int, default=5_000, help="chunks per round")
    parser.add_argument("--jobs", type=int, default=100, help="jobs per round and variant")
    options = parser.parse_args()
    with valkey_server() as server:
        rates = _compare_output(server, options.chunks, options.rounds)
    chunks_vs_xadd = statistics.median(chunks / xadds for chunks, xadds in rates)
    chunks, xadds = map(statistics.median, zip(*rates, strict=True))
    print(f"emit {chunks:,.0f} chunks/s   XADD {xadds:,.0f} calls/s   ratio {chunks_vs_xadd:.2f}")
    costs = _compare_encryption(options.jobs, options.rounds)
    for name, column in zip(("plain", "encrypted"), zip(*costs, strict=True), strict=True):
        cost = Cost(*map(statistics.median, zip(*column, strict=True)))
        print(f"{name:9} per job: worker {cost.worker_us:4.0f} us, {cost.commands:.1f} commands")
    overheads = sorted(encrypted.worker_us / plain.worker_us - 1 for plain, encrypted in costs)
    overhead = statistics.median(overheads)
    print(f"encryption overhead {overhead:.3f}, between {overheads[0]:.3f} and {overheads[-1]:.3f}")
    if options.json:
        print(json.dumps({"chunks_vs_xadd": round(chunks_vs_xadd, 2), "encryption_overhead": round(overhead, 3)}))


def _compare_output(server: RealServer, count: int, rounds: int) -> list[tuple[float, float]]:
    """Return the chunks and the XADD calls per second in each round."""
    app, entry = EchoMQ(server.url, environ={}), f'message 1 "{TOKEN}"'.encode()

    @app.task
    def generate(ctx: Context, count: int) -> int:
        for _ in range(count):
            ctx.emit(TOKEN)
        return count

    rates = []
    with app, Worker(app) as worker, SyncConnector.connect(ConnectionOptions(url=server.url)) as connection:
        for _ in range(rounds):
            start = time.perf_counter()
            generate.enqueue(count).result()
            middle = time.perf_counter()
            for _ in range(count):
                connection.command(b"XADD", b"baseline", b"*", b"c", entry)
            rates.append((count / (middle - start), count / (time.perf_counter() - middle)))
        assert worker.stats.dropped_updates == 0
    return rates


def _compare_encryption(count: int, rounds: int) -> list[tuple[Cost, Cost]]:
    keys = [secrets.token_hex(32), "hash:" + secrets.token_hex(32)]
    costs = []
    with _deployment(["none"]) as plain, _deployment(keys) as encrypted:
        for number in range(rounds + 1):
            order = (plain, encrypted) if number % 2 else (encrypted, plain)
            measured = {deployment: deployment.measure(count, seed=number) for deployment in order}
            costs.append((measured[plain], measured[encrypted]))
    return costs[1:]  # The first round warms up.


class _Deployment(NamedTuple):
    server: RealServer
    task: "Task[[str], int]"
    worker: Connection

    def measure(self, count: int, seed: int) -> Cost:
        gaps = random.Random(seed)
        completed, before_s = self._ask_worker(0)
        commands, due = self._count_commands(), time.perf_counter()
        for _ in range(count):
            due += gaps.expovariate(JOBS_PER_SECOND)
            time.sleep(max(due - time.perf_counter(), 0))
            self.task.enqueue(DOCUMENT)
        _, after_s = self._ask_worker(completed + count)
        return Cost((after_s - before_s) * 1e6 / count, (self._count_commands() - commands) / count)

    def _ask_worker(self, min_completed: int) -> tuple[int, float]:
        self.worker.send(min_completed)
        completed, cpu_s = self.worker.recv()
        return completed, cpu_s

    def _count_commands(self) -> int:
        return int(self.server.execute("INFO", "stats").partition(b"total_commands_processed:")[2].split()[0])


@contextmanager
def _deployment(keys: list[str]) -> Iterator[_Deployment]:
    processes = multiprocessing.get_context("spawn")
    with valkey_server() as server:
        ours, theirs = processes.Pipe()
        worker = processes.Process(target=_work, args=(server.url, keys, theirs))
        worker.start()
        theirs.close()
        app, task = _create_app(server.url, keys)
        with app:
            try:
                yield _Deployment(server, task, ours)
            finally:
                ours.send(None)
                worker.join()


def _create_app(url: str, keys: list[str]) -> "tuple[EchoMQ, Task[[str], int]]":
    app = EchoMQ(url, encryption_keys=keys)

    @app.task(name="review", executor="thread")
    def review(document: str) -> int:
        return len(document)

    return app, review


def _work(url: str, keys: list[str], pipe: Connection) -> None:
    """Run a worker. Once it has completed the number of jobs in a request, reply with its count and CPU time."""
    app, _ = _create_app(url, keys)
    with app, Worker(app) as worker:
        for min_completed in iter(pipe.recv, None):
            while worker.stats.completed < min_completed:
                time.sleep(0.005)
            pipe.send((worker.stats.completed, time.process_time()))


if __name__ == "__main__":
    main()
