"""Measure the CPU time of a process that defines a task, and of one that also enqueues a job, relative to Celery.

python bench/startup.py [--rounds N] [--peers DIRECTORY] [--json]

The times include the start of the interpreter. Both libraries run with cached bytecode.
"""

import argparse
import json
import resource
import statistics
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from comparison.queues import create_environment

from tests.support.servers import valkey_server

BENCH = Path(__file__).resolve().parent
TASK = "@app.task(name='add')\ndef add(a: int, b: int) -> int:\n    return a + b"
PROGRAMS = {
    "echomq": ("from echomq import EchoMQ\napp = EchoMQ({url!r})", "add.enqueue(1, 2)"),
    "celery": ("from celery import Celery\napp = Celery(broker={url!r})", "add.delay(1, 2)"),
}


def main() -> None:
    """Run the programs in turn and print the medians."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--peers", type=Path, default=BENCH / ".peers", help="where to install Celery")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    celery_python = create_environment(options.peers / "celery", ["celery[redis]", "hiredis"])
    pythons = {"echomq": sys.executable, "celery": celery_python}
    results: dict[str, float] = {}
    with valkey_server(tcp=True) as server:
        url = f"redis://127.0.0.1:{server.port}"
        for stage in ("define", "enqueue"):
            times: dict[str, list[float]] = {name: [] for name in PROGRAMS}
            for _ in range(options.rounds + 1):
                for name, (setup, enqueue) in PROGRAMS.items():
                    program = "\n".join([setup.format(url=url), TASK, enqueue if stage == "enqueue" else ""])
                    times[name].append(_measure_ms(pythons[name], program))
            # The first round fills the bytecode cache.
            ours, theirs = (statistics.median(times[name][1:]) for name in PROGRAMS)
            print(f"{stage:8} echomq {ours:4.0f} ms   Celery {theirs:4.0f} ms   {ours / theirs:.2f}x")
            results |= {f"{stage}_ms": ours, f"{stage}_celery_ms": theirs, f"{stage}_vs_celery": ours / theirs}
    if options.json:
        print(json.dumps({name: round(value, 3) for name, value in results.items()}))


def _measure_ms(python: str, program: str) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([python, "-I", "-c", program], check=True)  # -I ignores PYTHONDONTWRITEBYTECODE.
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime) * 1000


if __name__ == "__main__":
    main()
