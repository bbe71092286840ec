"""The step that fires what repeats, on schedules that answer as they are told."""

import logging
from math import inf
from typing import cast

import pytest

from echomq.client._async.schedules import AsyncSchedules
from echomq.errors import WrongTypeError
from echomq.protocol.ids import JobId
from echomq.protocol.records import FireDueResult, Occurrence, OccurrenceOutcome, RepeatsFired, ScheduleFired
from echomq.worker.scheduler import Scheduler
from echomq.worker.service import BatchResult
from echomq.worker.stats import WorkerStats
from tests.unit.worker.helpers import make_job_id

NOTHING = FireDueResult((), more=False, now_ms=1_000, next_at_ms=None)


class Told:
    """Schedules that tell what they are told to."""

    queue = "q"

    def __init__(self) -> None:
        self.due: list[FireDueResult] = []
        self.repeats: list[RepeatsFired] = []
        self.limits: list[int] = []

    async def fire_due(self, *, limit: int) -> FireDueResult:
        self.limits.append(limit)
        return self.due.pop(0)

    async def fire_repeats(self, *, limit: int) -> RepeatsFired:
        self.limits.append(limit)
        return self.repeats.pop(0)


class Bench:
    def __init__(self) -> None:
        self.told = Told()
        self.counts = WorkerStats()
        self.firing = Scheduler(cast("AsyncSchedules", self.told), self.counts, batch_size=7)

    async def step(self, due: FireDueResult, repeats: RepeatsFired | None = None) -> BatchResult:
        self.told.due.append(due)
        if repeats is not None:
            self.told.repeats.append(repeats)
        return await self.firing.step()


def fired(name: str, *fates: OccurrenceOutcome, dropped: int = 0) -> ScheduleFired:
    ticks = tuple(Occurrence(make_job_id(at), at, fate) for at, fate in enumerate(fates, 1))
    return ScheduleFired(name, ticks, dropped, 5_000)


async def test_nothing_due_moves_nothing_and_asks_for_no_repeatables() -> None:
    bench = Bench()
    assert await bench.step(NOTHING) == BatchResult(moved=False, more=False, next_ms=inf)
    assert bench.told.limits == [7]


async def test_what_was_fired_is_counted_and_the_next_run_is_told() -> None:
    bench = Bench()
    due = FireDueResult((fired("a", *[OccurrenceOutcome.ENQUEUED] * 3),), more=True, now_ms=1_000, next_at_ms=1_250)
    assert await bench.step(due) == BatchResult(moved=True, more=True, next_ms=250)
    assert (bench.counts.fired, bench.counts.skipped) == (3, 0)


async def test_ticks_that_get_no_job_are_counted_and_told(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    fates = [OccurrenceOutcome.OVERLAP, OccurrenceOutcome.DUPLICATE, OccurrenceOutcome.DEAD, OccurrenceOutcome.ENQUEUED]
    with caplog.at_level(logging.INFO, "echomq.worker"):
        await bench.step(FireDueResult((fired("nightly", *fates, dropped=4),), more=False, now_ms=0, next_at_ms=None))
    assert (bench.counts.fired, bench.counts.skipped) == (2, 6)
    levels = [(record.levelname, record.getMessage()) for record in caplog.records]
    assert [level for level, _ in levels] == ["INFO", "ERROR", "ERROR", "WARNING"]
    assert all("queue q: schedule nightly: " in text for _, text in levels)
    assert levels[-1][1].endswith("no job for 4 ticks that nobody fired")


async def test_a_schedule_that_loses_ticks_all_the_time_is_told_once_a_minute(
    caplog: pytest.LogCaptureFixture,
) -> None:
    bench = Bench()
    for now_ms in range(0, 120_001, 20_000):
        both = fired("fast", dropped=3), fired("other", dropped=1 if now_ms == 20_000 else 0)
        await bench.step(FireDueResult(both, more=False, now_ms=now_ms, next_at_ms=None))
    assert [record.getMessage() for record in caplog.records] == [
        "queue q: schedule fast: no job for 3 ticks that nobody fired",
        "queue q: schedule other: no job for 1 tick that nobody fired",
        "queue q: schedule fast: no job for 9 ticks that nobody fired",
        "queue q: schedule fast: no job for 9 ticks that nobody fired",
    ]
    assert bench.counts.skipped == 22


async def test_what_cannot_be_fired_is_told_ever_more_seldom_and_counted(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    failed = (("a", WrongTypeError("WRONGTYPE damaged", operation="fire")),)
    odd = FireDueResult((), more=False, now_ms=0, next_at_ms=None, failed=failed, unreadable=(("b", "no such zone"),))
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        for _ in range(9):
            assert await bench.step(odd) == BatchResult(moved=False, more=False, next_ms=inf)
    assert bench.counts.errors == 9
    assert [record.levelname for record in caplog.records] == ["WARNING"] * 4
    assert "schedule a was refused" in caplog.text
    assert "schedule b cannot be read by this worker: no such zone" in caplog.text


async def test_a_broken_record_is_told_once_since_it_was_set_aside(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    done = await bench.step(FireDueResult((), more=False, now_ms=0, next_at_ms=None, corrupt=("a", "b")))
    assert done == BatchResult(moved=True, more=False, next_ms=inf)
    assert bench.counts.corrupt == 2
    assert [record.levelname for record in caplog.records] == ["ERROR"] * 2


@pytest.mark.parametrize(("due", "limit"), [(3, 3), (99, 7)])
async def test_repeatables_of_other_speakers_are_fired_when_some_are_due(due: int, limit: int) -> None:
    bench = Bench()
    first = FireDueResult((), more=False, now_ms=0, next_at_ms=None, repeats=due)
    occurrences: tuple[tuple[bytes, JobId], ...] = ((b"x", make_job_id(1)), (b"\xff", make_job_id(2)))
    assert await bench.step(first, RepeatsFired(occurrences, more=True)) == BatchResult(moved=True, more=True)
    assert bench.told.limits == [7, limit]
    assert bench.counts.fired == 2


async def test_broken_repeatables_are_told_ever_more_seldom(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        for _ in range(9):
            due = FireDueResult((), more=False, now_ms=0, next_at_ms=None, repeats=1)
            assert await bench.step(due, RepeatsFired((), more=False, corrupt=(b"x",))) == BatchResult(
                moved=False, more=False
            )
    assert [record.levelname for record in caplog.records] == ["WARNING"] * 4
