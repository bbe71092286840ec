"""Start servers, workers and producers, and take one measurement at a time."""

import json
import math
import os
import shlex
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import psutil
from redis import Redis

from comparison.processes import BENCH, POLL_S, MeasurementError, Sample, Server, Worker, create_times, run_worker
from comparison.queues import QUEUES, Installation
from comparison.scenarios import PAYLOAD_BYTES, RECOMMENDED_SERVER, Scenario, Setup
from echomq.protocol.retention.records import HistoryLimits
from tests.support.postgres import postgres_cluster
from tests.support.servers import built_module, valkey_server
from tests.support.topologies import wait_until

WARM_UP = 0.2  # The share of a run's jobs that is not timed.
COOL_DOWN = 0.15  # The share of real jobs at the end of a run that is not timed.
NEIGHBOR_JOBS = 309  # Eight run alone, then comes the long job, and 300 run beside it.
STARTUP_JOBS = 3
BUSY_JOBS = 10
SETTLE_S = 1
MEMORY_JOBS = 3_000
ENQUEUE_JOBS = 1_000
STEADY_WARM_UP_S = 3  # Long enough for echomq to start the task processes that the load needs.
STEADY_S = 4
STEADY_POLL_S = 0.05  # Frequent polling would compete with the workers.
IDLE_S = 20
MONTH_S = 30 * 86_400
QUIET_S = 0.25


@dataclass(frozen=True)
class _Snapshot:
    """A saved backlog. Loading it for each round is much faster than enqueueing it again."""

    path: Path
    jobs: int


class Bench(ExitStack):
    """The measurements of one scenario. Leaving the context stops its servers.

    Args:
        scenario: What to measure.
        installations: The queues by name.
        seconds: How long a timed run should take.
        jobs: A fixed job count, for trying the benchmark out.
        timeout: How many seconds to wait for a worker or producer.
    """

    def __init__(
        self,
        scenario: Scenario,
        installations: Mapping[str, Installation],
        *,
        seconds: float,
        jobs: int | None,
        timeout: float,
    ) -> None:
        super().__init__()
        self._scenario = scenario
        self._installations = installations
        self._seconds = seconds
        self._jobs = jobs
        self._timeout = timeout
        self._directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="emq-bench-")))
        self._servers: dict[str, Server] = {}
        self._snapshots: dict[Setup, _Snapshot] = {}
        self._started_queues: set[str] = set()
        self._database_environ: dict[str, str] = {}

    def measure(self, setup: Setup) -> Sample:
        """Measure one configuration once."""
        if self._scenario.has_database and not self._database_environ:
            database = self.enter_context(postgres_cluster())
            database.query((BENCH / "work" / "shop.sql").read_text())
            self._database_environ = database.environ
        if setup.server not in self._servers:
            self._servers[setup.server] = self._start_server(setup.server)
        return getattr(self, f"_measure_{self._scenario.method}")(setup, self._servers[setup.server])

    def _measure_work(self, setup: Setup, server: Server) -> Sample:
        """Time the middle of a backlog, so that as many jobs are half done when the clock starts as when it stops."""
        sample, ends = self._drain_work(setup, server)
        first, last = int(len(ends) * WARM_UP), int(len(ends) * (1 - COOL_DOWN))
        return {**sample, "rate": (last - first) * 1e9 / (ends[last] - ends[first])}

    def _measure_backlog(self, setup: Setup, server: Server) -> Sample:
        """Time a long backlog from the end of its first job, which includes the time to start task processes."""
        sample, ends = self._drain_work(setup, server)
        return {**sample, "rate": (len(ends) - 1) * 1e9 / (ends[-1] - ends[0])}

    def _drain_work(self, setup: Setup, server: Server) -> tuple[Sample, list[int]]:
        if setup not in self._snapshots:
            self._save_backlog(setup, server, self._work_count())
        return self._drain(setup, server)

    def _work_count(self) -> int:
        return self._jobs or self._scenario.jobs_per_core * psutil.cpu_count()

    def _measure_burst(self, setup: Setup, server: Server) -> Sample:
        """Time jobs that reach a new, idle worker together, from the first enqueue until the last has ended."""
        server.client.flushall()
        times = self._reset_times(self._work_count())
        with self._idle_workers(setup, server) as [worker]:
            started = self._produce(setup, server, "burst", len(times))
            self._wait_for_jobs(worker, setup, server, times)
        return {"rate": len(times) * 1e9 / (max(times) - started)}

    def _measure_neighbor(self, setup: Setup, server: Server) -> Sample:
        """Time short jobs beside a long one, on a new worker or on one that has run the same jobs before."""
        server.client.flushall()
        times = self._reset_times(self._jobs or NEIGHBOR_JOBS)
        with self._idle_workers(setup, server) as [worker]:
            if self._scenario.is_warm:
                self._produce(setup, server, "neighbor", len(times))
                self._wait_for_jobs(worker, setup, server, times)
                self._wait_until_quiet([worker])
                times.cast("B")[:] = bytes(times.nbytes)
            alone, beside = self._produce(setup, server, "neighbor", len(times))
        return {
            "p50_ms": statistics.median(beside),
            "p90_ms": statistics.quantiles(beside, n=10, method="inclusive")[-1],
            "max_ms": max(beside),
            "alone_ms": statistics.median(alone),
        }

    def _measure_startup(self, setup: Setup, server: Server) -> Sample:
        """Time new producers and a new worker, and measure the worker's memory once it is idle."""
        if setup.queue not in self._started_queues:
            self._started_queues.add(setup.queue)
            self._measure_startup(setup, server)  # Caches the bytecode, the files and the server's scripts.
        server.client.flushall()
        times, producer_ms = self._reset_times(STARTUP_JOBS), []
        application = self._installations[setup.queue].application
        for number in range(STARTUP_JOBS):
            launched = time.monotonic_ns()
            self._run_python(setup, server, "-c", f"from peers.{application} import send; send('{number}')")
            producer_ms.append((time.monotonic_ns() - launched) / 1e6)
        launched = time.monotonic_ns()
        with self._worker(setup, server) as worker:
            self._wait_for_jobs(worker, setup, server, times)
            time.sleep(SETTLE_S)
            self._wait_until_quiet([worker])
            return {
                "first_job_ms": (min(times) - launched) / 1e6,
                "idle_mb": worker.memory_bytes() / 1e6,
                "anonymous_mb": worker.anonymous_bytes() / 1e6,
                "producer_ms": statistics.median(producer_ms),
                "processes": len(worker.tree()),
            }

    def _measure_busy(self, setup: Setup, server: Server) -> Sample:
        """Measure a worker's memory while it holds ten jobs, each of which has done its work."""
        server.client.flushall()
        times = self._reset_times(BUSY_JOBS)
        self._produce(setup, server, "fill", BUSY_JOBS)
        with self._worker(setup, server) as worker:
            self._wait(worker, lambda: all(times), f"run {BUSY_JOBS} jobs at once")
            self._wait_until_quiet([worker])
            return {
                "busy_mb": worker.memory_bytes() / 1e6,
                "anonymous_mb": worker.anonymous_bytes() / 1e6,
                "processes": len(worker.tree()),
            }

    def _measure_steady(self, setup: Setup, server: Server) -> Sample:
        """Measure the cost of jobs that arrive one at a time, including their enqueue and the workers' idle cost."""
        rate = self._scenario.rate
        jobs = self._jobs or rate * STEADY_S
        skipped = min(jobs, int(rate * STEADY_WARM_UP_S))
        server.client.flushall()
        if self._scenario.is_production:
            self._fill_history(replace(setup, task="sync"), server)
        times = self._reset_times(skipped + jobs)
        with self._idle_workers(setup, server) as workers, ThreadPoolExecutor(1) as pool:
            producer = pool.submit(self._produce, setup, server, "steady", len(times))

            def sample_at(job: int) -> tuple[int, Sample]:
                def has_started() -> object:
                    if producer.done():
                        producer.result()  # Raises if the producer failed.
                    return times[job]

                self._wait(workers[0], has_started, "keep up", STEADY_POLL_S)
                worker_us = sum(worker.cpu_s() for worker in workers) * 1e6
                return time.monotonic_ns(), {**server.counters(), "worker_us": worker_us}

            (started, before), (ended, after) = sample_at(skipped), sample_at(-1)
            sent = producer.result()
            self._wait_for_jobs(workers[0], setup, server, times)
        done = max(1, sum(started < ran <= ended for ran in times))
        return {
            **{key: (after[key] - before[key]) / done for key in after},
            **_latencies(sent[skipped:], times[skipped:]),
            "rate": done * 1e9 / (ended - started),
        }

    def _fill_history(self, setup: Setup, server: Server) -> None:
        times = self._reset_times(HistoryLimits().max_jobs)
        self._produce(setup, server, "fill", len(times))
        with self._worker(setup, server) as worker:
            self._wait_for_jobs(worker, setup, server, times)
            worker.process.terminate()  # Leaves no registration or lease behind.
            worker.process.wait(self._timeout)

    def _measure_idle(self, setup: Setup, server: Server) -> Sample:
        """Measure what each idle worker adds per second to the cost of a server without clients."""
        seconds = 1 if self._jobs else IDLE_S

        def cost_per_second(duration: float) -> Sample:
            before = server.counters()
            time.sleep(duration)
            return {key: (value - before[key]) / duration for key, value in server.counters().items()}

        server.client.flushall()
        unused = cost_per_second(seconds / 10)
        with self._idle_workers(setup, server):
            time.sleep(seconds / 20)  # Celery looks for other workers first.
            used = cost_per_second(seconds)
        commands = used["commands"] / setup.workers
        return {
            "server_us": (used["server_us"] - unused["server_us"]) / setup.workers,
            "commands": commands,
            "monthly_millions": commands * MONTH_S / 1e6,
        }

    def _measure_drain(self, setup: Setup, server: Server) -> Sample:
        """Time a worker on a backlog. The first round also chooses the job count."""
        if setup in self._snapshots:
            return self._drain(setup, server)[0]
        speed = QUEUES[setup.queue].speed / (8 if setup.task == "io" else 1)
        self._save_backlog(setup, server, self._job_count(speed))
        sample, _ = self._drain(setup, server)
        while self._job_count(sample["rate"]) > 2 * sample["jobs"]:
            self._save_backlog(setup, server, self._job_count(sample["rate"]))
            sample, _ = self._drain(setup, server)
        if self._job_count(sample["rate"]) < sample["jobs"] / 3:
            self._save_backlog(setup, server, self._job_count(sample["rate"]))
        return sample

    def _job_count(self, speed: float) -> int:
        return self._jobs or math.ceil(speed * self._seconds / (1 - WARM_UP))

    def _save_backlog(self, setup: Setup, server: Server, jobs: int) -> None:
        server.client.flushall()
        self._produce(setup, server, "fill", jobs)
        server.client.save()
        path = (server.directory / "dump.rdb").rename(self._directory / f"{self._scenario.setups.index(setup)}.rdb")
        self._snapshots[setup] = _Snapshot(path, jobs)

    def _drain(self, setup: Setup, server: Server) -> tuple[Sample, list[int]]:
        """Run the saved backlog. Also return the times that the jobs recorded, in ascending order."""
        snapshot, unfinished = self._snapshots[setup], QUEUES[setup.queue].unfinished
        (server.directory / "dump.rdb").unlink(missing_ok=True)
        (server.directory / "dump.rdb").hardlink_to(snapshot.path)
        server.client.execute_command("DEBUG", "RELOAD", "NOSAVE")
        if not unfinished(server.client):
            raise MeasurementError("the check for unfinished jobs does not see the backlog")
        times, skipped = self._reset_times(snapshot.jobs), int(snapshot.jobs * WARM_UP)
        with self._worker(setup, server) as worker:
            self._wait(worker, lambda: times[skipped], "start")
            worker_s, server_s, sampled = worker.cpu_s(), server.cpu_s(), time.monotonic_ns()
            self._wait_for_jobs(worker, setup, server, times)
            ended = time.monotonic_ns()
            worker_s, server_s = worker.cpu_s() - worker_s, server.cpu_s() - server_s
        sampled_jobs = max(1, sum(ran > sampled for ran in times))
        sample = {
            "rate": (snapshot.jobs - skipped) * 1e9 / (ended - sorted(times)[skipped]),
            "worker_us": worker_s * 1e6 / sampled_jobs,
            "server_us": server_s * 1e6 / sampled_jobs,
            "jobs": snapshot.jobs,
        }
        return sample, sorted(times)

    def _measure_launch(self, setup: Setup, server: Server) -> Sample:
        """Measure the time from a worker's launch to its first job, and its proportional memory after some more."""
        server.client.flushall()
        times = self._reset_times(self._jobs or MEMORY_JOBS)
        self._produce(setup, server, "fill", len(times))
        launched = time.monotonic_ns()
        with self._worker(setup, server) as worker:
            self._wait_for_jobs(worker, setup, server, times)
            memory = worker.memory_bytes()
        return {"first_job_ms": (min(times) - launched) / 1e6, "worker_mib": memory / 1024**2}

    def _measure_memory(self, setup: Setup, server: Server) -> Sample:
        """Measure what deleting the jobs frees, which excludes cached scripts and connection buffers."""
        jobs = self._jobs or MEMORY_JOBS
        server.client.execute_command("FLUSHALL", "SYNC")
        self._produce(setup, server, "fill", jobs)
        server.client.client_kill_filter(_type="normal", skipme=True)
        full = server.client.info("memory")["used_memory"]
        server.client.execute_command("FLUSHALL", "SYNC")
        return {"bytes": (full - server.client.info("memory")["used_memory"]) / jobs}

    def _measure_enqueue(self, setup: Setup, server: Server) -> Sample:
        server.client.flushall()
        return self._produce(setup, server, "rates", self._jobs or ENQUEUE_JOBS)

    def _start_server(self, kind: str) -> Server:
        arguments = RECOMMENDED_SERVER if kind == "recommended" else ()
        if kind == "module":
            if (module := built_module()) is None:
                raise MeasurementError("building the native module requires a C compiler")
            arguments = ("--loadmodule", module)
        arguments += ("--rdbcompression", "no", "--repl-diskless-sync-delay", "0")
        server = self.enter_context(valkey_server(*arguments, tcp=True, persistent=self._scenario.is_production))
        if self._scenario.is_production:
            self.enter_context(valkey_server("--replicaof", "127.0.0.1", str(server.port), tcp=True))
            wait_until(lambda: b"state=online" in server.execute("INFO", "replication"), "the replica")
        url = f"redis://127.0.0.1:{server.port}"
        client = Redis.from_url(url, decode_responses=True, socket_timeout=self._timeout)
        return Server(self.enter_context(client), url, server.directory)

    def _reset_times(self, jobs: int) -> memoryview:
        return create_times(self._directory / "times", jobs)

    def _environ(self, setup: Setup, url: str) -> dict[str, str]:
        if not (self._directory / "times").exists():
            self._reset_times(1)
        inherited = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
        return {
            **inherited,
            **self._installations[setup.queue].environ,
            **self._database_environ,
            "PYTHONPATH": os.pathsep.join(filter(None, (str(BENCH), os.environ.get("PYTHONPATH")))),
            "BENCH_URL": url,
            "BENCH_TASK": setup.task,
            "BENCH_RESULT": "done" if self._scenario.returns_value else "",
            "BENCH_LANES": str(setup.lanes),
            "BENCH_EXECUTOR": setup.executor,
            "BENCH_TIMES": str(self._directory / "times"),
        }

    def _produce(self, setup: Setup, server: Server, role: str, jobs: int) -> Any:
        arguments = (self._installations[setup.queue].application, role, jobs, PAYLOAD_BYTES, self._scenario.rate)
        output = self._run_python(setup, server, "-m", "peers.producer", *map(str, arguments))
        return json.loads(output.splitlines()[-1])

    def _run_python(self, setup: Setup, server: Server, *arguments: str) -> str:
        command = [self._installations[setup.queue].python, *arguments]
        environ = self._environ(setup, server.url)
        try:
            result = subprocess.run(
                command, cwd=BENCH, env=environ, capture_output=True, text=True, timeout=self._timeout, check=False
            )
        except subprocess.TimeoutExpired as error:
            raise MeasurementError(f"the producer did not finish in {self._timeout:g} s") from error
        if result.returncode:
            raise MeasurementError(f"the producer failed\n{result.stderr[-1500:]}")
        return result.stdout

    @contextmanager
    def _idle_workers(self, setup: Setup, server: Server) -> Iterator[list[Worker]]:
        """Run workers, and wait until they have connected and their CPU use has settled."""
        with ExitStack() as stack:
            workers = [stack.enter_context(self._worker(setup, server, number)) for number in range(setup.workers)]
            for worker in workers:
                self._wait(worker, worker.is_connected, "connect", QUIET_S)
            self._wait_until_quiet(workers)
            yield workers
            for worker in workers:
                if worker.process.poll() is not None:
                    raise worker.error("exited")

    def _worker(self, setup: Setup, server: Server, number: int = 0) -> AbstractContextManager[Worker]:
        """Run a worker by its own command, with its output going to a file."""
        queue, log = QUEUES[setup.queue], self._directory / f"worker-{number}.log"
        flags = "" if setup.settings == "default" else setup.settings
        naming = queue.naming.format(number=number) if setup.workers > 1 else ""
        command = shlex.split(f"{queue.command} {flags} {naming}")
        return run_worker(command, self._environ(setup, server.url), log)

    def _wait_until_quiet(self, workers: list[Worker]) -> None:
        def is_quiet() -> bool:
            before = sum(worker.cpu_s() for worker in workers)
            time.sleep(QUIET_S)
            return sum(worker.cpu_s() for worker in workers) - before < QUIET_S / 5

        self._wait(workers[0], is_quiet, "become idle")

    def _wait_for_jobs(self, worker: Worker, setup: Setup, server: Server, times: memoryview) -> None:
        self._wait(worker, lambda: times[-1] and all(times), "run every job")
        self._wait(worker, lambda: not QUEUES[setup.queue].unfinished(server.client), "acknowledge every job")

    def _wait(self, worker: Worker, condition: Callable[[], object], goal: str, poll_s: float = POLL_S) -> None:
        worker.wait_for(condition, goal, self._timeout, poll_s)


def _latencies(sent_ns: Iterable[int], started_ns: Iterable[int]) -> Sample:
    ms = [(started - sent) / 1e6 for sent, started in zip(sent_ns, started_ns, strict=True)]
    return {"p50_ms": statistics.median(ms), "p99_ms": statistics.quantiles(ms, n=100, method="inclusive")[-1]}
