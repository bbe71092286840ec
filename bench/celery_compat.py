"""Compare `celery worker` on echomq with the same command on kombu's Redis transport.

    python bench/celery_compat.py [--json] [--rounds N] [--only NAME...]

All run the installed Celery with its default settings and no result backend.

- processes, threads: tasks per second on a backlog of no-op tasks, with a process per core or with 50 threads.
- launch: the time to the first task, and the memory (PSS), with 4 processes and an application that loads 200 MB.
- recycle: the worker's CPU time per task with that application and one task per child.
- steady: the workers' and the server's CPU time per task, and the median time from the call of `delay` to the task's
  start, in the `steady-200` scenario of `worker.py`, but with ten threads in each worker.
"""

import argparse
import json
import signal
import statistics
import sys
from dataclasses import dataclass, replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from comparison.measure import Bench
from comparison.queues import QUEUES, install, unfinished_jobs
from comparison.scenarios import ONE_PROCESS, Scenario, Setup

TRANSPORTS = {"stock": "", "on_echomq": "echomq.contrib.celery:Transport"}


@dataclass(frozen=True)
class Part:
    """One comparison. `ratios` maps the name of each result to its metric."""

    method: str
    ratios: dict[str, str]
    flags: str = ""
    jobs: int | None = None
    megabytes: int = 0


PARTS = {
    "processes": Part("drain", {"processes": "rate"}, jobs=6_000),
    # With a prefetch limit above the backlog, stock Celery never has to wait for the acknowledgements of its threads.
    "threads": Part("drain", {"threads": "rate"}, "--pool threads --concurrency 50 --prefetch-multiplier 1000", 6_000),
    "launch": Part("launch", {"memory": "worker_mib", "first_task": "first_job_ms"}, "--concurrency 4", 1_000, 200),
    "recycle": Part("drain", {"recycle": "worker_us"}, "--concurrency 4 --max-tasks-per-child 1", 60, 200),
    "steady": Part("steady", {"steady_worker": "worker_us", "steady_latency": "p50_ms", "steady_server": "server_us"}),
}


def main() -> None:
    """Print the medians."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--json", action="store_true", help="end with the ratios as JSON")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stops the servers and workers too.
    results = {}
    for part in map(PARTS.get, options.only):
        rounds = _measure(part, options.rounds)
        for name, metric in part.ratios.items():
            ratios = [own[metric] / stock[metric] for stock, own in rounds]
            results[f"{name}_vs_celery"] = round(statistics.median(ratios), 2)
            print(f"{name}: {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")
        for name, samples in zip(TRANSPORTS, zip(*rounds, strict=True), strict=True):
            medians = (f"{key} {statistics.median(sample[key] for sample in samples):,.1f}" for key in samples[0])
            print(f"  {name:10} {', '.join(medians)}", flush=True)
    if options.json:
        print(json.dumps(results))


def _measure(part: Part, rounds: int) -> list[list[dict[str, float]]]:
    """Return the samples of each round, in the order of `TRANSPORTS`."""
    own, installations = install(replace(QUEUES["echomq"], packages=()), Path()), {}
    for name, transport in TRANSPORTS.items():
        QUEUES[name] = replace(
            QUEUES["celery"],
            command=f"celery --app peers.celery_on_echomq worker {part.flags}",
            unfinished=unfinished_jobs("celery") if transport else QUEUES["celery"].unfinished,
        )
        environ = {**own.environ, "BENCH_TRANSPORT": transport, "BENCH_MEGABYTES": str(part.megabytes)}
        installations[name] = replace(own, application="celery_on_echomq", environ=environ)
    setups = tuple(
        Setup(name, "steady", ONE_PROCESS["celery"], workers=4) if part.method == "steady" else Setup(name)
        for name in TRANSPORTS
    )
    with Bench(Scenario("Celery", part.method, setups), installations, seconds=0, jobs=part.jobs, timeout=120) as bench:
        # The workers alternate, so that a change in the machine's speed affects both.
        return [[bench.measure(setup) for setup in setups] for _ in range(rounds)]


if __name__ == "__main__":
    main()
