"""Compare durable steps with DBOS's and the outbox with procrastinate.

    python bench/durable.py [--json] [--rounds N] [--size N] [--only PART]

Each system runs jobs of ten sync steps that do no work, ten jobs at a time, in one process that also submits them.
`steps_vs_dbos` compares the default settings, which differ in durability: DBOS commits each step to disk, and echomq
stores it in the server's memory. Both are also measured at the other's level.

`outbox_vs_procrastinate` compares the jobs per second from a Django transaction to completion, on one PostgreSQL
that syncs every commit. Valkey has its default durability. See `peers/transactions.py`.

`outbox_cost` is the time of a Django transaction with one job, relative to that without the outbox. It also prints
that for 1,000 jobs and outside a transaction, and the statements of an idle worker. See `peers/outbox_cost.py`.

`step_growth` is the time per step in jobs of 1,000 steps, relative to that in jobs of 10. Every figure is a median over
rounds in which the variants alternate.
"""

import argparse
import json
import statistics
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from comparison.queues import create_environment

from tests.support.postgres import postgres_cluster
from tests.support.servers import valkey_server

BENCH = Path(__file__).resolve().parent
OWN = (sys.executable, "-m", "peers.own_steps")


def main() -> None:
    """Print the timings and the ratios."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object at the end")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--size", type=int, default=300, help="the number of jobs in a measurement")
    parser.add_argument("--only", choices=PARTS, help="run one part")
    parser.add_argument("--peers", type=Path, default=BENCH / ".peers", help="where the other systems are installed")
    options = parser.parse_args()
    results = {name: measure(options) for name, measure in PARTS.items() if options.only in (None, name)}
    if options.json:
        print(json.dumps({name: round(value, 3) for name, value in results.items()}))


def _compare_with_dbos(options: argparse.Namespace) -> float:
    dbos = (create_environment(options.peers / "dbos", ["dbos"]), "-m", "peers.dbos_steps")
    with ExitStack() as stack:
        memory, synced = stack.enter_context(valkey_server()), stack.enter_context(valkey_server(persistent=True))
        synced.execute("CONFIG", "SET", "appendonly", "yes", "appendfsync", "always")
        durable, volatile = (stack.enter_context(postgres_cluster(durable=each)) for each in (True, False))
        own_default, dbos_default = "echomq, in memory (default)", "DBOS, synced to disk (default)"
        variants = {
            own_default: (*OWN, memory.url, "memory"),
            "echomq, synced to disk": (*OWN, synced.url, "fsync"),
            "DBOS, PostgreSQL with fsync=off": (*dbos, volatile.url),
            dbos_default: (*dbos, durable.url),
        }
        seconds = _time({name: (*command, options.size, 10) for name, command in variants.items()}, options.rounds)
    for name, value in seconds.items():
        print(f"{name}: {options.size * 10 / value:,.0f} steps/s")
    return seconds[dbos_default] / seconds[own_default]


def _measure_growth(options: argparse.Namespace) -> float:
    long_jobs = max(options.size // 1_000, 1) * 10  # Enough to fill the worker's slots.
    with valkey_server() as server:
        variants = {
            f"{steps:,}": (*OWN, server.url, "memory", long_jobs * 1_000 // steps, steps) for steps in (10, 1_000)
        }
        seconds = _time(variants, options.rounds)
    print("time per step: " + ", ".join(f"{value * 1e3 / long_jobs:.0f} us at {n}" for n, value in seconds.items()))
    return seconds["1,000"] / seconds["10"]


def _compare_with_procrastinate(options: argparse.Namespace) -> float:
    peer = create_environment(options.peers / "procrastinate", ["procrastinate[django]", "psycopg[binary]"])
    jobs = options.size * 5
    with postgres_cluster(durable=True) as postgres, valkey_server() as server:
        variants = {
            name: (python, "-m", "peers.transactions", name, postgres.url, jobs, server.url)
            for name, python in (("echomq", sys.executable), ("procrastinate", peer))
        }
        seconds = _time(variants, options.rounds)
    print("from transaction to completion: " + ", ".join(f"{n} {jobs / s:,.0f} jobs/s" for n, s in seconds.items()))
    return seconds["procrastinate"] / seconds["echomq"]


def _measure_outbox_cost(options: argparse.Namespace) -> float:
    ratios: dict[str, float] = {}
    with postgres_cluster(durable=True) as postgres, valkey_server() as server:

        def run(outbox: str, jobs: str) -> list[float]:
            command = [sys.executable, "-m", "peers.outbox_cost", postgres.url, server.url, outbox, jobs]
            return [*map(float, subprocess.check_output(command, cwd=BENCH).split())]

        for jobs, name in (("1", "one job"), ("1000", "1,000 jobs"), ("none", "outside a transaction")):
            rounds = [(*run("off", jobs), *run("on", jobs)) for _ in range(options.rounds)]
            count_off, off_s, count_on, on_s = map(statistics.median, zip(*rounds, strict=True))
            ratios[jobs] = on_s / off_s
            print(
                f"{name}: {off_s * 1e3:.2f} ms without the outbox, {on_s * 1e3:.2f} ms with it ({ratios[jobs]:.2f}x),"
                f" and {count_on - count_off:.0f} more statements"
            )
        print(f"idle worker process: {run('on', 'idle')[0]:.1f} statements per second")
    return ratios["1"]


def _time(variants: Mapping[str, tuple[object, ...]], rounds: int) -> dict[str, float]:
    """Run commands that print a number of seconds, and return the median of each."""
    samples: dict[str, list[float]] = {name: [] for name in variants}
    for _ in range(rounds):
        for name, command in variants.items():
            samples[name].append(float(subprocess.check_output(list(map(str, command)), cwd=BENCH).split()[-1]))
    return {name: statistics.median(values) for name, values in samples.items()}


PARTS: dict[str, Callable[[argparse.Namespace], float]] = {
    "steps_vs_dbos": _compare_with_dbos,
    "step_growth": _measure_growth,
    "outbox_vs_procrastinate": _compare_with_procrastinate,
    "outbox_cost": _measure_outbox_cost,
}

if __name__ == "__main__":
    main()
