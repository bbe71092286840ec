"""Measure what a queue that uses no optional feature has lost since an earlier commit.

    python bench/overhead.py [--baseline COMMIT_OR_DIRECTORY] [--overhead-jobs N] [--overhead-rounds N] [--json]

The same sync task runs with default options on both checkouts in turn. Draining compares the time for a backlog. The
steady state compares the CPU time of client and server for 1,000 jobs per second. `unused_overhead` is the larger of
the two losses, as a fraction of the baseline's speed. Other benchmarks import it.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from tests.support.servers import RealServer, valkey_server

BENCH = Path(__file__).resolve().parent
DEFAULT_BASELINE = "096b8796"


def add_overhead_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that `unused_overhead` reads."""
    parser.add_argument("--baseline", default=DEFAULT_BASELINE, help="the commit or checkout to compare with")
    parser.add_argument("--overhead-jobs", type=int, default=50_000, help="jobs to drain; a tenth arrive steadily")
    parser.add_argument("--overhead-rounds", type=int, default=7)


def unused_overhead(options: argparse.Namespace) -> float:
    """Return the larger loss of speed, and print both. A negative loss is a gain."""
    losses = []
    with _checkout(options.baseline) as baseline, valkey_server() as server:
        for mode, jobs in (("drain", options.overhead_jobs), ("steady", options.overhead_jobs // 10)):
            ratios = []
            for number in range(options.overhead_rounds):
                order = (baseline, BENCH.parent) if number % 2 else (BENCH.parent, baseline)
                seconds = {root: _measure(server, root, mode, jobs) for root in order}
                ratios.append(seconds[baseline] / seconds[BENCH.parent])
            losses.append(1 - statistics.median(ratios))
            spread = f"{1 - max(ratios):+.1%} to {1 - min(ratios):+.1%}"
            print(f"{mode}: loss of {losses[-1]:+.1%} against {options.baseline} ({spread})", file=sys.stderr)
    return max(losses)


@contextmanager
def _checkout(baseline: str) -> Iterator[Path]:
    if Path(baseline, "src", "echomq").is_dir():
        yield Path(baseline).resolve()
        return
    archive = subprocess.check_output(["git", "archive", baseline, "src"], cwd=BENCH.parent)
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
        subprocess.run([sys.executable, "-m", "compileall", "-q", directory], check=True)
        yield Path(directory)


def _measure(server: RealServer, root: Path, mode: str, jobs: int) -> float:
    server.execute("FLUSHALL")
    before = _server_cpu(server)
    command = [sys.executable, "-m", "peers.own_plain", server.url, mode, str(jobs)]
    seconds = float(subprocess.check_output(command, cwd=BENCH, env={**os.environ, "PYTHONPATH": str(root / "src")}))
    return seconds + (_server_cpu(server) - before if mode == "steady" else 0)


def _server_cpu(server: RealServer) -> float:
    fields = dict(line.split(":", 1) for line in server.execute("INFO", "cpu").decode().splitlines() if ":" in line)
    return float(fields["used_cpu_sys"]) + float(fields["used_cpu_user"])


def main() -> None:
    """Print the overhead."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--json", action="store_true", help="print the result as one JSON object at the end")
    add_overhead_options(parser)
    options = parser.parse_args()
    overhead = round(unused_overhead(options), 3)
    print(json.dumps({"unused_overhead": overhead}) if options.json else f"unused overhead: {overhead}")


if __name__ == "__main__":
    main()
