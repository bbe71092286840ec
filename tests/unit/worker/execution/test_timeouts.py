"""Who is late is told, whatever comes of the telling, and nothing is kept of who is not."""

import asyncio
from typing import Any

import pytest

from echomq.worker.execution.timeouts import TimeoutTracker
from echomq.worker.job import ActiveJob
from tests.unit.worker.helpers import ManualLoopTime, make_claimed


async def test_one_whose_telling_fails_keeps_the_others_from_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    time = ManualLoopTime(monkeypatch)
    failures: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: failures.append(context["exception"]))
    late: list[ActiveJob] = []

    def on_late(hold: ActiveJob, _limit_ms: int) -> None:
        late.append(hold)
        if len(late) == 1:
            raise ZeroDivisionError

    overtime = TimeoutTracker(on_late)
    holds = [ActiveJob.from_claim(make_claimed(number), deadline_ms=0) for number in range(3)]
    overtime.add(holds[0], 10)
    overtime.add(holds[1], 10)
    await time.advance(5)
    overtime.add(holds[2], 10)
    await time.advance(6)
    assert late == holds[:2]
    await time.advance(6)
    assert late == holds
    assert [type(error) for error in failures] == [ZeroDivisionError]


async def test_nothing_is_kept_of_runs_that_ended_in_time_however_many_limits_there_are(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    loop = asyncio.get_running_loop()
    timers: list[asyncio.TimerHandle] = []
    call_at = loop.call_at

    def noted(*args: Any) -> asyncio.TimerHandle:
        timers.append(call_at(*args))
        return timers[-1]

    monkeypatch.setattr(loop, "call_at", noted)
    time = ManualLoopTime(monkeypatch)
    late: list[ActiveJob] = []
    overtime = TimeoutTracker(lambda hold, _limit_ms: late.append(hold))
    first, last, *others = (ActiveJob.from_claim(make_claimed(number), deadline_ms=0) for number in range(202))
    overtime.add(first, 1_000)
    for limit_ms, hold in enumerate(others, start=5_000):
        overtime.add(hold, limit_ms)
        overtime.discard(hold, limit_ms)
        overtime.discard(hold, limit_ms)
    assert sum(not timer.cancelled() for timer in timers) <= 16
    made = len(timers)
    for hold in others:
        overtime.add(hold, 1_000)
        overtime.discard(hold, 1_000)
    assert len(timers) == made, "runs of one limit share a timer, which is not made anew for each"
    overtime.add(last, 5_199)  # a limit that was forgotten is watched as any other
    await time.advance(1_001)
    assert late == [first]
    await time.advance(5_200)
    assert late == [first, last]
    assert not any(timer.when() > loop.time() and not timer.cancelled() for timer in timers)
    overtime.close()
