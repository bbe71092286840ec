"""Tests for the shared timers behind job timeouts."""

import asyncio
from typing import Any

import pytest

from echomq.engine.worker.execution.timeouts import TimeoutTracker
from echomq.engine.worker.job import ActiveJob
from tests.unit.engine.worker.helpers import ManualLoopTime, make_claimed


async def test_failing_callback_does_not_skip_other_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    time = ManualLoopTime(monkeypatch)
    failures: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: failures.append(context["exception"]))
    timed_out: list[ActiveJob] = []

    def on_timeout(job: ActiveJob, _timeout_ms: int) -> None:
        timed_out.append(job)
        if len(timed_out) == 1:
            raise ZeroDivisionError

    tracker = TimeoutTracker(on_timeout)
    jobs = [ActiveJob.from_claim(make_claimed(number), deadline_ms=0) for number in range(3)]
    tracker.add(jobs[0], 10)
    tracker.add(jobs[1], 10)
    await time.advance(5)
    tracker.add(jobs[2], 10)
    await time.advance(6)
    assert timed_out == jobs[:2]
    await time.advance(6)
    assert timed_out == jobs
    assert [type(error) for error in failures] == [ZeroDivisionError]


async def test_timer_count_stays_bounded_with_many_distinct_timeouts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    loop = asyncio.get_running_loop()
    timers: list[asyncio.TimerHandle] = []
    call_at = loop.call_at

    def record_timer(*args: Any) -> asyncio.TimerHandle:
        timers.append(call_at(*args))
        return timers[-1]

    monkeypatch.setattr(loop, "call_at", record_timer)
    time = ManualLoopTime(monkeypatch)
    timed_out: list[ActiveJob] = []
    tracker = TimeoutTracker(lambda job, _timeout_ms: timed_out.append(job))
    first, last, *others = (ActiveJob.from_claim(make_claimed(number), deadline_ms=0) for number in range(202))
    tracker.add(first, 1_000)
    for timeout_ms, job in enumerate(others, start=5_000):
        tracker.add(job, timeout_ms)
        tracker.discard(job, timeout_ms)
        tracker.discard(job, timeout_ms)
    assert sum(not timer.cancelled() for timer in timers) <= 16
    timer_count = len(timers)
    for job in others:
        tracker.add(job, 1_000)
        tracker.discard(job, 1_000)
    assert len(timers) == timer_count, "jobs with the same timeout must share a timer"
    tracker.add(last, 5_199)  # The timer for this timeout was dropped above.
    await time.advance(1_001)
    assert timed_out == [first]
    await time.advance(5_200)
    assert timed_out == [first, last]
    assert not any(timer.when() > loop.time() and not timer.cancelled() for timer in timers)
    tracker.close()
