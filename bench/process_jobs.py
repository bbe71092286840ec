"""Measure what a no-op job with `executor="process"` costs `echomq worker` and its task processes.

    python bench/process_jobs.py [--json] [--rounds N] [--jobs N] [--python INTERPRETER ...] [-- WORKER OPTION ...]

Reports the median of alternating rounds, in each of which a warm worker drains a backlog. The same job in a thread
shows how much of the cost is not due to the task processes. Pass several interpreters to compare installations.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

import psutil

from echomq import EchoMQ
from tests.support.servers import valkey_server

TASKS = """
from echomq import EchoMQ

app = EchoMQ()

@app.task(name="process", queue="process", executor="process")
def in_process() -> None: ...

@app.task(name="thread", queue="thread")
def in_thread() -> None: ...
"""
EXECUTORS = ("process", "thread")


class Cost(NamedTuple):
    """Jobs per second, and the CPU time per job."""

    rate: float
    worker_us: float
    children_us: float
    total_us: float


def main() -> None:
    """Print the cost for each interpreter and executor."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object at the end")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--jobs", type=int, default=10_000)
    parser.add_argument("--python", nargs="+", default=[sys.executable])
    parser.add_argument("--executors", nargs="+", default=EXECUTORS, choices=EXECUTORS)
    parser.add_argument("worker_options", nargs="*")
    options = parser.parse_args()
    samples: dict[str, list[Cost]] = {}
    with valkey_server() as server, tempfile.TemporaryDirectory() as directory, EchoMQ(server.url) as app:
        Path(directory, "tasks.py").write_text(TASKS)
        environ = {**os.environ, "ECHOMQ_URL": server.url, "PYTHONPATH": directory}
        for _ in range(options.rounds):
            for executor in options.executors:
                for python in options.python:
                    command = [
                        python,
                        "-m",
                        "echomq",
                        "worker",
                        "tasks:app",
                        "--queues",
                        executor,
                        "--no-log-completed",
                    ]
                    cost = _measure([*command, *options.worker_options], environ, app, executor, options.jobs)
                    samples.setdefault(f"{executor} {python}" if options.python[1:] else executor, []).append(cost)
    results = {name: Cost(*map(statistics.median, zip(*costs, strict=True))) for name, costs in samples.items()}
    for name, cost in results.items():
        print(
            f"{cost.rate:7,.0f} jobs/s   per job: worker {cost.worker_us:4.0f} us, task processes "
            f"{cost.children_us:4.0f} us, total {cost.total_us:4.0f} us   {name}"
        )
    if options.json:
        print(json.dumps({name: cost._asdict() for name, cost in results.items()}))


def _measure(command: list[str], environ: dict[str, str], app: EchoMQ, executor: str, count: int) -> Cost:
    with subprocess.Popen(command, env=environ, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as supervisor:
        try:
            _drain(app, executor, 1_000)  # Starts the task processes.
            (worker,) = psutil.Process(supervisor.pid).children()
            before = _cpu_seconds(worker)
            seconds = _drain(app, executor, count)
            own_us, children_us = ((b - a) * 1e6 / count for a, b in zip(before, _cpu_seconds(worker), strict=True))
            return Cost(count / seconds, own_us, children_us, own_us + children_us)
        finally:
            supervisor.terminate()


def _cpu_seconds(worker: psutil.Process) -> tuple[float, float]:
    return sum(worker.cpu_times()[:2]), sum(sum(child.cpu_times()[:2]) for child in worker.children(recursive=True))


def _drain(app: EchoMQ, executor: str, count: int) -> float:
    """Build up a backlog, and return the seconds that the worker takes for it."""
    jobs = app.jobs(executor)
    target = jobs.counts(("completed",))["completed"] + count
    jobs.pause()
    jobs.enqueue_many([json.dumps({"task": executor}).encode()] * count)
    started = time.perf_counter()
    jobs.resume()
    while jobs.counts(("completed",))["completed"] < target:
        time.sleep(0.02)
    return time.perf_counter() - started


if __name__ == "__main__":
    main()
