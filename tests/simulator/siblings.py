"""The worker processes of one command, which share its slots while all but one of them suffer faults.

They get a deployment of their own, in which this module stands in for the supervisor. It checks two promises: the
command never runs more jobs than its concurrency or a cap allows, and its slots do not stay unused while jobs wait.
"""

import asyncio
import logging
import os
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random

from echomq import EchoMQ, WorkerOptions
from echomq._utils.clock import SYSTEM_CLOCK
from echomq.engine.worker.shutdown import ShutdownPhase
from echomq.engine.worker.siblings.table import ALL_QUEUES, Siblings, SiblingTable, fields_by_queue
from echomq.testing.server.store import Store
from echomq.wiring.worker import ManagedWorker
from tests.simulator.history import History, Problem
from tests.simulator.world.kernel import Kernel, Process, current_thread
from tests.simulator.world.network import Network
from tests.simulator.world.runtime import virtual_runtime
from tests.simulator.world.server import Server

_FAULTS = ("freeze", "partition", "outage", "kill", "pause", "drain", "none", "none")
_ROUNDS = 5
_FAULT_S = 8
_POLL_INTERVAL_S = 1
_NOTICE_S = 1.5
"""How long it may take to notice a sibling's fault and fill its slots, once the poll that it was in has ended."""


async def load_model() -> AsyncIterator[None]:
    """A lifespan that only serves to declare a shared cap."""
    yield


@dataclass
class _Member:
    process: Process
    position: int
    worker: ManagedWorker


class SiblingSimulation:
    """Runs the deployment of a plan's seed, and adds a `Problem` to the history for each broken promise."""

    def __init__(self, history: History) -> None:
        self._history, self._kernel = history, Kernel()
        self._random = random = Random(f"siblings {history.plan.seed}")
        self._network = Network(self._kernel, Server(self._kernel, self._report, None, Store(0)), random, 0.001)
        self._queues = ["a", "b"][: random.randint(1, 2)]
        self._shards = random.choice((1, 1, 1, 2))
        self._options = WorkerOptions(
            concurrency=random.choice((1, 2, 5, 10)),
            queue_concurrency=random.choice(({}, {}, {"a": 1}, {"a": 3})),
            poll_interval=_POLL_INTERVAL_S,
            lease=12,
            max_crashes=99,
        )
        self._model_concurrency = Random(f"model {history.plan.seed}").choice((0, 0, 1, 2))  # For each process.
        self._model_queues = self._queues[: Random(f"model queues {history.plan.seed}").randint(1, 2)]
        self._healthy: int | None = None
        self._table = SiblingTable.create(3 + _ROUNDS)
        self._members: dict[int, _Member] = {}
        self._running = Counter[tuple[Process, str]]()
        self._unfinished: set[int] = set()
        self._served_at: dict[str, float] = {}  # When each queue last had no job waiting, or no slot for one.
        self._faults: list[str] = []

    def run(self) -> None:
        os.close(self._table.fd)
        with virtual_runtime(self._network, self._random, self._log):
            self._kernel.run(self._kernel.spawn(Process("supervisor"), lambda: asyncio.run(self._direct())))

    def _report(self, text: str) -> None:
        self._history.add(Problem(start=self._kernel.now, text=f"siblings: {text}, after {self._faults}"))

    def _log(self, record: logging.LogRecord) -> None:
        if "report this bug" in record.getMessage() or record.name == "asyncio":
            self._report(logging.Formatter().format(record))

    def _create_app(self) -> EchoMQ:
        app = EchoMQ("unix:///simulated", shards={"a": self._shards})
        if self._model_concurrency:
            app.lifespan(load_model, queues=self._model_queues, concurrency=self._model_concurrency)

        @app.task(name="async", queue="a")
        async def run_async(queue: str, number: int, seconds: float) -> None:
            with self._record_job(queue, number):
                await asyncio.sleep(seconds)

        @app.task(name="sync", queue="a", executor="thread")
        def run_sync(queue: str, number: int, seconds: float) -> None:
            with self._record_job(queue, number):
                SYSTEM_CLOCK.sleep(seconds)

        return app

    @contextmanager
    def _record_job(self, queue: str, number: int) -> Iterator[None]:
        key = current_thread().process, queue
        self._running[key] += 1
        processes = [member.process for member in self._members.values()]
        counts = {name: sum(self._running[process, name] for process in processes) for name in self._queues}
        total, caps = self._options.concurrency, self._options.queue_concurrency
        if sum(counts.values()) > total or counts[queue] > caps.get(queue, total):
            self._report(f"{counts} jobs run in {total} slots with the caps {caps}")
        if 0 < self._model_concurrency < self._count_model_jobs(key[0]):
            self._report(f"one process runs more than {self._model_concurrency} jobs of {self._model_queues}")
        self._note_full_queues()
        try:
            yield
        finally:
            self._running[key] -= 1
        self._unfinished.discard(number)

    def _count_model_jobs(self, process: Process) -> int:
        return sum(self._running[process, queue] for queue in self._model_queues)

    def _sum(self, field: int) -> int:
        return sum(self._table.row(member.position)[field] for member in self._members.values())

    def _note_full_queues(self) -> None:
        caps, is_full = self._options.queue_concurrency, self._sum(ALL_QUEUES.running) == self._options.concurrency
        for queue in self._queues:
            if is_full or (queue in caps and self._sum(fields_by_queue(caps)[queue].running) == caps[queue]):
                self._served_at[queue] = self._kernel.now
        if self._healthy and 0 < self._model_concurrency <= self._count_model_jobs(
            self._members[self._healthy].process
        ):
            self._served_at |= dict.fromkeys(self._model_queues, self._kernel.now)

    async def _watch(self, app: EchoMQ) -> None:
        """Report unused slots. A wake-up that goes to a faulty process delays jobs by a poll."""
        max_wait_s = _POLL_INTERVAL_S * (len(self._queues) + self._shards - 1) + _NOTICE_S
        while True:
            self._note_full_queues()
            for queue in self._queues:
                if not (await app.ajobs(queue).counts())["pending"]:
                    self._served_at[queue] = self._kernel.now
                if self._kernel.now - self._served_at.setdefault(queue, self._kernel.now) > max_wait_s:
                    self._report(f"jobs of {queue} wait beside unused slots at {self._kernel.now:.1f}")
            await asyncio.sleep(0.25)

    def _start(self, number: int) -> None:
        if (previous := self._members.get(number)) is not None:
            self._table.exclude(previous.position)
        worker, position = (
            ManagedWorker(self._create_app(), self._queues, options=self._options),
            self._table.add(number),
        )
        worker._siblings = Siblings(self._table, position)
        self._members[number] = member = _Member(Process(f"sibling{position}"), position, worker)
        self._kernel.spawn(member.process, lambda: asyncio.run(worker.arun(ctrl_c_raises=False)))

    def _inject(self, fault: str, number: int) -> None:
        member, end = self._members[number], self._kernel.now + _FAULT_S
        self._faults.append(f"{fault} {number} at {self._kernel.now:.1f}")
        match fault:
            case "freeze":
                member.process.frozen_until = end
            case "partition":
                self._network.routes[member.process].silent_until = end
            case "outage":
                self._network.cut_off(member.process, end)
            case "kill":
                self._network.kill(member.process)
                self._start(number)
            case "pause":
                if (loop := member.worker._loop) is not None:
                    loop.call_soon_threadsafe(lambda: member.worker.set_suspended(is_suspended=True))
            case "drain":
                member.worker.shut_down(ShutdownPhase.DRAINING)

    async def _direct(self) -> None:
        app, random = self._create_app(), self._random
        for number in range(1, random.randint(2, 3) + 1):
            self._start(number)
            await asyncio.sleep(random.uniform(0.1, 0.5))
        healthy, numbers = random.choice(list(self._members)), iter(range(10_000))
        self._healthy = healthy
        watching = asyncio.create_task(self._watch(app))
        for _ in range(_ROUNDS):
            fault, number = random.choice(_FAULTS), random.choice(list(self._members))
            if number != healthy:
                self._inject(fault, number)
            queue, seconds = random.choice(self._queues), random.choice((0.002, 0.5, 2))
            slots = self._options.queue_concurrency.get(queue, self._options.concurrency)
            calls = [
                (queue, next(numbers), seconds * random.uniform(0.5, 1)) for _ in range(random.choice((1, 4 * slots)))
            ]
            self._unfinished.update(number for _, number, _ in calls)
            await app.registry.get(random.choice(("async", "sync"))).options(queue=queue).aenqueue_many(calls)
            await asyncio.sleep(random.choice((0.002, 0.5, 4)))
        while self._unfinished and self._kernel.now < 200:  # noqa: ASYNC110 - other processes change it
            await asyncio.sleep(0.5)
        if self._unfinished:
            self._report(f"the jobs {self._unfinished} never finish")
        await asyncio.sleep(_FAULT_S + 2)
        for _ in range(3):  # A job whose lease has expired may be starting again, and has its slot before it runs.
            running = sum(self._running[each.process, name] for each in self._members.values() for name in self._queues)
            if self._sum(ALL_QUEUES.running) == running:
                break
            await asyncio.sleep(0.1)
        else:
            self._report("slots stay taken after their jobs have ended")
        watching.cancel()
        await asyncio.wait([watching])
