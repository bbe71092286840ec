"""Compare one Celery application on `celery worker` and on `echomq worker`.

    python bench/celery_compat.py [--json] [--rounds N] [--seconds S]

Each worker drains a backlog of no-op tasks, as in the `sync` scenario of `worker.py`. All run the installed Celery with
its default settings and no result backend. Stock Celery uses prefork with a process per core. echomq uses as many task
processes, or 50 threads.
"""

import argparse
import json
import signal
import statistics
import sys
from dataclasses import replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from comparison.measure import Bench
from comparison.queues import QUEUES, Installation, install, unfinished_jobs
from comparison.scenarios import Scenario, Setup

POOLS = {"processes": ("prefork", ""), "threads": ("threads", "--concurrency 50")}


def main() -> None:
    """Print the medians."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--json", action="store_true", help="end with the ratios as JSON")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2, help="the duration of a timed run")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stops the servers and workers too.
    installations = _add_queues()
    scenario = Scenario("Celery tasks", "drain", tuple(map(Setup, installations)))
    with Bench(scenario, installations, seconds=options.seconds, jobs=None, timeout=120) as bench:
        # The workers alternate, so that a change in the machine's speed affects all.
        rounds = [{setup.queue: bench.measure(setup) for setup in scenario.setups} for _ in range(options.rounds)]
    rates = {}
    for name in installations:
        rates[name], worker_us, server_us = (
            statistics.median(samples[name][metric] for samples in rounds)
            for metric in ("rate", "worker_us", "server_us")
        )
        print(
            f"{name:10} {rates[name]:7,.0f} tasks/s, CPU per task: worker {worker_us:.0f} us, server {server_us:.0f} us"
        )
    if options.json:
        print(json.dumps({f"{name}_vs_celery": round(rates[name] / rates["celery"], 2) for name in POOLS}))


def _add_queues() -> dict[str, Installation]:
    """Register a queue for each of `POOLS`, and return how to run those and Celery in this environment."""
    own = install(QUEUES["echomq"], Path())
    producer = own.producer[:-1]
    installations = {"celery": replace(own, producer=(*producer, "celery"))}
    for name, (pool, flags) in POOLS.items():
        QUEUES[name] = replace(
            QUEUES["echomq"],
            command=f"echomq worker peers.celery_on_echomq:app {flags}",
            unfinished=unfinished_jobs("celery"),
            speed=(3_000, 3_000),
        )
        environ = {**own.environ, "BENCH_POOL": pool}
        installations[name] = replace(own, producer=(*producer, "celery_on_echomq"), environ=environ)
    return installations


if __name__ == "__main__":
    main()
