"""The parts together, on a queue whose clock is in the test's hand."""

import asyncio
import contextlib
import logging
from collections.abc import Sequence
from typing import cast

import pytest

from echomq import Context, Worker
from echomq.app import EchoMQ
from echomq.errors import ClosedError, DisconnectedError, EchoMQError
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import (
    Claimed,
    Completed,
    Completion,
    FireDueResult,
    NotExtended,
    PromotedMany,
    Reaped,
    Released,
    Taken,
    Token,
)
from echomq.worker import ShutdownReport, WorkerOptions
from echomq.worker.consumer import MAX_PENDING_ACKS
from echomq.worker.execution.executor import Executor
from echomq.worker.job import ActiveJob
from tests.support.fakes import FakeClock, FixedRandom
from tests.unit.worker.helpers import FakeLongPoll, make_claimed, make_job_id, wait_until

LEASE_MS = 60_000


class Queue:
    """A queue of jobs that are ready, and the application around it."""

    queue = "q"
    keys = QueueKeys("q")

    server = "valkey://here:1/0"
    server_clock = None

    def __init__(self, clock: FakeClock) -> None:
        self.clock = clock
        self.ready: list[Claimed] = []
        self.answers_take_ms = 0
        self.released: list[JobId] = []
        self.parkings: list[FakeLongPoll] = []
        self.woke: list[tuple[int, str | None]] = []
        self.completed: list[JobId] = []
        self.trouble: EchoMQError | None = None
        self.asks = 0
        self.gate = asyncio.Event()
        self.gate.set()
        self.completes = asyncio.Event()
        self.completes.set()

    def jobs(self, _queue: str) -> "Queue":
        return self

    def keep_open(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def schedules(self, _queue: str) -> "Queue":
        return self

    def create_sync_connector(self) -> "Queue":
        return self

    def run(self, _call: object, *, reply_timeout_ms: int) -> NotExtended:
        return NotExtended(())

    def close(self) -> None: ...

    @property
    def session(self) -> "Queue":
        return self

    session_manager = session

    async def create_pubsub(self) -> None:
        raise ClosedError("the fake has no pub/sub")

    async def create_long_poll(self, _queue: str) -> FakeLongPoll:
        self.parkings.append(FakeLongPoll())
        return self.parkings[-1]

    async def wake(self, *, wakeups: int, watcher: str | None) -> bool:
        self.woke.append((wakeups, watcher))
        return False

    async def take(self, *, lease_ms: int, size: int, wakeups: bytes, watcher: str, park_ms: int) -> Taken:
        self.asks += 1
        await self.gate.wait()
        if self.trouble is not None:
            raise self.trouble
        jobs, self.ready = tuple(self.ready[:size]), self.ready[size:]
        self.clock.now_ms += self.answers_take_ms
        return Taken(jobs, more=bool(self.ready), full=False, due=False, wait_ms=park_ms)

    async def complete_many(self, items: Sequence[Completion]) -> list[Completed]:
        await self.completes.wait()
        if self.trouble is not None:
            raise self.trouble
        self.completed += [item.job_id for item in items]
        return [Completed(item.job_id) for item in items]

    async def release(self, job: JobId, token: Token, *, not_started: bool) -> Released:
        if self.trouble is not None:
            raise self.trouble
        self.released.append(job)
        return Released(job)

    async def reap(self, *, limit: int, max_attempts: int, track_starts: bool) -> Reaped:
        return Reaped((), (), (), more=False)

    async def promote(self, *, limit: int) -> PromotedMany:
        return PromotedMany(0, more=False)

    async def fire_due(self, *, limit: int) -> FireDueResult:
        return FireDueResult((), more=False, now_ms=0, next_at_ms=None)


class Bench:
    def __init__(self) -> None:
        self.clock = FakeClock()
        self.queue = Queue(self.clock)
        self.runs: list[Context] = []
        self.go_on = asyncio.Event()
        self.worker = Worker.raw(
            cast("EchoMQ", self.queue),
            "q",
            self._handle,
            options=WorkerOptions(lease=LEASE_MS / 1000, cancel_timeout=0.2, poll_interval=0.002),
            clock=self.clock,
            rng=FixedRandom(0.0),
        )

    async def running_one(self) -> "asyncio.Task[ShutdownReport]":
        """Run the worker, and return when it runs one job, which does not end before it is told to go on."""
        self.queue.ready = [make_claimed(1)]
        task = asyncio.ensure_future(self.worker.run())
        await wait_until(lambda: len(self.runs) == 1)
        return task

    async def _handle(self, run: Context) -> None:
        self.runs.append(run)
        await self.go_on.wait()


async def test_jobs_whose_claim_was_answered_after_their_lease_are_handed_back_unrun(
    caplog: pytest.LogCaptureFixture,
) -> None:
    bench = Bench()
    bench.queue.ready = [make_claimed(1), make_claimed(2)]
    bench.queue.answers_take_ms = LEASE_MS
    task = asyncio.ensure_future(bench.worker.run())
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        await wait_until(lambda: len(bench.queue.released) == 2)
    bench.worker.stop()
    await task
    assert not bench.runs
    assert "the answer came after the lease" in caplog.text
    assert bench.worker.stats.released == 2


async def test_jobs_of_an_ask_that_is_answered_during_the_stop_are_handed_back_unrun() -> None:
    bench = Bench()
    bench.queue.ready = [make_claimed(1), make_claimed(2)]
    bench.queue.gate.clear()
    task = asyncio.ensure_future(bench.worker.run())
    await wait_until(lambda: bench.queue.asks == 1)
    bench.worker.stop()
    await asyncio.sleep(0)
    bench.queue.gate.set()
    assert await task == ShutdownReport(released=(make_job_id(1), make_job_id(2)))
    assert not bench.runs


async def test_an_ending_that_cannot_be_told_before_the_end_is_abandoned(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    task = await bench.running_one()
    bench.queue.trouble = DisconnectedError("no link")
    with caplog.at_level(logging.ERROR, "echomq.worker"):
        bench.go_on.set()
        bench.worker.stop()
        assert await task == ShutdownReport(abandoned=(make_job_id(1),))
    assert str(make_job_id(1)) in caplog.text


async def test_a_result_that_comes_after_the_deadline_is_refused_here() -> None:
    bench = Bench()
    task = await bench.running_one()
    bench.clock.now_ms += LEASE_MS
    bench.go_on.set()
    await wait_until(lambda: bench.worker.stats.lost == 1)
    bench.worker.stop()
    await task
    assert bench.queue.completed == []


async def test_a_crash_hands_back_and_is_raised() -> None:
    bench = Bench()
    task = await bench.running_one()
    bench.queue.trouble = ClosedError("closed")
    bench.queue.parkings[0].end_park()
    async with asyncio.timeout(60):
        with pytest.raises(ClosedError):
            await task
    assert bench.worker.running == 0


async def test_a_bug_in_a_loop_is_raised_and_running_jobs_are_handed_back(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench()
    task = await bench.running_one()

    async def bug(**_: object) -> Taken:
        raise ZeroDivisionError

    monkeypatch.setattr(bench.queue, "take", bug)
    bench.queue.parkings[0].end_park()
    async with asyncio.timeout(60):
        with pytest.raises(ZeroDivisionError):
            await task
    assert bench.queue.released == [make_job_id(1)]


async def test_jobs_behind_one_that_cannot_even_begin_are_handed_back(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench()
    bench.queue.ready = [make_claimed(number) for number in range(1, 6)]
    start = Executor.start

    def odd(executor: Executor, hold: ActiveJob) -> None:
        start(executor, hold)
        if hold.job_id == make_job_id(2):
            raise ZeroDivisionError

    monkeypatch.setattr(Executor, "start", odd)
    with pytest.raises(ZeroDivisionError):
        await bench.worker.run()
    assert set(bench.queue.released) == {make_job_id(number) for number in range(1, 6)}


async def test_a_worker_whose_endings_were_held_up_asks_again_when_they_are_told() -> None:
    """No handler runs any more by then, so that none is there to give a slot back."""
    bench = Bench()
    bench.go_on.set()
    bench.queue.completes.clear()
    jobs = MAX_PENDING_ACKS + 1_000
    bench.queue.ready = [make_claimed(number) for number in range(jobs)]
    task = asyncio.ensure_future(bench.worker.run())
    await wait_until(lambda: len(bench.runs) >= MAX_PENDING_ACKS and not bench.worker.health()[0].has_capacity)
    await wait_until(lambda: bench.worker.running == 0)
    assert len(bench.runs) < jobs, "no more is fetched while so many endings wait to be told"
    bench.queue.completes.set()
    await wait_until(lambda: len(bench.queue.completed) == jobs)
    bench.worker.stop()
    await task
