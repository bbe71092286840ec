"""Measure the memory of an idle `echomq worker`, and what supervision costs a busy one.

    python bench/supervisor.py [--json] [--rounds N] [--jobs N]

RSS counts shared libraries once per process. PSS divides them among the processes, as a container's limit does.
Throughput is for no-op sync tasks at the default concurrency, as the median of alternating rounds.
"""

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

import psutil

from echomq import EchoMQ
from tests.support.servers import valkey_server

TASKS = """
import asyncio, os
from echomq import EchoMQ, Worker

app = EchoMQ()

@app.task(name="noop")
def noop() -> None: ...

if os.environ["MIXED"]:
    @app.task(executor="process")
    def crunch() -> None: ...

if __name__ == "__main__":
    import uvloop
    uvloop.run(Worker(app).arun())
"""
COMMAND = ("-m", "echomq", "worker", "tasks:app", "--no-log-completed")
SETUPS = {"in_process": ("tasks.py",), "supervised": COMMAND, "mixed_queue": COMMAND}


def main() -> None:
    """Print the idle memory, and the throughput of each setup relative to an in-process worker."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object at the end")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--jobs", type=int, default=10_000)
    options = parser.parse_args()
    with valkey_server() as server, tempfile.TemporaryDirectory() as directory, EchoMQ(server.url) as app:
        Path(directory, "tasks.py").write_text(TASKS)
        with _worker("supervised", server.url, directory) as supervisor:
            _drain(app, 1)
            time.sleep(3)
            usage = [process.memory_full_info() for process in (supervisor, *supervisor.children())]
        rates: dict[str, list[float]] = {name: [] for name in SETUPS}
        for _ in range(options.rounds):
            for name, samples in rates.items():
                with _worker(name, server.url, directory):
                    _drain(app, 100)
                    samples.append(_drain(app, options.jobs))
    results = {f"{kind}_mb": round(sum(getattr(info, kind) for info in usage) / 1e6, 1) for kind in ("rss", "pss")}
    print(f"idle: {results['rss_mb']} MB RSS (supervisor {usage[0].rss / 1e6:.1f}), {results['pss_mb']} MB PSS")
    for name, samples in rates.items():
        ratios = (rate / baseline for rate, baseline in zip(samples, rates["in_process"], strict=True))
        results[name] = round(statistics.median(ratios), 2)
        print(f"{name:12} {statistics.median(samples):7,.0f} jobs/s   ratio {results[name]:.2f}")
    if options.json:
        print(json.dumps(results))


@contextlib.contextmanager
def _worker(setup: str, url: str, directory: str) -> Iterator[psutil.Process]:
    environ = {**os.environ, "ECHOMQ_URL": url, "MIXED": "1" if setup == "mixed_queue" else ""}
    quiet = subprocess.DEVNULL
    command = [sys.executable, *SETUPS[setup]]
    with subprocess.Popen(command, cwd=directory, env=environ, stdout=quiet, stderr=quiet) as process:
        try:
            yield psutil.Process(process.pid)
        finally:
            process.terminate()


def _drain(app: EchoMQ, count: int) -> float:
    """Enqueue jobs, wait until they have completed and return the jobs per second."""
    jobs = app.jobs("default")
    target = jobs.counts(("completed",))["completed"] + count
    started = time.perf_counter()
    jobs.enqueue_many([b'{"task":"noop"}'] * count)
    while jobs.counts(("completed",))["completed"] < target:
        time.sleep(0.01)
    return count / (time.perf_counter() - started)


if __name__ == "__main__":
    main()
