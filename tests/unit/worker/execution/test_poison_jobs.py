"""The last attempt of jobs whose worker died: one at a time, told to the server before it begins, or put off."""

import asyncio
from collections.abc import Callable

import pytest

from echomq.client._async.jobs import AsyncJobs
from echomq.errors import DisconnectedError
from echomq.protocol.ids import JobId
from echomq.protocol.records import AttemptInfo, Gone, Stale, Token, Updated
from echomq.worker.execution import prepare
from echomq.worker.execution.prepare import PoisonJobGate
from echomq.worker.outcome import Answered, Cancelled, Postponed
from tests.unit.worker.execution import cpu_tasks
from tests.unit.worker.execution.harness import ExecutorHarness, payload_for
from tests.unit.worker.helpers import ManualLoopTime, make_active_job, wait_until

Answers = list[Updated | Stale | Gone | Exception]


class TestTurns:
    async def test_one_has_its_turn_at_a_time_and_the_next_one_when_it_has_ended(self) -> None:
        those, first, second = PoisonJobGate(), make_active_job(), make_active_job()
        assert await those.acquire(first, in_subprocess=False)
        waiting = asyncio.ensure_future(those.acquire(second, in_subprocess=False))
        await asyncio.sleep(0)
        assert not waiting.done()
        those.release(second)  # which has none yet
        those.release(first)
        assert await waiting

    async def test_who_waits_behind_others_for_longer_than_a_moment_gets_none(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        time, those, first, second = ManualLoopTime(monkeypatch), PoisonJobGate(), make_active_job(), make_active_job()
        assert await those.acquire(first, in_subprocess=False)
        waiting = asyncio.ensure_future(those.acquire(second, in_subprocess=False))
        await time.advance(0)
        await time.advance(900)
        assert not waiting.done()
        await time.advance(200)
        assert await waiting is False
        assert await those.acquire(second, in_subprocess=False) is False, (
            "it does not wait behind one that is at it for long"
        )
        those.release(first)
        assert await those.acquire(second, in_subprocess=False)

    async def test_jobs_in_processes_of_their_own_run_together_and_beside_no_other(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        time, those, apart, other, inside = (
            ManualLoopTime(monkeypatch),
            PoisonJobGate(),
            make_active_job(),
            make_active_job(),
            make_active_job(),
        )
        assert await those.acquire(apart, in_subprocess=True)
        assert await those.acquire(other, in_subprocess=True)
        await time.advance(1_100)
        assert not await those.acquire(inside, in_subprocess=False)
        those.release(apart)
        assert not await those.acquire(inside, in_subprocess=False)
        those.release(other)
        assert await those.acquire(inside, in_subprocess=False)
        await time.advance(1_100)
        assert not await those.acquire(apart, in_subprocess=True)


class Told:
    """What the server says of earlier attempts, and of those that begin."""

    def __init__(self) -> None:
        self.lapsed = 2
        self.unspent = 0
        self.answers: Answers = []
        self.begun: list[Token] = []

    async def revisit(self, jobs: list[JobId]) -> list[AttemptInfo]:
        return [AttemptInfo(job, self.unspent, expired_attempt=self.lapsed) for job in jobs]

    async def begin(self, job: JobId, token: Token) -> Updated | Stale | Gone:
        self.begun.append(token)
        answer = self.answers.pop(0) if self.answers else Updated(job)
        if isinstance(answer, Exception):
            raise answer
        return answer


@pytest.fixture
def told(monkeypatch: pytest.MonkeyPatch) -> Told:
    told = Told()
    monkeypatch.setattr(AsyncJobs, "get_attempt_info", lambda _, jobs: told.revisit(jobs))
    monkeypatch.setattr(AsyncJobs, "mark_started", lambda _, job, token: told.begin(job, token))
    monkeypatch.setattr(prepare, "_RETRY_DELAY_S", 0.0)
    return told


@pytest.fixture
async def waits(bench: ExecutorHarness) -> tuple[bytes, list[asyncio.Event]]:
    """Return the message of a task that runs until its event is set, and the events of its runs."""
    runs: list[asyncio.Event] = []

    @bench.app.task
    async def wait() -> None:
        runs.append(asyncio.Event())
        await runs[-1].wait()

    bench.begin()
    return payload_for(wait), runs


Waits = tuple[bytes, list[asyncio.Event]]


async def test_last_attempts_run_one_at_a_time_and_the_server_is_told_first(
    bench: ExecutorHarness, told: Told, waits: Waits
) -> None:
    payload, runs = waits
    for _ in range(3):
        bench.start(payload, attempt=3)
    for number in range(1, 4):
        await wait_until(lambda: bool(runs))
        assert len(told.begun) == number
        runs.pop().set()
    await wait_until(lambda: len(bench.endings) == 3)
    assert all(isinstance(outcome, Answered) for _, outcome in bench.endings)


async def test_others_run_beside_them_and_are_not_told_of(bench: ExecutorHarness, told: Told, waits: Waits) -> None:
    payload, runs = waits
    bench.start(payload, attempt=3)
    await wait_until(lambda: len(runs) == 1)
    told.lapsed = 0
    bench.start(payload, attempt=2)
    bench.start(payload, attempt=1)
    await wait_until(lambda: len(runs) == 3)
    assert told.begun == [3]


async def test_who_waits_behind_a_long_one_is_put_off_for_longer_each_time_and_runs_at_last_all_the_same(
    bench: ExecutorHarness, told: Told, waits: Waits, monkeypatch: pytest.MonkeyPatch
) -> None:
    payload, runs = waits
    monkeypatch.setattr(prepare, "_GATE_TIMEOUT_S", 0.0)
    bench.start(payload, attempt=3)
    await wait_until(lambda: len(runs) == 1)
    for attempt in range(3, 15):
        bench.start(payload, attempt=attempt)
        await wait_until(lambda: len(bench.runner.running) == 1)
    delays = [outcome.delay_ms for _, outcome in bench.endings if isinstance(outcome, Postponed)]
    assert len(delays) == 12
    assert delays == sorted(delays)
    assert delays[0] < 1_000
    bench.start(payload, attempt=15)
    await wait_until(lambda: len(runs) == 2)
    assert told.begun == [3, 15]


async def test_a_process_of_its_own_has_its_turn_too(bench: ExecutorHarness, told: Told) -> None:
    bench.app.registry.add(cpu_tasks.misbehave)
    bench.begin()
    bench.start(payload_for(cpu_tasks.misbehave, "raise"), attempt=3)
    await wait_until(lambda: bool(bench.endings))
    assert told.begun == [3]


@pytest.mark.parametrize("answer", [Stale, Gone])
async def test_a_job_that_is_not_ours_any_more_does_not_begin(
    bench: ExecutorHarness, told: Told, waits: Waits, answer: Callable[[JobId], Stale | Gone]
) -> None:
    payload, runs = waits
    told.answers = [answer(make_active_job().job_id)]
    first = bench.start(payload, attempt=3)
    await wait_until(lambda: bool(bench.endings))
    assert bench.endings == [(first, Cancelled())]
    bench.start(payload, attempt=3)
    await wait_until(lambda: len(runs) == 1)


async def test_that_a_job_begins_is_told_again_when_the_link_was_lost(
    bench: ExecutorHarness, told: Told, waits: Waits
) -> None:
    payload, runs = waits
    told.answers = [DisconnectedError("the link was lost")]
    bench.start(payload, attempt=3)
    await wait_until(lambda: len(runs) == 1)
    assert told.begun == [3, 3]


async def test_a_job_that_is_to_end_before_it_begins_gives_its_turn_back(
    bench: ExecutorHarness, told: Told, waits: Waits, monkeypatch: pytest.MonkeyPatch
) -> None:
    payload, runs = waits
    asked = asyncio.Event()

    async def begin(_jobs: AsyncJobs, _job: JobId, _token: Token) -> Updated:
        asked.set()
        await asyncio.Event().wait()
        raise AssertionError

    with monkeypatch.context() as patch:
        patch.setattr(AsyncJobs, "mark_started", begin)
        first = bench.start(payload, attempt=3)
        await asked.wait()
        second = bench.start(payload, attempt=3)
        await wait_until(lambda: second.cancel is not None)
        bench.runner.cancel(first, "the worker is stopping")
        bench.runner.cancel(second, "the worker is stopping")
    assert bench.endings == [(first, Cancelled()), (second, Cancelled())]
    bench.start(payload, attempt=3)
    await wait_until(lambda: len(runs) == 1)


async def test_a_bug_as_it_begins_fails_the_job_and_gives_its_turn_back(
    bench: ExecutorHarness, told: Told, waits: Waits
) -> None:
    payload, runs = waits
    told.answers = [ZeroDivisionError()]
    bench.start(payload, attempt=3)
    bench.start(payload, attempt=3)
    await wait_until(lambda: len(runs) == 1)
    assert len(bench.endings) == 1
