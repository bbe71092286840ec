"""The chores, on a queue that answers as it is told."""

import asyncio
import logging
from typing import cast

import pytest

from echomq._utils.backoff import backoff_delay_ms
from echomq._utils.clock import RandomSource
from echomq.client._async.jobs import AsyncJobs
from echomq.errors import ClosedError, DisconnectedError, ReadOnlyError, WrongTypeError
from echomq.protocol.ids import JobId
from echomq.protocol.records import PromotedMany, Purged, Reaped
from echomq.worker.maintenance import Maintenance
from echomq.worker.options import WorkerOptions
from echomq.worker.service import BatchResult, OutageLogger
from echomq.worker.stats import WorkerStats
from tests.support.fakes import FakeClock, FixedRandom
from tests.unit.worker.helpers import ManualLoopTime, make_job_id, wait_until


class Queue:
    queue = "q"

    def __init__(self) -> None:
        self.reaps: list[Reaped | BaseException] = []
        self.reap_always: BaseException | None = None
        self.promotes: list[PromotedMany] = []
        self.purges: list[Purged] = []
        self.fires: list[BatchResult] = []
        self.asked: list[tuple[object, ...]] = []

    async def reap(self, *, limit: int, max_attempts: int, begins: bool) -> Reaped:
        self.asked.append(("reap", limit, max_attempts))
        answer = self.reaps.pop(0) if self.reaps else Reaped((), (), (), more=False)
        if self.reap_always is not None:
            raise self.reap_always
        if isinstance(answer, BaseException):
            raise answer
        return answer

    async def promote(self, *, limit: int) -> PromotedMany:
        self.asked.append(("promote", limit))
        return self.promotes.pop(0) if self.promotes else PromotedMany(0, more=False)

    async def fire(self) -> BatchResult:
        self.asked.append(("fire",))
        return self.fires.pop(0) if self.fires else BatchResult(moved=False, more=False)

    async def purge(self, *, age_ms: int, limit: int, after: JobId | None) -> Purged:
        self.asked.append(("purge", age_ms, limit, after))
        return self.purges.pop(0) if self.purges else Purged(0, None)


class Bench:
    def __init__(self, **options: float) -> None:
        self.queue = Queue()
        self.counts = WorkerStats()
        self.rests = False
        self.outage = OutageLogger(FakeClock())
        periods = dict.fromkeys(["reap_interval", "promote_interval", "schedule_interval", "purge_interval"], 3600)
        self.upkeep = Maintenance(
            cast("AsyncJobs", self.queue),
            WorkerOptions(**{**periods, **options}),  # type: ignore[arg-type]  # whole numbers only
            self.counts,
            rng=FixedRandom(0.0),
            is_idle=lambda: self.rests,
            fire=self.queue.fire,
            outage=self.outage,
        )

    def start(self) -> None:
        for chore in self.upkeep.services:
            chore.start()

    async def end(self) -> None:
        for chore in self.upkeep.services:
            chore.stop()
        for chore in self.upkeep.services:
            assert await chore.join(timeout_ms=60_000)


async def test_recovered_dead_and_ghosts_are_counted_and_named(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench(max_attempts=7, maintenance_batch_size=9)
    bench.queue.reaps = [
        Reaped((make_job_id(1), make_job_id(2)), (make_job_id(3),), (make_job_id(4),), more=True),
        Reaped((make_job_id(5),), (), (), more=False),
    ]
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        bench.start()
        await wait_until(lambda: bench.counts.recovered == 3)
    assert (bench.counts.reaped_dead, bench.counts.corrupt) == (1, 1)
    assert all(str(make_job_id(n)) in caplog.text for n in range(1, 6))
    assert bench.queue.asked.count(("reap", 9, 7)) == 2
    await bench.end()


async def test_due_jobs_are_promoted_until_no_more_are_due() -> None:
    bench = Bench()
    bench.queue.promotes = [PromotedMany(100, more=True), PromotedMany(100, more=True), PromotedMany(3, more=False)]
    bench.start()
    await wait_until(lambda: bench.counts.promoted == 203)
    await bench.end()


async def test_reaping_and_promoting_rest_while_the_worker_is_idle_and_purging_does_not() -> None:
    bench = Bench(reap_interval=0.001, promote_interval=0.001, purge_interval=0.001, purge_dead_after=60)
    bench.rests = True
    bench.start()
    await wait_until(lambda: bench.queue.asked.count(("purge", 60_000, 100, None)) == 3)
    assert {ask[0] for ask in bench.queue.asked} == {"purge", "fire"}
    assert bench.queue.asked.count(("fire",)) == 1
    bench.rests = False
    await wait_until(lambda: {ask[0] for ask in bench.queue.asked} == {"purge", "reap", "promote", "fire"})
    await bench.end()


async def test_a_nudge_has_the_next_step_done_now_even_when_resting() -> None:
    bench = Bench()
    bench.rests = True
    bench.start()
    await wait_until(lambda: True)
    bench.queue.asked.clear()
    bench.upkeep.trigger()
    await wait_until(lambda: {ask[0] for ask in bench.queue.asked} == {"reap", "promote", "fire"})
    await bench.end()


@pytest.mark.parametrize(("beat_ms", "every_s"), [(1_000, 15), (10_000, 20)])
async def test_what_repeats_is_looked_at_when_a_worker_begins_and_now_and_then_while_it_is_idle(
    monkeypatch: pytest.MonkeyPatch, beat_ms: int, every_s: int
) -> None:
    time = ManualLoopTime(monkeypatch)
    bench = Bench(schedule_interval=1, poll_interval=2 * beat_ms / 1000)
    bench.rests = True
    bench.start()
    await time.advance(0)
    assert bench.queue.asked == [("fire",)], "the first turn, for what came due while no worker ran"
    for _ in range(every_s - 1):
        await time.advance(1_000)
    assert len(bench.queue.asked) == 1
    await time.advance(1_000)
    assert bench.queue.asked == [("fire",)] * 2
    await bench.end()


async def test_a_busy_worker_fires_at_the_instant_that_the_last_step_told(monkeypatch: pytest.MonkeyPatch) -> None:
    time = ManualLoopTime(monkeypatch)
    bench = Bench(schedule_interval=1)
    bench.queue.fires = [
        BatchResult(moved=True, more=False, next_ms=120),
        BatchResult(moved=True, more=False, next_ms=5_000),
    ]
    bench.start()
    await time.advance(0)
    await time.advance(119)
    assert bench.queue.asked.count(("fire",)) == 1
    await time.advance(2)
    assert bench.queue.asked.count(("fire",)) == 2
    await time.advance(999)
    assert bench.queue.asked.count(("fire",)) == 2
    await time.advance(2)
    assert bench.queue.asked.count(("fire",)) == 3, "others may have registered what is due earlier"
    await bench.end()


async def test_catching_up_moves_one_slice_and_the_chores_go_on_with_the_rest() -> None:
    bench = Bench()
    bench.rests = True
    bench.queue.reaps = [Reaped((make_job_id(1),), (), (), more=True), Reaped((make_job_id(2),), (), (), more=False)]
    bench.queue.promotes = [PromotedMany(100, more=True), PromotedMany(1, more=False)]
    assert await bench.upkeep.catch_up()
    assert (bench.counts.recovered, bench.counts.promoted) == (1, 100)
    bench.start()
    await wait_until(lambda: (bench.counts.recovered, bench.counts.promoted) == (2, 101))
    await bench.end()


async def test_catching_up_says_whether_anything_was_moved_and_a_failure_is_noted() -> None:
    bench = Bench()
    bench.queue.reaps = [ZeroDivisionError("a bug")] * 2
    bench.queue.promotes = [PromotedMany(7, more=False)]
    assert await bench.upkeep.catch_up()
    assert (bench.counts.errors, bench.counts.promoted) == (1, 7)
    assert not await bench.upkeep.catch_up()
    assert bench.counts.errors == 2
    assert not await bench.upkeep.catch_up()
    for reaped in [Reaped((make_job_id(1),), (), (), more=False), Reaped((), (make_job_id(1),), (), more=False)]:
        bench.queue.reaps = [reaped]
        assert await bench.upkeep.catch_up()
    bench.queue.reap_always = ClosedError("closed")
    with pytest.raises(ClosedError):
        await bench.upkeep.catch_up()


async def test_purge_walks_on_from_where_it_was_and_only_when_asked_to() -> None:
    bench = Bench()
    assert [chore.name for chore in bench.upkeep.services] == ["reap", "promote", "fire"]
    bench = Bench(purge_dead_after=60, maintenance_batch_size=5)
    bench.queue.purges = [Purged(5, make_job_id(8)), Purged(1, None)]
    bench.start()
    await wait_until(lambda: bench.counts.purged == 6)
    await bench.end()
    assert [ask for ask in bench.queue.asked if ask[0] == "purge"] == [
        ("purge", 60_000, 5, None),
        ("purge", 60_000, 5, make_job_id(8)),
    ]


async def test_errors_of_server_and_link_never_end_a_chore(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    bench.queue.reaps = [
        DisconnectedError("no link"),
        ReadOnlyError("READONLY", operation="reap of q"),
        Reaped((make_job_id(1),), (), (), more=False),
    ]
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        bench.start()
        await wait_until(lambda: bench.counts.recovered == 1)
    assert bench.counts.errors == 2
    assert (
        "the server is away, and whatever needs it is tried again; reap of the queue q failed: no link" in caplog.text
    )
    assert "queue q: reap failed and is tried again: reap of q was refused" in caplog.text
    await bench.end()


@pytest.mark.parametrize("bug", [ZeroDivisionError("a bug"), UnicodeDecodeError("utf-8", b"\xff", 0, 1, "a bug")])
async def test_no_exception_of_one_step_ends_a_chore_and_a_bug_is_told_with_its_place(
    bug: Exception, caplog: pytest.LogCaptureFixture
) -> None:
    bench = Bench()
    bench.queue.reaps = [bug, Reaped((make_job_id(1),), (), (), more=False)]
    with caplog.at_level(logging.INFO, "echomq.worker"):
        bench.start()
        await wait_until(lambda: bench.counts.recovered == 1)
    assert bench.counts.errors == 1
    assert caplog.records[0].levelno == logging.ERROR
    assert "queue q: reap met a bug" in caplog.text
    assert "Traceback" in caplog.text
    assert __file__ in caplog.text
    assert "queue q: reap works again after 1 failure" in caplog.messages
    await bench.end()


async def test_a_client_that_is_closed_ends_a_chore_with_the_reason() -> None:
    bench = Bench()
    bench.queue.reap_always = ClosedError("closed")
    bench.start()
    async with asyncio.timeout(60):
        assert await bench.upkeep.services[0].wait_for_crash() is bench.queue.reap_always
    await bench.end()


async def test_an_error_that_stays_neither_spins_nor_floods_the_log_and_the_other_chores_go_on(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits_ms: list[float] = []

    def no_wait(attempt: int, dice: RandomSource, *, first_ms: int, last_ms: int) -> float:
        waits_ms.append(backoff_delay_ms(attempt, dice, initial_ms=first_ms, max_ms=last_ms))
        return 0

    monkeypatch.setattr("echomq.worker.service.backoff_delay_ms", no_wait)
    bench = Bench(reap_interval=0.001)
    bench.queue.reap_always = WrongTypeError("WRONGTYPE damaged", operation="reap of q")
    bench.queue.promotes = [PromotedMany(1, more=True)] * 50
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        bench.start()
        await wait_until(lambda: len(waits_ms) >= 200 and bench.counts.promoted == 50)
    assert bench.counts.errors >= 200
    assert waits_ms[:8] == [100, 200, 400, 800, 1600, 3200, 6400, 10_000]
    assert set(waits_ms[8:]) == {10_000}
    assert 8 <= len([record for record in caplog.records if "reap failed" in record.getMessage()]) <= 13
    await bench.end()
