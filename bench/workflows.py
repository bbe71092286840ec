"""Compare workflows with Celery's.

    python bench/workflows.py [--json] [--rounds N] [--only PART]

Each workflow is timed from building it to having its result, with sync tasks and one worker command, on one server
without the native module. Both systems run with their default settings and with those that suit no-op tasks. The
reported ratios compare echomq's defaults with whichever Celery is faster.

Every figure is a median over rounds in which the variants alternate.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from comparison.queues import create_environment

from tests.support.servers import RealServer, valkey_server

BENCH = Path(__file__).resolve().parent
WORKFLOWS = {"chord": 10_000, "chain": 100}
FAN_IN_SIZES = (1_000, 100_000)
# Celery's command line reads a multiplier of 0 as the default of 4, so the limit is set above the backlog instead.
CELERY_TUNING = ("--pool=solo", "--prefetch-multiplier=60000", "--without-gossip", "--without-heartbeat")
OWN_TUNING = ("--concurrency=200", "--no-log-completed")
OWN_CLIENT = (sys.executable, "-m", "peers.own_workflows")
OWN_WORKER = (sys.executable, "-m", "echomq", "worker", "peers.own_workflows:app")


def main() -> None:
    """Print the timings and the ratios."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object at the end")
    parser.add_argument("--rounds", type=int, default=3, help="short measurements get several times as many")
    parser.add_argument("--only", choices=("celery", "fan-in"), help="run one part")
    parser.add_argument("--peers", type=Path, default=BENCH / ".peers", help="where Celery is installed")
    options = parser.parse_args()
    results: dict[str, float] = {}
    with valkey_server(tcp=True) as server:
        if options.only in (None, "celery"):
            results |= _compare_with_celery(server, options.peers, options.rounds)
        if options.only in (None, "fan-in"):
            results["fan_in_growth"] = _measure_fan_in(server, options.rounds)
    if options.json:
        print(json.dumps({name: round(value, 3) for name, value in results.items()}))


def _compare_with_celery(server: RealServer, directory: Path, rounds: int) -> dict[str, float]:
    python = create_environment(directory / "celery", ["celery[redis]", "hiredis"])
    celery_client = (python, "-m", "peers.celery_workflows")
    celery_worker = (python, "-m", "celery", "--app=peers.celery_workflows", "worker")
    variants = {
        "echomq": (OWN_CLIENT, OWN_WORKER),
        "echomq tuned": (OWN_CLIENT, (*OWN_WORKER, *OWN_TUNING)),
        "celery": (celery_client, celery_worker),
        "celery tuned": (celery_client, (*celery_worker, *CELERY_TUNING)),
    }
    samples: defaultdict[tuple[str, str], list[float]] = defaultdict(list)
    for _ in range(rounds):
        for name, (client, worker) in variants.items():
            with _running(worker, server):
                for kind in ("chain", "chain", "chain", "chord"):
                    samples[kind, name].append(_time_workflow(client, server, kind, WORKFLOWS[kind]))
    ratios = {}
    for kind, size in WORKFLOWS.items():
        seconds = {name: statistics.median(samples[kind, name]) for name in variants}
        print(f"{kind} of {size:,}: " + ", ".join(f"{name} {value:.3f} s" for name, value in seconds.items()))
        ratios[f"{kind}_vs_celery"] = min(seconds["celery"], seconds["celery tuned"]) / seconds["echomq"]
    return ratios


def _measure_fan_in(server: RealServer, rounds: int) -> float:
    small, large = FAN_IN_SIZES
    costs: dict[int, list[float]] = {small: [], large: []}
    for _ in range(rounds):
        with _running(OWN_WORKER, server):
            for size in (small, small, small, large):
                costs[size].append(_time_workflow(OWN_CLIENT, server, "chord", size) / size)
    medians = {size: statistics.median(values) for size, values in costs.items()}
    print("cost per child: " + ", ".join(f"{cost * 1e6:.0f} us at {size:,}" for size, cost in medians.items()))
    return medians[large] / medians[small]


@contextmanager
def _running(command: tuple[str, ...], server: RealServer) -> Iterator[None]:
    """Run a worker on an empty server."""
    server.execute("FLUSHALL")
    environ = {**os.environ, "BENCH_URL": _url(server)}
    with subprocess.Popen(
        command, cwd=BENCH, env=environ, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    ) as worker:
        try:
            yield
        finally:
            worker.terminate()


def _time_workflow(client: tuple[str, ...], server: RealServer, kind: str, size: int) -> float:
    environ = {**os.environ, "BENCH_URL": _url(server)}
    output = subprocess.check_output([*client, kind, str(size)], cwd=BENCH, env=environ)
    return float(json.loads(output)["seconds"])


def _url(server: RealServer) -> str:
    return f"redis://127.0.0.1:{server.port}"


if __name__ == "__main__":
    main()
