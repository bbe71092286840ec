"""A runner of tasks without a server, for tests."""

import contextlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Self

from echomq.app import EchoMQ
from echomq.protocol.records import Claimed, Token
from echomq.tasks import Backoff
from echomq.worker.execution.executor import Executor
from echomq.worker.execution.invoke import WorkerResources
from echomq.worker.execution.process_pool import ProcessPool
from echomq.worker.job import ActiveJob
from echomq.worker.outcome import Outcome
from echomq.worker.stats import WorkerStats
from tests.support.fakes import FixedRandom
from tests.unit.worker.helpers import make_job_id, make_resources, wait_until

__all__ = ["ExecutorHarness", "payload_for"]


class ExecutorHarness:
    """A runner of an application's tasks, and the endings it told."""

    def __init__(self) -> None:
        self.app = EchoMQ("valkey://127.0.0.1:1")  # nothing connects
        self.endings: list[tuple[ActiveJob, Outcome]] = []
        self.counts = WorkerStats()
        self.pool = ThreadPoolExecutor(2)
        self.given: dict[type, object] = {}
        self.processes = ProcessPool(1)
        self.runner: Executor

    @classmethod
    @contextlib.contextmanager
    def open(cls) -> Iterator[Self]:
        bench = cls()
        yield bench
        bench.processes.close()
        bench.pool.shutdown()

    def begin(self, *, grace_ms: int = 50, on_interrupt: Callable[[KeyboardInterrupt], None] | None = None) -> None:
        self.runner = Executor(
            WorkerResources(
                registry=self.app.registry,
                threads=self.pool,
                processes=self.processes,
                server_clock=self.app.session.server_clock,
                counts=self.counts,
                backoff=Backoff.fixed(7),
                grace_ms=grace_ms,
                dice=FixedRandom(0.5),
                given=self.given,
                middleware=self.app.middleware,
            ),
            make_resources(self.app.jobs("mail")),
            on_end=lambda hold, outcome: self.endings.append((hold, outcome)),
            on_interrupt=on_interrupt,
        )

    def start(self, payload: bytes | None, *, attempt: int = 1) -> ActiveJob:
        hold = ActiveJob.from_claim(Claimed(make_job_id(), payload, Token(attempt)), deadline_ms=10**15)
        self.runner.start(hold)
        return hold

    async def next_outcome(self, payload: bytes | None) -> Outcome:
        """Run one more job and return how it ended."""
        self.endings.clear()
        self.start(payload)
        await wait_until(lambda: bool(self.endings))
        ((_, outcome),) = self.endings
        return outcome

    async def outcome(self, payload: bytes | None) -> Outcome:
        self.begin()
        self.start(payload)
        await wait_until(lambda: bool(self.endings))
        ((_, outcome),) = self.endings
        return outcome


def payload_for(task: Any, *args: object) -> bytes:
    payload: bytes = task.message(*args).payload()
    return payload
