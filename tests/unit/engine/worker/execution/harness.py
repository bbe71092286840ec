"""Runs an `Executor` without a server and records the actions that it produces."""

import asyncio
import contextlib
import functools
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest

from echomq import Backoff, Context, EchoMQ, JobId, Middleware, Task, WorkerOptions
from echomq.app import state_of
from echomq.engine.tasks.lifespans import LifespanResources
from echomq.engine.worker.attempt.lease import Lease
from echomq.engine.worker.attempt.outcome import (
    AckAction,
)
from echomq.engine.worker.execution.executor import Executor
from echomq.engine.worker.execution.features import WorkerResources
from echomq.engine.worker.execution.invoke import RawHandler, RawInvoker, TaskResolver
from echomq.engine.worker.execution.isolation import Isolation
from echomq.engine.worker.execution.thread_pool import ThreadPool
from echomq.engine.worker.execution.thread_turns import ThreadTurns
from echomq.engine.worker.job import ActiveJob
from echomq.engine.worker.queue_resources import QueueResources
from echomq.engine.worker.telemetry.stats import WorkerStats
from echomq.features.task_processes.process_pool import ProcessPool
from echomq.protocol import Completion
from echomq.protocol.attempt.records import AttemptInfo
from echomq.protocol.records import Token
from echomq.wiring.attempt import QueueFeatures
from tests.support.fakes import FixedRandom
from tests.unit.engine.worker.helpers import make_job_id, make_resources


class ExecutorHarness:
    """An executor with two threads and one subprocess.

    The executor is created on first use, so register tasks and middleware and change attributes before that.
    """

    def __init__(self) -> None:
        self.app = EchoMQ("valkey://127.0.0.1:1")  # Never connects.
        self.cancel_timeout = 3600.0
        self.raw_handler: RawHandler | None = None
        self.lifespan_resources = LifespanResources()
        self.threads = ThreadPool(2, "harness")
        self.processes = ProcessPool(1)
        self.isolation = Isolation()
        self.turns: ThreadTurns | None = None
        self.stats = WorkerStats()
        self.finished: list[tuple[ActiveJob, AckAction]] = []
        self.interrupts: list[KeyboardInterrupt] = []
        self._job_finished = asyncio.Event()

    @functools.cached_property
    def executor(self) -> Executor:
        raw_invoker = None if self.raw_handler is None else RawInvoker(self.raw_handler, 60_000)
        resources = WorkerResources(
            resolver=raw_invoker or TaskResolver(self.app.registry, self.lifespan_resources),
            options=WorkerOptions(backoff=Backoff.fixed(7), cancel_timeout=self.cancel_timeout),
            threads=self.threads,
            server_clock=state_of(self.app).session.server_clock,
            stats=self.stats,
            rng=FixedRandom(0.5),
            lifespan_resources=self.lifespan_resources,
            middleware=state_of(self.app).middleware,
            isolation=self.isolation,
            turns=self.turns,
            on_interrupt=self.interrupts.append,
        )
        queue = make_resources(self.app, self.app.ajobs("mail").keys)
        features = QueueFeatures(self.app, queue, resources, self.processes)
        return Executor(resources, queue, features.attempts, self)

    def close(self) -> None:
        self.processes.close()
        self.threads.close()

    def task(self, kind: str, body: Callable[[Context], object], *, returns: object = Any, **options: Any) -> Any:
        """Register a task named "sample" that calls `body`. `kind` is "coroutine", "generator" or "thread"."""

        async def coroutine(ctx: Context) -> object:
            return body(ctx)

        async def generator(ctx: Context) -> AsyncIterator[object]:
            if (value := body(ctx)) is not None:
                yield value

        def thread(ctx: Context) -> object:
            return body(ctx)

        coroutine.__annotations__["return"] = thread.__annotations__["return"] = returns
        functions: dict[str, Any] = {"coroutine": coroutine, "generator": generator, "thread": thread}
        return self.app.task(name="sample", **options)(functions[kind])

    def register(self, task: Task[..., Any]) -> Task[..., Any]:
        """Register a task that was defined on another app."""
        self.app._registry.add(task)
        return task

    def start(self, payload: bytes | None = b"", *, attempt: int = 1) -> ActiveJob:
        job = ActiveJob(make_job_id(), Token(attempt), payload, None, "mail", Lease(10**15))
        self.executor.start(job)
        return job

    async def action_for(self, job: ActiveJob) -> AckAction:
        """Wait for the first action reported for a job."""
        async with asyncio.timeout(120):
            while not job.is_resolved:
                self._job_finished.clear()
                await self._job_finished.wait()
        return next(action for finished_job, action in self.finished if finished_job is job)

    async def run_payload(self, payload: bytes | None = b"", *, attempt: int = 1) -> AckAction:
        return await self.action_for(self.start(payload, attempt=attempt))

    async def run(self, task: Any, *args: object) -> AckAction:
        return await self.run_payload(payload_for(task, *args))

    @contextlib.contextmanager
    def busy_threads(self) -> Iterator[None]:
        """Occupy both threads, so that sync jobs have to wait."""
        release = threading.Event()
        for _ in range(2):
            self.threads.submit(release.wait, None, lambda _timeout, _result: None)
        try:
            yield
        finally:
            release.set()

    # `JobOwner`

    def limit_wait(self) -> None: ...

    def dequeue(self, job: ActiveJob) -> None: ...

    def free_slot(self, job: ActiveJob) -> None: ...

    def acknowledge(self, job: ActiveJob, action: AckAction) -> None:
        self.finished.append((job, action))
        self._job_finished.set()


class NoopMiddleware(Middleware):
    """Does nothing, but makes the executor take its middleware path."""

    @contextlib.contextmanager
    def around(self, ctx: Context) -> Iterator[None]:
        yield


def payload_for(task: Any, *args: object) -> bytes:
    payload: bytes = task.message(*args).payload()
    return payload


def completion(result: bytes | None = None, ttl_ms: int | None = 600_000) -> Completion:
    """Return the action expected for a successful first attempt."""
    return Completion(make_job_id(), Token(1), result, ttl_ms)


def logged_events(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.event for record in caplog.records if hasattr(record, "event")]


def stub_attempt_info(monkeypatch: pytest.MonkeyPatch, uncounted: int = 0, **fields: Any) -> list[list[JobId]]:
    """Give every job the same `AttemptInfo`, and return a list that collects the requests."""
    requests: list[list[JobId]] = []

    async def get_attempt_info(_queue: QueueResources, job_ids: list[JobId]) -> list[AttemptInfo]:
        requests.append(job_ids)
        return [AttemptInfo(job_id, uncounted, **fields) for job_id in job_ids]

    monkeypatch.setattr(QueueResources, "get_attempt_info", get_attempt_info)
    return requests
