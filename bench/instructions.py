"""Count the server's instructions per job with callgrind. Unlike a timing, the count does not depend on the load.

    python bench/instructions.py [--json] [--jobs N] [--lanes N] [--only lua|module] [--against CHECKOUT/src]

Replays the calls of a producer and a worker with default settings at 100 jobs per second. Each job costs an enqueue and
a BLPOP with a take behind it. Five jobs are completed together, and maintenance runs once per 100 jobs.

- flat, lanes: every job succeeds.
- retry: every job fails once, and is promoted and taken again.

The other scenarios have a backlog in `--lanes` lanes. The worker takes, reports and completes ten jobs at a time.

- short, long: the jobs take about 5 ms or 500 ms, and no lane runs out of them.
- churn: as long, but each lane has one job, so that every job takes its lane off the ring.

The counts cover the whole server process, but not the kernel. `--against` also measures the scripts and the built
module of another checkout, and prints the ratios.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path
from random import Random
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from echomq.connector.dispatch import NATIVE_COMMANDS
from echomq.protocol import Claimed, Completed, Completion, Taken
from echomq.protocol.ack.calls import complete_recorded, retry
from echomq.protocol.ack.records import Retention
from echomq.protocol.call import Call
from echomq.protocol.claim import records
from echomq.protocol.claim.calls import take
from echomq.protocol.enqueue.calls import enqueue, genqueue
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.maintenance.calls import promote, reap
from echomq.protocol.results.calls import save_failures
from echomq.protocol.scripts import load_script
from echomq.protocol.workflows.calls import pump
from tests.support.callgrind import read_count, write_launcher
from tests.support.connection import CommandPart, RawConnection
from tests.support.servers import built_module, valkey_server

MODES = ("lua", "module")
BACKLOG_RUN_MS = {"short": 5, "long": 500, "churn": 500}
SCENARIOS = ("flat", "lanes", "retry", *BACKLOG_RUN_MS)
WITHOUT_LANES = ("flat", "retry")
LANES = 20
JOBS_PER_LANE = 6
SLOTS = 10
JOBS_PER_ACK = 5
JOBS_PER_MAINTENANCE = 100
PAYLOAD = b'{"task":"send_receipt","args":{"order_id":123456}}'
RECORD = b"r" * 100
RETENTION = Retention(receipt_ttl_ms=600_000, max_jobs=10_000, max_bytes=8 << 20, max_age_ms=604_800_000)
KEYS = QueueKeys("default")


class Workload:
    """Sends one scenario's calls in a fixed order."""

    def __init__(self, client: RawConnection, poller: RawConnection, scenario: str, *, is_native: bool) -> None:
        self._client, self._poller = client, poller
        self._scenario = scenario
        self._is_native = is_native
        self._loaded: set[str] = set()
        self._lanes = LANES
        self._random = Random(0)
        self._reports: dict[str, Any] = {}

    def process(self, numbers: range) -> None:
        """Enqueue, take and complete one job per number."""
        finished: list[Completion] = []
        for number in numbers:
            job = self._take_after(self._enqueue(number))
            if self._scenario == "retry":
                self._run(save_failures(KEYS, job.job_id, job.token, RECORD))
                self._run(retry(KEYS, job.job_id, job.token, delay_ms=0, max_attempts=20, error="ValueError"))
                job = self._take_after(promote(KEYS))
            finished.append(Completion(job.job_id, job.token))
            if len(finished) == JOBS_PER_ACK:
                verdicts = self._run(complete_recorded(KEYS, finished, RECORD * JOBS_PER_ACK, RETENTION))
                assert all(isinstance(verdict, Completed) for verdict in verdicts), verdicts
                finished = []
            if number % JOBS_PER_MAINTENANCE == 0:
                self._run(promote(KEYS))
                self._run(reap(KEYS))
                self._run(pump(KEYS))

    def fill(self, lanes: int) -> None:
        """Create a backlog and serve each lane once, so that the server knows how long its jobs take."""
        self._lanes = lanes
        count = lanes if self._scenario == "churn" else JOBS_PER_LANE * lanes
        for first in range(0, count, 1000):
            calls = [self._encode(self._enqueue(-1 - number)) for number in range(first, min(first + 1000, count))]
            self._client.send(calls)
            for _ in calls:
                self._client.receive()
        self.work_off(range(10**6, 10**6 + lanes + 100), size=SLOTS if lanes <= 1000 else 500)

    def work_off(self, numbers: range, size: int = SLOTS) -> None:
        """Take and complete one job of the backlog per number, and enqueue another in its place."""
        for first in numbers[::size]:
            verdict = self._run(take(KEYS, lease_ms=600_000, size=size, prefetch=True, **self._reports))
            assert isinstance(verdict, Taken)
            assert len(verdict.jobs) == size
            finished = [Completion(job.job_id, job.token) for job in verdict.jobs]
            self._run(complete_recorded(KEYS, finished, RECORD * size, RETENTION))
            for number, job in enumerate(verdict.jobs, first):
                self._run(genqueue(KEYS, JobId.from_snowflake((1 << 40) + number), PAYLOAD, lane=job.lane or ""))
            corrections: Counter[str | None] = Counter()
            run_ms = BACKLOG_RUN_MS[self._scenario]
            for job, charge_ms in zip(verdict.jobs, getattr(verdict, "charges_ms", ()), strict=False):
                corrections[job.lane] += round(run_ms * self._random.uniform(0.8, 1.2)) - charge_ms
            if corrections:  # An older checkout has neither charges nor reports.
                self._reports = {"reports": [records.TimeReport(*each, run_ms) for each in corrections.items()]}

    def _enqueue(self, number: int) -> Call[object]:
        job_id = JobId.from_snowflake((1 << 40) + number)
        if self._scenario not in WITHOUT_LANES:
            return genqueue(KEYS, job_id, PAYLOAD, lane=f"tenant-{number % self._lanes}")
        return enqueue(KEYS, job_id, PAYLOAD)

    def _take_after(self, trigger: Call[object]) -> Claimed:
        """Wait as an idle worker does, and receive the job that `trigger` makes ready."""
        call = take(KEYS, lease_ms=30_000, size=10, timekeeper="0123456789abcdef", park_ms=2_100, prefetch=True)
        # The reply to PING shows that the server has read the pipeline and blocked.
        self._poller.send([["PING"], ["BLPOP", KEYS.wake, KEYS.wake + b":private", 10], self._encode(call)])
        self._poller.receive()
        self._run(trigger)
        assert self._poller.receive() is not None, "the worker was not woken"
        verdict = call.decode(self._poller.receive())
        assert isinstance(verdict, Taken)
        (job,) = verdict.jobs
        return job

    def _run[T](self, call: Call[T]) -> T:
        return call.decode(self._client.execute(*self._encode(call)))

    def _encode(self, call: Call[object]) -> list[CommandPart]:
        name = call.transition.name
        is_declined = name == "take" and self._scenario not in WITHOUT_LANES
        if self._is_native and name in NATIVE_COMMANDS and not is_declined:
            return [f"EMQ.{name.upper()}", *call.keys, *call.args]
        script = load_script(call.transition, standalone=True)
        if name not in self._loaded:
            self._client.execute("SCRIPT", "LOAD", script.text)
            self._loaded.add(name)
        return ["EVALSHA", script.sha1, len(call.keys), *call.keys, *call.args]


def measure(jobs: int, lanes: int, module: str | None) -> dict[str, int]:
    """Return the instructions per job of each scenario."""
    settings = ["--hz", "1", "--slowlog-log-slower-than", "-1", *(["--loadmodule", module] if module else [])]
    counts = {}
    with (
        tempfile.TemporaryDirectory(prefix="emq-") as directory,
        valkey_server(*settings, binary=write_launcher(Path(directory))) as server,
        RawConnection(server.unix_path) as client,
        RawConnection(server.unix_path) as poller,
    ):
        client.execute("DEBUG", "PAUSE-CRON", 1)  # its cost depends on how long the run takes
        for scenario in SCENARIOS:
            client.execute("FLUSHALL", "SYNC")
            workload = Workload(client, poller, scenario, is_native=module is not None)
            if scenario in BACKLOG_RUN_MS:
                workload.fill(lanes)
            else:
                workload.process(range(LANES))  # loads the scripts
            read_count(client, Path(directory))
            (workload.work_off if scenario in BACKLOG_RUN_MS else workload.process)(range(LANES, LANES + jobs))
            counts[scenario] = read_count(client, Path(directory)) // jobs
    return counts


def measure_checkout(source: Path, jobs: int, lanes: int, mode: str) -> dict[str, int]:
    """Run this benchmark on the package in another `src` directory."""
    command = [sys.executable, "-B", __file__, "--json", f"--jobs={jobs}", f"--lanes={lanes}", f"--only={mode}"]
    command.append(f"--module={source.parent / 'module' / 'emq.so'}")
    output = subprocess.check_output(command, env={**os.environ, "PYTHONPATH": str(source)}, text=True)
    counts: dict[str, int] = json.loads(output.splitlines()[-1])[mode]
    return counts


def main() -> None:
    """Print the instructions per job for each mode and scenario."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="print the counts as one JSON object at the end")
    parser.add_argument("--jobs", type=int, default=200, help="jobs per scenario, a multiple of 100")
    parser.add_argument("--lanes", type=int, default=100, help="lanes of a backlog, at least 20")
    parser.add_argument("--only", choices=MODES)
    parser.add_argument("--against", type=Path, help="the src directory of another checkout")
    parser.add_argument("--module", help="the module to measure (default: built from this tree)")
    options = parser.parse_args()
    if options.against and not (options.against / "echomq").is_dir():
        parser.error(f"{options.against} does not contain the echomq package")
    if shutil.which("valgrind") is None:
        parser.exit(message="counting instructions requires valgrind\n")
    results = {}
    for mode in [options.only] if options.only else MODES:
        module = None
        if mode == "module" and (module := options.module or built_module()) is None:
            parser.exit(message="building the native module requires a C compiler\n")
        results[mode] = measure(options.jobs, options.lanes, module)
        other = (
            measure_checkout(options.against.resolve(), options.jobs, options.lanes, mode) if options.against else {}
        )
        for scenario, count in results[mode].items():
            ratio = f"   against {other[scenario]:9,}   ratio {count / other[scenario]:.3f}" if other else ""
            print(f"{mode:7}{scenario:6}{count:10,} instructions per job{ratio}", flush=True)
    if options.json:
        print(json.dumps(results))


if __name__ == "__main__":
    main()
