"""Run tenants with jobs of different lengths on real workers, and add up the time that each gets."""

import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from enum import Enum
from pathlib import Path
from typing import NamedTuple

from echomq import EchoMQ
from echomq.workflows import chain
from sharing import worker
from sharing.worker import SLOTS
from tests.support.servers import valkey_server
from tests.support.subprocesses import wait_until

SLOW_S, FAST_S = 3.0, 0.05
FAST_JOBS = 300
"""Per worker, so that an equal share takes the same time with any number of workers."""
FAST = "fast"
CASES = [(30, 1), (30, 3), (1, 1), (1, 3)]
"""Slow lanes and workers."""
WEIGHTED_CASES = [(SLOW_S, FAST_S, 1), (FAST_S, SLOW_S, 1), (SLOW_S, FAST_S, 3), (0.2, 0.2, 1), (0.5, 0.005, 1)]
"""The job lengths of the lanes with weights 3 and 1, and workers."""
WEIGHTED_S = 45
CHILDREN, CHILD_S = 300, 1.0
NODE_S, BACKLOG_JOB_S, CHAIN_S = 0.1, 10.0, 20


class Policy(Enum):
    """How the next job is chosen."""

    FIFO = "First in, first out"
    ROUND_ROBIN = "Round-robin"
    SHARE = "Lanes in echomq"


class Run(NamedTuple):
    """The period for which a job occupied a slot, in seconds."""

    tenant: str
    start: float
    end: float


class Deployment:
    """The producer of one scenario, and the journal of its workers."""

    def __init__(self, app: EchoMQ, journal: Path, policy: Policy) -> None:
        self.app = app
        self._journal = journal
        self._policy = policy
        self._task = worker.define_task(app)
        self._fan_out = worker.define_fan_out(app, self._task)

    def enqueue(self, tenant: str, seconds: float, count: int) -> None:
        """Enqueue jobs of one length."""
        if self._policy is Policy.ROUND_ROBIN:
            self.app.jobs("default").enqueue_many([f"{tenant} {seconds}".encode()] * count, lane=tenant)
        else:
            lane = tenant if self._policy is Policy.SHARE else None
            self._task.options(lane=lane).enqueue_many([(tenant, seconds)] * count)

    def enqueue_parent(self, tenant: str, seconds: float, count: int) -> None:
        """Enqueue a job that enqueues jobs of one length."""
        self._fan_out.options(lane=tenant).enqueue(tenant, seconds, count)

    def enqueue_chain(self, tenant: str, seconds: float, count: int) -> None:
        """Enqueue a chain of nodes of one length."""
        chain(*(self._task.options(lane=tenant).node(tenant, seconds) for _ in range(count))).enqueue()

    def runs(self, origin: float = 0) -> list[Run]:
        """Return the finished jobs, with times relative to `origin`."""
        lines = map(str.split, self._journal.read_text().split("\n")[:-1])
        return [Run(tenant, float(start) - origin, float(end) - origin) for tenant, start, end in lines]


@contextmanager
def deploy(workers: int, policy: Policy = Policy.SHARE) -> Iterator[Deployment]:
    """Start a server without the module, and workers with default settings."""
    with (
        valkey_server() as server,
        tempfile.NamedTemporaryFile("a") as journal,
        EchoMQ(server.url) as app,
        ExitStack() as stack,
    ):
        flags = ["--round-robin"] if policy is Policy.ROUND_ROBIN else []
        for _ in range(workers):
            process = subprocess.Popen([sys.executable, worker.__file__, server.url, *flags], stdout=journal)
            stack.enter_context(process)
            stack.callback(process.kill)
        wait_until(lambda: flags or sum(each.state != "starting" for each in app.inspector().workers()) == workers)
        yield Deployment(app, Path(journal.name), policy)


def worker_time(runs: Sequence[Run], until: float, tenant: str | None = None) -> float:
    """Return the seconds that one tenant or all have used between 0 and `until`."""
    return sum(max(min(run.end, until) - max(run.start, 0), 0) for run in runs if tenant in (None, run.tenant))


def run_burst(slow_lanes: int, workers: int, policy: Policy, *, min_s: float = 0, max_s: float) -> list[Run]:
    """Enqueue short jobs at time 0, when every slot is halfway through a long one, and wait for them."""
    with deploy(workers, policy) as deployment:
        for number in range(slow_lanes):
            deployment.enqueue(f"slow-{number}", SLOW_S, 1500 * workers // slow_lanes)
        wait_until(deployment.runs)
        time.sleep(SLOW_S / 2)
        origin, count = time.monotonic(), FAST_JOBS * workers
        deployment.enqueue(FAST, FAST_S, count)
        time.sleep(min_s)
        while time.monotonic() < origin + max_s and sum(run.tenant == FAST for run in deployment.runs()) < count:
            time.sleep(0.5)
        time.sleep(SLOW_S + 0.5)  # The running jobs reach the journal.
        return deployment.runs(origin)


def measure_burst(slow_lanes: int, workers: int) -> tuple[float, float]:
    """Return the slowdown against an equal share, which is extrapolated above 3, and how busy the slots were."""
    ideal_s = FAST_JOBS * FAST_S * (slow_lanes + 1) / SLOTS
    runs = run_burst(slow_lanes, workers, Policy.SHARE, max_s=3 * ideal_s)
    ends = [run.end for run in runs if run.tenant == FAST and run.end <= 3 * ideal_s]
    finished = max(len(ends), 1) / (FAST_JOBS * workers)
    elapsed_s = max(ends) if finished == 1 else 3 * ideal_s
    return elapsed_s / finished / ideal_s, worker_time(runs, elapsed_s) / (elapsed_s * SLOTS * workers)


def measure_fan_out(workers: int) -> tuple[float, float]:
    """Return the slowdown of an only child behind another lane's children, and how busy the slots were."""
    with deploy(workers) as deployment:
        deployment.enqueue_parent("slow", CHILD_S, CHILDREN)
        wait_until(deployment.runs)
        time.sleep(CHILD_S / 2)
        origin = time.monotonic()
        deployment.enqueue_parent(FAST, CHILD_S, 1)
        while not (ends := [run.end for run in deployment.runs(origin) if run.tenant == FAST]):
            assert time.monotonic() < origin + 2 * CHILDREN * CHILD_S / SLOTS, "the child has not run"
            time.sleep(0.5)
        time.sleep(CHILD_S + 0.5)
        return ends[0] / CHILD_S, worker_time(deployment.runs(origin), ends[0]) / (ends[0] * SLOTS * workers)


def measure_chain(workers: int) -> tuple[float, float]:
    """Return the slowdown of a chain against having a slot to itself, and how busy the slots were."""
    slots, nodes = SLOTS * workers, round(CHAIN_S / NODE_S)
    with deploy(workers) as deployment:
        for number in range(1, slots + 1):  # Spread the ends of the long jobs evenly, as in a backlog of some age.
            deployment.enqueue("slow", BACKLOG_JOB_S * number / slots, 1)
        deployment.enqueue("slow", BACKLOG_JOB_S, 30 * slots)
        wait_until(lambda: len(deployment.runs()) >= slots)
        origin = time.monotonic()
        deployment.enqueue_chain(FAST, NODE_S, nodes)
        time.sleep(CHAIN_S + BACKLOG_JOB_S + 0.5)
        runs = deployment.runs(origin)
    finished = sum(run.tenant == FAST and run.end <= CHAIN_S for run in runs)
    return nodes / max(finished, 1), worker_time(runs, CHAIN_S) / (CHAIN_S * slots)


def measure_successors(pool: ThreadPoolExecutor) -> list[tuple[float, float]]:
    """Print and return the slowdown and the busy slots for work that other jobs start."""
    measures = {"chain": measure_chain, "fan-out": measure_fan_out}
    cases = [(name, workers) for name in measures for workers in (1, 3)]
    results = list(pool.map(lambda case: measures[case[0]](case[1]), cases))
    print("\n      work  workers  slowdown  busy slots")
    for (name, workers), (slowdown, busy) in zip(cases, results, strict=True):
        print(f"{name:>10}{workers:9}{slowdown:10.2f}{busy:12.1%}")
    return results


def measure_weights(heavy_s: float, light_s: float, workers: int) -> float:
    """Return the ratio of the worker time of two backlogged lanes with weights 3 and 1."""
    with deploy(workers) as deployment:
        deployment.app.lanes("default").set_weight("heavy", 3)
        for tenant, seconds, share in (("heavy", heavy_s, 0.75), ("light", light_s, 0.25)):
            deployment.enqueue(tenant, seconds, round(2 * share * WEIGHTED_S * SLOTS * workers / seconds))
        time.sleep(2 * SLOW_S)  # The first lane had taken every slot.
        origin = time.monotonic()
        time.sleep(WEIGHTED_S + SLOW_S + 0.5)
        runs = deployment.runs(origin)
    return worker_time(runs, WEIGHTED_S, "heavy") / worker_time(runs, WEIGHTED_S, "light")


def measure_share() -> dict[str, float]:
    """Print every case, and return the worst figures. The cases mostly sleep, so three run at a time."""
    with ThreadPoolExecutor(3) as pool:
        bursts = list(pool.map(lambda case: measure_burst(*case), CASES))
        print("slow lanes  workers  slowdown  busy slots")
        for (lanes, workers), (slowdown, busy) in zip(CASES, bursts, strict=True):
            print(f"{lanes:10}{workers:9}{slowdown:10.2f}{busy:12.1%}")
        results = bursts + measure_successors(pool)
        ratios = list(pool.map(lambda case: measure_weights(*case), WEIGHTED_CASES))
        print("\n  weight 3  weight 1  workers  ratio of time")
        for (heavy_s, light_s, workers), ratio in zip(WEIGHTED_CASES, ratios, strict=True):
            print(f"{heavy_s:8g} s{light_s:8g} s{workers:9}{ratio:15.2f}")
    return {
        "fair_slowdown": max(slowdown for slowdown, _ in results),
        "busy_slots": min(busy for _, busy in results),
        "weight_error": max(abs(ratio / 3 - 1) for ratio in ratios),
    }
