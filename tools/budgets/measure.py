"""Counts what a job costs, in a way that does not depend on the machine's load.

A producer and a worker take turns in one thread, against a real server. Their clock only moves between jobs, so the
worker always sees jobs arrive 10 ms apart, and batches them in the same way. Each scenario is sampled several times.
Periodic work and the server's own timeouts add to some of the samples, so every count is their lower quartile.
"""

import asyncio
import functools
import json
import logging
import os
import platform
import random
import re
import select
import selectors
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from types import FrameType
from typing import Any, BinaryIO
from unittest.mock import patch

from echomq import ConnectionOptions, EchoMQ, Worker, WorkerOptions
from echomq._utils.clock import use_sources
from echomq.workflows import chain
from tests.support.callgrind import read_count, write_launcher
from tests.support.connection import RawConnection
from tests.support.servers import valkey_server
from tools.budgets import process_task
from tools.budgets.process_task import CALLS, DIRECTORY_VARIABLE, GATE, INLINED_SINCE_PYTHON_3_12, is_json_decoder
from tools.budgets.scenarios import SCENARIOS, Flow

JOB_INTERVAL_S = 0.01
ACK_DELAY_S = 0.1  # At least the time for which a worker delays acknowledgements.
WARM_UP_JOBS = 110  # A worker only delays acknowledgements after a second.
BACKLOG_STEP_S = 0.001
MAX_BACKLOG_STEPS = 20_000
ITERATIONS_PER_PROCESS_JOB = 5  # Enough for the loop to claim a job, so that the worker finds the jobs short.
STALL_S = 5  # After this long, the worker may be waiting for a timer, such as a backoff.
TIMEOUT_S = 600

Breakdown = dict[str, dict[str, float]]
"""The counts per job, by metric and then by command or function."""


class Meter:
    """Counts the server's work, and the calls of echomq's functions. Resuming a coroutine counts as a call."""

    def __init__(self, client: RawConnection, dumps: Path | None, process_calls: Path) -> None:
        self._client = client
        self._dumps = dumps
        self._process_calls = process_calls
        self._calls: list[tuple[str, str]] = []
        self._producer_thread: int | None = None

    def profile(self, frame: FrameType, event: str, function: object) -> None:
        """Record a call. Those of other packages are left out, because they depend on the installed versions."""
        if not (module := frame.f_globals.get("__name__", "")).startswith("echomq."):
            return
        side = "producer" if threading.get_ident() == self._producer_thread else "worker"
        if event == "call" and frame.f_code.co_name not in INLINED_SINCE_PYTHON_3_12:
            self._calls.append((f"{side}_calls", f"{module}:{frame.f_code.co_qualname}"))
        elif event == "c_call" and is_json_decoder(function):
            self._calls.append(("decodes", f"{side} {module}:{frame.f_code.co_qualname}"))

    @contextmanager
    def producing(self) -> Iterator[None]:
        """Attribute this thread's calls to the producer."""
        self._producer_thread = threading.get_ident()
        yield
        self._producer_thread = None

    def sample(self, action: Callable[[], None]) -> Counter[tuple[str, str]]:
        """Return the counts of an action, by metric and name."""
        before = self._read_commands()
        if self._dumps:
            read_count(self._client, self._dumps)
        self._calls.clear()
        self._process_calls.write_text("")
        with profiled(self.profile):
            action()
        counts = Counter(self._calls)
        for line in self._process_calls.read_text().splitlines():
            counts.update((metric, name) for metric, name in json.loads(line))
        if self._dumps:
            counts["instructions", "server"] = read_count(self._client, self._dumps)
        return counts + (self._read_commands() - before)

    @contextmanager
    def without_lua_collector(self) -> Iterator[None]:
        """Collect Lua's garbage now instead of in the block, which would pay for an arbitrary part of a cycle.

        The collector is slowed to a crawl, because the server restarts a stopped one every 50 scripts.
        """
        speed = self._client.execute("EVAL", "collectgarbage() return collectgarbage('setstepmul', 1)", 0)
        assert isinstance(speed, int), speed
        yield
        self._client.execute("EVAL", f"collectgarbage('setstepmul', {speed})", 0)

    def wait_for_server(self) -> None:
        """Wait until the server has replied to all commands of the worker that do not block."""
        for _ in range(2):  # The first reply may be written before the others of its round.
            self._client.execute("PING")

    def _read_commands(self) -> Counter[tuple[str, str]]:
        calls = re.findall(r"cmdstat_(\S+?):calls=(\d+)", read_info(self._client, "commandstats"))
        return Counter(
            {("commands", name): int(count) for name, count in calls if name not in ("info", "echo", "ping")}
        )


class SteppedLoop(selectors.DefaultSelector):
    """Runs an event loop on demand, with a manual clock. As the loop's selector, it sees when the loop is idle."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 1000.0
        self.loop = asyncio.SelectorEventLoop(self)
        self._condition: Callable[[], bool] = lambda: True
        self._started_s = 0.0

    def run_until(self, condition: Callable[[], bool]) -> None:
        """Run the loop until it is idle and the condition holds."""
        self._condition, self._started_s = condition, time.perf_counter()
        self.loop.run_forever()

    def advance(self, seconds: float) -> None:
        """Move the clock, and run the timers that become due."""
        self.now_s += seconds
        self.run_until(lambda: True)

    def step(self, seconds: float) -> None:
        """Move the clock, and run a single iteration of the loop."""
        self.now_s += seconds
        self.loop.stop()
        self.loop.run_forever()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Return the ready sockets, or stop the loop if it has nothing more to wait for."""
        if (ready := super().select(0)) or timeout == 0:
            return ready
        with profiled(None):
            if self._condition():
                self.loop.stop()
                return []
        waited_s = time.perf_counter() - self._started_s
        if waited_s > TIMEOUT_S:
            raise TimeoutError("The worker did not reach the state that the scenario waits for.")
        if waited_s > STALL_S:
            self.now_s += JOB_INTERVAL_S
        return super().select(0.1)


class Workload:
    """The task of a scenario, and a worker that runs it."""

    def __init__(self, app: EchoMQ, meter: Meter, stepper: SteppedLoop, name: str, gate: BinaryIO) -> None:
        self._app, self._meter, self._stepper = app, meter, stepper
        self._scenario = scenario = SCENARIOS[name]
        self._may_run = threading.Semaphore(0)
        self._gate = gate
        self._enqueued = 0

        @functools.wraps(scenario.function)
        def run_in_thread(*args: object, **kwargs: object) -> object:
            self._may_run.acquire(timeout=TIMEOUT_S)  # The thread would otherwise race with the event loop.
            return scenario.function(*args, **kwargs)

        if scenario.in_process:
            self._task = process_task.register(app, name)
        elif scenario.flow is Flow.BACKLOG:
            self._task = app.task(name=name, **scenario.task_options)(scenario.function)
        else:
            self._task = app.task(name=name, executor="thread", **scenario.task_options)(run_in_thread)
        pool_size = 1 if scenario.flow is Flow.BACKLOG else None  # How far a pool grows would depend on the machine.
        self.worker = Worker(app, options=WorkerOptions(process_pool_size=pool_size))
        self.worker._prefers_task_processes = scenario.in_process  # noqa: SLF001 - as under `echomq worker`

    def measure(self) -> Breakdown:
        """Return the scenario's counts. The worker must be waiting for jobs."""
        scenario, meter = self._scenario, self._meter
        if scenario.flow is Flow.REMOVAL:
            samples = []
            for _ in range(scenario.samples):
                self._run_jobs()
                with meter.without_lua_collector():
                    samples.append(meter.sample(self._remove_dead_jobs))
        elif scenario.flow is Flow.BACKLOG:
            self._drain_backlog()
            if scenario.delays_acks:
                self._stepper.advance(WARM_UP_JOBS * JOB_INTERVAL_S)
                self._drain_backlog()
            samples = [meter.sample(self._drain_backlog) for _ in range(scenario.samples)]
        else:
            self._run_jobs(WARM_UP_JOBS if scenario.delays_acks else None)
            with meter.without_lua_collector():
                samples = [meter.sample(self._run_jobs) for _ in range(scenario.samples)]
        breakdown = summarize(samples, scenario.jobs)
        if not scenario.counts_decodes:
            breakdown.pop("decodes", None)
        return breakdown

    def _run_jobs(self, count: int | None = None) -> None:
        scenario = self._scenario
        for number in range(count or scenario.jobs):
            with self._meter.producing():
                task = self._task.options(**scenario.job_options(number)) if scenario.job_options else self._task
                handle = task.enqueue(*scenario.args(number))
            self._enqueued += 1
            self._stepper.run_until(lambda: self.worker.running == 1)
            if scenario.in_process:
                self._gate.write(b"1")
            else:
                self._may_run.release()
            self._stepper.run_until(lambda: self.worker.running == 0)
            self._stepper.advance(JOB_INTERVAL_S)
            if not scenario.delays_acks:
                self._stepper.run_until(self._is_acknowledged)
            if scenario.reads_results:
                with self._meter.producing():
                    handle.result()
        if scenario.delays_acks:
            self._stepper.advance(ACK_DELAY_S)
            self._stepper.run_until(self._is_acknowledged)

    def _drain_backlog(self) -> None:
        """Let the server and the loop take turns, so that every run fetches and acknowledges the same batches."""
        jobs, length, task = self._scenario.jobs, self._scenario.chain_length, self._task
        calls = [self._scenario.args(number) for number in range(jobs // length)]
        with self._meter.producing():
            if length == 1:
                task.enqueue_many(calls)
            else:
                for args in calls:
                    chain(task.node(*args), *[task.node() for _ in range(length - 1)]).enqueue()
        self._enqueued += jobs
        for _ in range(MAX_BACKLOG_STEPS):
            with profiled(None):
                self._meter.wait_for_server()
                if self._is_acknowledged():
                    return
            if self._scenario.in_process:
                self._finish_process_job()
            self._stepper.step(BACKLOG_STEP_S)
        raise TimeoutError("The worker did not drain the backlog.")

    def _finish_process_job(self) -> None:
        """If the task process has a job, let that job end, and wait until its result can be read."""
        for _ in range(ITERATIONS_PER_PROCESS_JOB):
            self._stepper.step(0)
            with profiled(None):
                self._meter.wait_for_server()
        assert self.worker._pool is not None  # noqa: SLF001 - nothing public shows a single job
        for process in self.worker._pool._processes:  # noqa: SLF001
            if process._receiver is not None:  # noqa: SLF001
                self._gate.write(b"1")
                select.select([process._transport.get_extra_info("socket")], [], [], TIMEOUT_S)  # noqa: SLF001

    def _is_acknowledged(self) -> bool:
        stats = self.worker.stats
        return stats.completed + stats.retried + stats.dead >= self._enqueued

    def _remove_dead_jobs(self) -> None:
        with self._meter.producing():
            progress = self._app.bulk().remove("state:dead")
        assert progress.changed == self._scenario.jobs, progress


@contextmanager
def profiled(function: Callable[[FrameType, str, Any], object] | None) -> Iterator[None]:
    """Replace this thread's profile function."""
    previous = sys.getprofile()
    sys.setprofile(function)
    try:
        yield
    finally:
        sys.setprofile(previous)


def count_calls(action: Callable[[], object]) -> dict[str, float]:
    """Return how often an action calls each of echomq's functions in this thread."""
    calls = Counter[str]()

    def profile(frame: FrameType, event: str, _: object) -> None:
        module, code = frame.f_globals.get("__name__", ""), frame.f_code
        # The connector's calls depend on the pieces in which a reply arrives.
        is_counted = module.startswith("echomq.") and not module.startswith("echomq.connector.")
        if event == "call" and is_counted and code.co_name not in INLINED_SINCE_PYTHON_3_12:
            calls[f"{module}:{code.co_qualname}"] += 1

    with profiled(profile):
        action()
    return dict(sorted(calls.items()))


def read_info(client: RawConnection, section: str) -> str:
    """Return a section of the server's INFO."""
    reply = client.execute("INFO", section)
    assert isinstance(reply, bytes), reply
    return reply.decode()


def summarize(samples: Sequence[Counter[tuple[str, str]]], jobs: int) -> Breakdown:
    """Return the lower quartile of each count, divided by the number of jobs in a sample."""
    breakdown: Breakdown = {}
    for metric, name in sorted(set().union(*samples)):
        if count := sorted(sample[metric, name] for sample in samples)[len(samples) // 4]:
            breakdown.setdefault(metric, {})[name] = count / jobs
    return breakdown


def measure_scenario(url: str, client: RawConnection, meter: Meter, scenario: str, gate: BinaryIO) -> Breakdown:
    """Run one scenario on an empty server, with a new application and worker."""
    client.execute("FLUSHALL", "SYNC")
    stepper = SteppedLoop()
    connection = ConnectionOptions(connect_timeout=TIMEOUT_S, reply_timeout=TIMEOUT_S)
    with (
        closing(stepper.loop),
        patch("time.monotonic", lambda: stepper.now_s),
        patch("echomq.engine.worker.execution.progress.MERGE_INTERVAL_S", TIMEOUT_S),  # It passes in real time.
        patch("echomq.wiring.worker.locate_app", lambda _: f"{process_task.__name__}:app"),
        use_sources(time, random.Random(0)),
        EchoMQ(url, connection=connection, environ={}) as app,
    ):
        workload = Workload(app, meter, stepper, scenario, gate)
        run = stepper.loop.create_task(workload.worker.arun())
        stepper.run_until(lambda: run.done() or "\nblocked_clients:0" not in read_info(client, "clients"))
        assert not run.done(), run.result()
        breakdown = workload.measure()
        workload.worker.stop()
        while not run.done():
            client.execute("PING")  # Keeps the clock from running ahead of the server.
            stepper.advance(0.001)
        run.result()
    return breakdown


def measure(scenarios: Sequence[str], *, use_callgrind: bool) -> tuple[str, dict[str, Breakdown]]:
    """Return the server's version and architecture, and the counts of each scenario."""
    logging.basicConfig(handlers=[logging.NullHandler()])
    settings = ("--hz", "1", "--slowlog-log-slower-than", "-1")
    with tempfile.TemporaryDirectory(prefix="emq-") as directory:
        dumps = Path(directory) if use_callgrind else None
        os.mkfifo(Path(directory, GATE))
        with (
            valkey_server(
                *settings, binary=write_launcher(dumps) if dumps else "", start_timeout_s=TIMEOUT_S
            ) as server,
            RawConnection(server.unix_path) as client,
            Path(directory, GATE).open("r+b", buffering=0) as gate,
            patch.dict(os.environ, {DIRECTORY_VARIABLE: directory}),
        ):
            client.execute("DEBUG", "PAUSE-CRON", 1)  # Its cost depends on how long the run takes.
            client.execute("CONFIG", "SET", "busy-reply-threshold", TIMEOUT_S * 1000)
            name, version = re.findall(r"(redis|valkey)_version:(\S+)", read_info(client, "server"))[-1]
            meter = Meter(client, dumps, Path(directory, CALLS))
            threading.setprofile(meter.profile)
            counts = {scenario: measure_scenario(server.url, client, meter, scenario, gate) for scenario in scenarios}
            threading.setprofile(None)
            return f"{name} {version} on {platform.machine()}", counts
