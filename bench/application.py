"""Compare the workers of echomq, Celery and Dramatiq on an application of ordinary size.

    python bench/application.py [--json] [--rounds N] [--only NAME...]

The application is a Wagtail site with boto3, Stripe, pandas and OpenAI (`peers/website`). Its task renders a small
report and then waits. Each round starts a new worker, and measures these figures in order. Values are medians of rounds
in which the workers alternate. The script needs Linux.

- first_job_s: from the command to the end of a job that was already waiting.
- burst_s: 100 jobs of 200 ms reach the worker, which has run two jobs and is idle.
- memory_mb: the proportional set size (PSS) of all processes, while every slot has a job.
- timeouts_cpu_s: the CPU time of all processes for 20 jobs that time out, and for ten jobs after them.
- imports: how often the task's module has been imported by then.

`isolated` and `rq` run each job in a new process. Their only figure is jobs_per_s, for 300 jobs that do nothing. RQ has
one worker for each core, which has imported the application.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from comparison.processes import BENCH, Sample, Worker, run_worker
from comparison.queues import ROOT, create_environment

from tests.support.servers import valkey_server

PACKAGES = [
    *("--editable", f"{ROOT}[all,django]", "celery[redis]", "dramatiq[redis]", "rq", "hiredis"),
    *("wagtail", "boto3", "stripe", "pandas", "openai"),
]
TIMEOUT_S = 600
SETTLE_S = 2
ECHOMQ, CELERY = "django echomq worker", "celery --app peers.website.others worker -c 10"


@dataclass(frozen=True)
class Variant:
    """A queue, the arguments of `python -m` for its worker, and how many jobs that worker runs at once."""

    queue: str
    command: str
    slots: int = 10
    environ: dict[str, str] = field(default_factory=dict)


VARIANTS = {
    "echomq": Variant("echomq", ECHOMQ),
    "echomq-100": Variant("echomq", f"{ECHOMQ} --concurrency 100", slots=100),
    "echomq-no-preload": Variant("echomq", f"{ECHOMQ} --no-preload"),
    "celery": Variant("celery", CELERY),
    "celery-freeze": Variant("celery", CELERY, environ={"BENCH_FREEZE": "1"}),
    "dramatiq": Variant("dramatiq", "dramatiq peers.website.others", slots=8),  # One process may fetch all jobs.
    "isolated": Variant("echomq", ECHOMQ, slots=0, environ={"BENCH_TASK": "isolated"}),
    "rq": Variant("rq", "peers.website.others", slots=0),
}


@dataclass(frozen=True)
class Run:
    """A worker, the function that enqueues jobs for it, and the file in which its jobs record their events."""

    worker: Worker
    send: Callable[[int, float, float], None]
    events: Path

    def count(self, event: str) -> int:
        """Return how often an event has been recorded."""
        return self.events.read_text(encoding="ascii").count(event)

    def wait(self, event: str, total: int) -> None:
        """Wait until an event has been recorded this often."""
        self.worker.wait_for(lambda: self.count(event) >= total, f"record {event} {total} times", TIMEOUT_S, 0.01)

    def time(self, count: int, seconds: float, *, until: str = "finished", timeout: float = 0) -> float:
        """Enqueue jobs, and return the time until all have recorded an event."""
        total, started_at = self.count(until) + count, time.monotonic()
        self.send(count, seconds, timeout)
        self.wait(until, total)
        return time.monotonic() - started_at


def measure_worker(run: Run, slots: int) -> Sample:
    """Measure a worker that has finished its first job."""
    run.time(1, 0.2)
    time.sleep(SETTLE_S)
    if not slots:
        return {"jobs_per_s": 300 / run.time(300, 0)}
    sample = {"burst_s": run.time(100, 0.2)}
    finished = run.count("finished")
    run.time(slots, TIMEOUT_S, until="started")
    time.sleep(SETTLE_S)
    sample["memory_mb"] = run.worker.memory_bytes() / 1e6
    (release := run.events.with_name("release")).touch()
    run.wait("finished", finished + slots)
    release.unlink()
    before = run.worker.cpu_s()
    run.time(20, 60, until="started", timeout=0.5)
    time.sleep(SETTLE_S)
    run.time(10, 0.2)
    return sample | {"timeouts_cpu_s": run.worker.cpu_s() - before, "imports": run.count("imported")}


def measure(python: str, variant: Variant) -> Sample:
    """Run one round of a variant."""
    with tempfile.TemporaryDirectory() as name, valkey_server(tcp=True) as server:
        (events := Path(name, "events")).touch()
        environ = {
            **os.environ,
            **variant.environ,
            "ECHOMQ_URL": f"redis://127.0.0.1:{server.port}",
            "BENCH_DIRECTORY": name,
        }
        environ |= {"BENCH_QUEUE": variant.queue, "DJANGO_SETTINGS_MODULE": "peers.website.settings"}
        environ.pop("PYTHONDONTWRITEBYTECODE", None)
        command = [python, "-m", "peers.website.send"]
        with subprocess.Popen(
            command, cwd=BENCH, env=environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as producer:

            def send(count: int, seconds: float, timeout: float) -> None:
                print(count, seconds, timeout, file=producer.stdin, flush=True)
                if not (producer.stdout and producer.stdout.readline()):
                    raise RuntimeError("The producer has failed")

            send(1, 0, 0)
            started_at = time.monotonic()
            with run_worker([python, "-m", *variant.command.split()], environ, Path(name, "log")) as worker:
                (run := Run(worker, send, events)).wait("finished", 1)
                return {"first_job_s": time.monotonic() - started_at} | measure_worker(run, variant.slots)


def main() -> None:
    """Run the variants and print the medians."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=VARIANTS, default=list(VARIANTS))
    options = parser.parse_args()
    python = create_environment(BENCH / ".peers" / "site", PACKAGES)
    rounds = [{name: measure(python, VARIANTS[name]) for name in options.only} for _ in range(options.rounds)]
    medians = {
        name: {key: round(statistics.median(each[name][key] for each in rounds), 2) for key in rounds[0][name]}
        for name in options.only
    }
    print(json.dumps(medians) if options.json else "\n".join(f"{name:18} {row}" for name, row in medians.items()))


if __name__ == "__main__":
    main()
