"""Run one application with a server, a producer and workers of its own, and take samples of its cases."""

import json
import os
import select
import shlex
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
from comparison.processes import BENCH, MeasurementError, Sample, Server, create_times, run_worker
from comparison.queues import QUEUES, Installation
from redis import Redis

from costs.cases import Case
from tests.support.servers import valkey_server

SLOTS = 100_000
TIMEOUT_S = 120
QUIET_S = 0.02
SERVER_POLL_S = 0.05  # The server's time for these polls counts as part of the jobs.


@dataclass(frozen=True)
class System:
    """A queue as it is measured.

    Attributes:
        queue: A key of `QUEUES`.
        executor: The executor of echomq's tasks.
        source: The directory from which echomq is imported.
    """

    queue: str
    executor: str = ""
    source: Path | None = None


class Deployment(ExitStack):
    """The processes for the cases of one group. Closing it stops them."""

    def __init__(self, system: System, installation: Installation, cases: list[Case]) -> None:
        super().__init__()
        self._queue = QUEUES[system.queue]
        with ExitStack() as stack:
            self._directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="emq-bench-")))
            self._times = create_times(self._directory / "times", SLOTS)
            port = stack.enter_context(valkey_server(tcp=True)).port
            url = f"redis://127.0.0.1:{port}"
            self._server = Server(stack.enter_context(Redis.from_url(url, decode_responses=True)), url, self._directory)
            self._server_pid = self._server.client.info("server")["process_id"]
            app = cases[0].app if system.queue == "echomq" else system.queue
            environ = self._environ(system, installation, cases)
            self._producer = stack.enter_context(self._run_producer(installation.python, app, environ))
            self._read_answer()
            self._workers = []
            for number in range(cases[0].workers):
                command = self._queue.command.replace(f"peers.{installation.application}", f"costs.apps.{app}")
                log = self._directory / f"worker-{number}.log"
                self._workers.append(stack.enter_context(run_worker(shlex.split(command), environ, log)))
            for worker in self._workers:
                worker.wait_for(worker.is_connected, "connect", TIMEOUT_S, 0.1)
            self.push(stack.pop_all())

    def sample(self, case: Case, count: int) -> Sample | None:
        """Run `count` jobs or calls, and return the milliseconds of CPU time and the commands for each.

        Returns:
            None if a worker has started or stopped a process meanwhile, whose cost does not belong to the jobs.
        """
        self._times.cast("B")[:] = bytes(self._times.nbytes)
        self._ask("prepare", case, count)
        processes = self._wait_until_quiet()
        commands, before = self._server.counters()["commands"], self._cpu_ms(processes)
        with _suspended(processes if case.metric == "total" else []):
            self._ask("send", case, count)
        if case.metric != "commands":
            self._wait_for_jobs(count)
        self._ask("read", case, count)
        after = self._cpu_ms(processes)
        if case.metric != "commands" and not all(self._times[:count]):
            raise MeasurementError("some of the work was not done")
        sample = {part: (after[part] - before[part]) / count for part in after}
        sample["total"] = sum(sample.values())
        sample["commands"] = (self._server.counters()["commands"] - commands - 1) / count
        return sample if set(processes) == set(self._worker_processes()) else None

    def _environ(self, system: System, installation: Installation, cases: list[Case]) -> dict[str, str]:
        inherited = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
        return {
            **inherited,
            **installation.environ,
            "PYTHONPATH": os.pathsep.join(map(str, filter(None, (system.source, BENCH)))),
            "BENCH_URL": self._server.url,
            "BENCH_TASK": "sync",
            "BENCH_LANES": "0",
            "BENCH_EXECUTOR": system.executor,
            "BENCH_TIMES": str(self._directory / "times"),
            "BENCH_DATABASE": str(self._directory / "database.sqlite3"),
            "BENCH_CASES": json.dumps([case.name for case in cases]),
        }

    @contextmanager
    def _run_producer(self, python: str, app: str, environ: Mapping[str, str]) -> Iterator[subprocess.Popen[bytes]]:
        with (self._directory / "producer.log").open("wb") as log:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log, "bufsize": 0}
            environ = {**environ, "BENCH_IS_PRODUCER": "1"}
            with subprocess.Popen([python, "-m", "costs.producer", app], cwd=BENCH, env=environ, **pipes) as producer:
                try:
                    yield producer
                finally:
                    producer.kill()

    def _ask(self, phase: str, case: Case, count: int) -> None:
        self._producer.stdin.write(json.dumps([phase, case.name, count]).encode() + b"\n")
        self._read_answer()

    def _read_answer(self) -> None:
        if not select.select([self._producer.stdout], [], [], TIMEOUT_S)[0] or not self._producer.stdout.readline():
            log = (self._directory / "producer.log").read_text(errors="replace")
            raise MeasurementError(f"the producer failed or hung\n{log[-1500:]}")

    def _wait_for_jobs(self, count: int) -> None:
        def are_done() -> object:
            return self._times[count - 1] and all(self._times[:count])

        def are_acknowledged() -> bool:
            return not self._queue.unfinished(self._server.client)

        if self._workers:
            self._workers[0].wait_for(are_done, "run every job", TIMEOUT_S)
            self._workers[0].wait_for(are_acknowledged, "acknowledge every job", TIMEOUT_S, SERVER_POLL_S)

    def _wait_until_quiet(self) -> list[psutil.Process]:
        """Wait until no process of the workers is still starting, and return them all."""

        def is_quiet() -> bool:
            processes = self._worker_processes()
            before = self._cpu_ms(processes)["worker"]
            time.sleep(QUIET_S)
            is_running = any(process.status() == psutil.STATUS_RUNNING for process in processes)
            return not is_running and self._cpu_ms(processes)["worker"] - before < 1000 * QUIET_S / 5

        if self._workers:
            self._workers[0].wait_for(is_quiet, "become idle", TIMEOUT_S, 0)
        return self._worker_processes()

    def _worker_processes(self) -> list[psutil.Process]:
        return [process for worker in self._workers for process in worker.tree()]

    def _cpu_ms(self, worker_processes: list[psutil.Process]) -> Sample:
        return {
            "producer": _cpu_ms(self._producer.pid),
            "worker": sum(_cpu_ms(process.pid) for process in worker_processes),
            "server": _cpu_ms(self._server_pid),
        }


def _cpu_ms(pid: int) -> float:
    """Read a process's CPU clock, because psutil counts in steps of 10 ms. This is Linux's `clock_getcpuclockid`."""
    try:
        return 1000 * time.clock_gettime(~pid << 3 | 2)
    except OSError:  # The process has ended, so its sample is discarded.
        return 0


@contextmanager
def _suspended(processes: list[psutil.Process]) -> Iterator[None]:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.suspend()
    try:
        yield
    finally:
        for process in reversed(processes):
            with suppress(psutil.NoSuchProcess):
                process.resume()
