"""Tests for isolating suspects: jobs that a worker crash has left with one attempt."""

import asyncio

import pytest

from echomq import JobId
from echomq.client import AsyncConsumerClient
from echomq.errors import DisconnectedError
from echomq.protocol import Completion, Gone, Stale, Token, Updated
from echomq.worker.attempt.outcome import (
    DeferAction,
    ReleaseAction,
    RetryAction,
)
from echomq.worker.attempt.state import Event
from echomq.worker.execution import prepare
from echomq.worker.execution.prepare import PoisonJobGate
from echomq.worker.job import ActiveJob
from tests.unit.worker.execution import cpu_tasks
from tests.unit.worker.execution.harness import (
    ExecutorHarness,
    payload_for,
    stub_attempt_info,
)
from tests.unit.worker.helpers import ManualLoopTime, make_active_job, make_job_id, wait_until


class TestGate:
    async def test_admits_one_job_at_a_time(self) -> None:
        gate, first, second = PoisonJobGate(), make_active_job(), make_active_job()
        assert await gate.acquire(first, in_subprocess=False)
        waiter = asyncio.ensure_future(gate.acquire(second, in_subprocess=False))
        gate.release(second)  # Has no effect, since it does not hold the gate.
        await asyncio.sleep(0)
        assert not waiter.done()
        gate.release(first)
        assert await waiter

    async def test_waiter_gives_up_after_timeout(self, monkeypatch: pytest.MonkeyPatch) -> None:
        clock = ManualLoopTime(monkeypatch)
        gate, first, second = PoisonJobGate(), make_active_job(), make_active_job()
        assert await gate.acquire(first, in_subprocess=False)
        waiter = asyncio.ensure_future(gate.acquire(second, in_subprocess=False))
        await clock.advance(0)
        await clock.advance(900)
        assert not waiter.done()
        await clock.advance(200)
        assert not await waiter
        assert not await gate.acquire(second, in_subprocess=False), "must not wait behind a long job"
        gate.release(first)
        assert await gate.acquire(second, in_subprocess=False)

    async def test_subprocess_jobs_share_gate_only_with_each_other(self, monkeypatch: pytest.MonkeyPatch) -> None:
        clock, gate = ManualLoopTime(monkeypatch), PoisonJobGate()
        first, second, in_process = (make_active_job() for _ in range(3))
        assert await gate.acquire(first, in_subprocess=True)
        assert await gate.acquire(second, in_subprocess=True)
        await clock.advance(1_100)
        for holder in (first, second):
            assert not await gate.acquire(in_process, in_subprocess=False)
            gate.release(holder)
        assert await gate.acquire(in_process, in_subprocess=False)
        await clock.advance(1_100)
        assert not await gate.acquire(first, in_subprocess=True)


class Suspects:
    """Starts jobs whose second attempt ended in a lease expiry, and fakes `mark_started`.

    Attributes:
        running: One event per running job. Setting it lets the job return.
        marked: The tokens passed to `mark_started`.
        replies: Scripted replies for `mark_started`, used before the default of `Updated`.
    """

    def __init__(self, harness: ExecutorHarness) -> None:
        self.running: list[asyncio.Event] = []
        self.marked: list[Token] = []
        self.replies: list[Stale | Gone | Exception] = []
        self._harness = harness

        @harness.app.task
        async def block() -> None:
            self.running.append(asyncio.Event())
            await self.running[-1].wait()

        self._payload = payload_for(block)

    def start(self, attempt: int = 3) -> ActiveJob:
        return self._harness.start(self._payload, attempt=attempt)

    async def wait_for_running(self, count: int) -> None:
        await wait_until(lambda: len(self.running) == count)

    async def mark_started(self, job_id: JobId, token: Token) -> Updated | Stale | Gone:
        self.marked.append(token)
        reply = self.replies.pop(0) if self.replies else Updated(job_id)
        if isinstance(reply, Exception):
            raise reply
        return reply


@pytest.fixture
def suspects(harness: ExecutorHarness, monkeypatch: pytest.MonkeyPatch) -> Suspects:
    suspects = Suspects(harness)
    stub_attempt_info(monkeypatch, expired_attempt=2)
    monkeypatch.setattr(AsyncConsumerClient, "mark_started", suspects.mark_started)
    monkeypatch.setattr(prepare, "_RETRY_DELAY_S", 0.0)
    monkeypatch.setattr(prepare, "_GATE_TIMEOUT_S", 600.0)
    return suspects


async def test_suspects_are_marked_started_and_run_one_at_a_time(harness: ExecutorHarness, suspects: Suspects) -> None:
    jobs = [suspects.start() for _ in range(3)]
    for count in range(1, 4):
        await suspects.wait_for_running(1)
        assert len(suspects.marked) == count
        suspects.running.pop().set()
    assert [type(await harness.action_for(job)) for job in jobs] == [Completion] * 3


async def test_ordinary_jobs_run_alongside_suspect(suspects: Suspects, monkeypatch: pytest.MonkeyPatch) -> None:
    suspects.start()
    await suspects.wait_for_running(1)
    stub_attempt_info(monkeypatch)
    suspects.start(attempt=2)
    suspects.start(attempt=1)
    await suspects.wait_for_running(3)
    assert suspects.marked == [3]


async def test_blocked_suspect_backs_off_and_eventually_bypasses_gate(
    harness: ExecutorHarness, suspects: Suspects, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prepare, "_GATE_TIMEOUT_S", 0.0)
    suspects.start()
    await suspects.wait_for_running(1)
    actions = [await harness.action_for(suspects.start(attempt)) for attempt in range(3, 15)]
    delays = [action.delay_ms for action in actions if isinstance(action, DeferAction)]
    assert len(delays) == 12
    assert delays == sorted(delays)
    assert delays[0] < 1_000
    suspects.start(attempt=15)
    await suspects.wait_for_running(2)
    assert suspects.marked == [3, 15]


async def test_cpu_suspect_is_marked_started(harness: ExecutorHarness, suspects: Suspects) -> None:
    await harness.run_payload(payload_for(harness.register(cpu_tasks.pid)), attempt=3)
    assert suspects.marked == [3]


async def test_raw_suspect_is_marked_started(harness: ExecutorHarness, suspects: Suspects) -> None:
    harness.raw_handler = lambda _: None
    await harness.run_payload(attempt=3)
    assert suspects.marked == [3]


@pytest.mark.parametrize(
    ("reply", "expected"),
    [(Stale(make_job_id()), ReleaseAction), (Gone(make_job_id()), ReleaseAction), (ZeroDivisionError(), RetryAction)],
)
async def test_failed_mark_skips_job_and_releases_gate(
    harness: ExecutorHarness, suspects: Suspects, reply: Stale | Gone | Exception, expected: type
) -> None:
    suspects.replies = [reply]
    assert isinstance(await harness.action_for(suspects.start()), expected)
    assert not suspects.running
    suspects.start()
    await suspects.wait_for_running(1)


async def test_mark_is_retried_after_connection_error(suspects: Suspects) -> None:
    suspects.replies = [DisconnectedError("connection lost")]
    suspects.start()
    await suspects.wait_for_running(1)
    assert suspects.marked == [3, 3]


async def test_suspect_interrupted_before_start_releases_gate(
    harness: ExecutorHarness, suspects: Suspects, monkeypatch: pytest.MonkeyPatch
) -> None:
    requested = asyncio.Event()

    async def hang(*_args: object) -> None:
        requested.set()
        await asyncio.Event().wait()

    with monkeypatch.context() as patch:
        patch.setattr(AsyncConsumerClient, "mark_started", hang)
        holder, waiter = suspects.start(), suspects.start()
        await requested.wait()
        harness.executor.stop(holder, Event.RELEASE, "shutdown")
        harness.executor.stop(waiter, Event.RELEASE, "shutdown")
    assert harness.finished == [(holder, ReleaseAction()), (waiter, ReleaseAction())]
    suspects.start()
    await suspects.wait_for_running(1)
