"""Tests for the fetch loop without the native module: batching, parking, wake-ups and errors."""

import asyncio
import logging

import pytest

from echomq.errors import ClosedError, DisconnectedError, EchoMQError, OutcomeUnknownError
from echomq.protocol import Paused
from echomq.protocol.claim.calls import MAX_PARK_MS
from tests.unit.engine.worker.fetch.harness import HOUR_MS, FetchHarness, taken
from tests.unit.engine.worker.helpers import ManualLoopTime, make_claimed, make_job_id, wait_until


async def test_one_fetch_fills_all_free_slots() -> None:
    harness = FetchHarness(ready=1_000, slots=40)
    harness.fetcher.start()
    await harness.run_pending()
    assert harness.queue.sizes == [40]
    assert harness.stats.claimed == 40
    assert {job.lease.deadline_ms for job in harness.claimed} == {6_000}
    await harness.stop()


async def test_large_worker_sends_second_fetch_before_starting_first_batch() -> None:
    harness = FetchHarness(ready=150, slots=100)
    fetches_at_start: list[list[int]] = []
    harness.on_claimed = lambda: asyncio.get_running_loop().call_soon(
        lambda: fetches_at_start.append([*harness.queue.sizes])
    )
    harness.fetcher.start()
    await harness.run_pending()
    assert harness.queue.sizes == [50, 50]
    assert fetches_at_start[0] == [50, 50]
    assert harness.stats.claimed == 100
    await harness.stop()


async def test_waits_for_quarter_of_slots_under_load() -> None:
    harness = FetchHarness(ready=1_000, slots=40)
    harness.fetcher.start()
    await harness.run_pending()
    harness.free(9)
    await harness.run_pending()
    assert harness.queue.sizes == [40]
    harness.free(1)
    await harness.run_pending()
    assert harness.queue.sizes == [40, 10]
    await harness.stop()


async def test_slots_freed_during_fetch_are_batched() -> None:
    harness = FetchHarness(ready=1_000, slots=40)
    harness.fetcher.start()
    await harness.run_pending()
    harness.queue.gate.clear()
    harness.free(10)
    await harness.run_pending()
    harness.free(1)
    harness.queue.gate.set()
    await harness.run_pending()
    assert harness.queue.sizes == [40, 10]
    await harness.stop()


async def test_fetches_immediately_when_no_job_is_running() -> None:
    harness = FetchHarness(ready=5, slots=2)
    harness.fetcher.start()
    await wait_until(lambda: harness.stats.claimed == 2)
    harness.free(2)
    await wait_until(lambda: harness.stats.claimed == 4)
    await harness.stop()


async def test_fills_single_free_slot_after_batch_window() -> None:
    harness = FetchHarness(ready=1_000, slots=40, batch_window_ms=1)
    harness.fetcher.start()
    await harness.run_pending()
    harness.free(1)
    await wait_until(lambda: harness.queue.sizes == [40, 1])
    await harness.stop()


async def test_fetches_again_while_more_jobs_are_pending() -> None:
    harness = FetchHarness(ready=0, slots=4)
    harness.queue.scripted = [taken(more=True), taken(make_claimed(1), more=True), taken(wait_ms=9)]
    harness.fetcher.start()
    await wait_until(lambda: harness.queue.sizes == [4, 4, 3])
    await harness.stop()


async def test_lasting_backlog_wakes_other_workers() -> None:
    harness = FetchHarness(ready=100, slots=1)
    harness.fetcher.start()
    for _ in range(3):
        await harness.run_pending()
        harness.clock.now_ms += 60
        harness.free(1)
    await harness.run_pending()
    assert harness.queue.wakeups == [b"", b"", b"beat", b""], "sent after 120 ms, then not for another 100 ms"
    harness.clock.now_ms += 1_000
    harness.queue.ready = 0
    harness.free(1)
    await harness.wait_until_parked()
    assert harness.queue.wakeups[4:] == [b"beat"]
    harness.queue.ready = 1
    harness.clock.now_ms += 1_000
    harness.connection.end_park(b"1")
    await harness.run_pending()
    assert harness.queue.wakeups[5:] == [b"1"], "the backlog ended before the worker parked"
    await harness.stop()


async def test_parks_for_poll_interval_or_until_next_due_time(monkeypatch: pytest.MonkeyPatch) -> None:
    ManualLoopTime(monkeypatch)
    harness = FetchHarness(ready=0, slots=4, poll_interval=2)
    harness.queue.scripted = [taken(wait_ms=2_000), taken(wait_ms=700)]
    harness.fetcher.start()
    await harness.wait_until_parked()
    assert (harness.queue.park_ms, harness.connection.waits_ms) == (2_000, [2_000])
    assert harness.fetcher.status.is_idle
    harness.connection.end_park()
    await wait_until(lambda: len(harness.connection.waits_ms) == 2)
    assert harness.connection.waits_ms[1] == pytest.approx(700, abs=100)
    assert harness.queue.wakeups == [b"", b"beat"]
    assert len(harness.queue.timekeepers) == 1
    await harness.stop()


async def test_poll_interval_is_capped_at_protocol_limit() -> None:
    harness = FetchHarness(ready=0, slots=1, poll_interval=7200)
    harness.fetcher.start()
    await harness.wait_until_parked()
    assert harness.queue.park_ms == MAX_PARK_MS
    await harness.stop()


async def test_wakeup_count_is_resent_until_fetch_succeeds() -> None:
    harness = FetchHarness(ready=0, slots=4)
    harness.fetcher.start()
    await harness.wait_until_parked()
    harness.queue.scripted = [DisconnectedError("not connected")]
    harness.queue.ready = 9
    harness.connection.end_park(b"9")
    await wait_until(lambda: harness.stats.claimed == 4)
    assert harness.queue.wakeups == [b"", b"9", b"9"]
    assert (harness.stats.woken, harness.stats.spurious_wakeups) == (1, 0)
    await harness.stop()


async def test_wakeup_skips_slot_batching() -> None:
    harness = FetchHarness(ready=39, slots=40)
    harness.fetcher.start()
    await harness.wait_until_parked()
    harness.queue.ready = 1
    harness.connection.end_park(b"1")
    await wait_until(lambda: harness.stats.claimed == 40)
    await harness.stop()


async def test_counts_spurious_wakeups() -> None:
    harness = FetchHarness(ready=0, slots=4)
    harness.fetcher.start()
    for wakeup in (b"1", None, b"1"):
        await harness.wait_until_parked()
        harness.connection.end_park(wakeup)
        await harness.run_pending()
    assert (harness.stats.woken, harness.stats.spurious_wakeups) == (2, 2)
    await harness.stop()


async def test_parks_on_paused_queue_without_suspending_maintenance() -> None:
    harness = FetchHarness(ready=1, slots=2, poll_interval=2)
    harness.queue.scripted = [Paused(), Paused()]
    harness.fetcher.start()
    for _ in range(2):
        await harness.wait_until_parked()
        assert not harness.fetcher.status.is_idle
        harness.connection.end_park(b"1")
        await harness.run_pending()
    assert harness.stats.claimed == 1
    assert harness.connection.waits_ms[:2] == [2_000, 2_000]
    await harness.stop()


async def test_runs_due_maintenance_then_fetches_again() -> None:
    harness = FetchHarness(ready=3, slots=4)
    harness.maintenance.due = 1
    harness.queue.scripted = [taken(due=True)]
    harness.fetcher.start()
    await wait_until(lambda: harness.stats.claimed == 3)
    assert harness.maintenance.catch_ups == 1
    assert harness.queue.sizes == [4, 4]
    await harness.stop()


async def test_backs_off_when_maintenance_makes_no_progress() -> None:
    harness = FetchHarness(ready=0, slots=4, poll_interval=0.2)
    harness.queue.scripted = [taken(due=True)] * 50
    harness.fetcher.start()
    for round_ in range(6):
        await harness.wait_until_parked()
        assert harness.maintenance.catch_ups == 4 + round_
        assert not harness.fetcher.status.is_idle, "periodic maintenance must resume"
        harness.connection.end_park()
        await harness.run_pending()
    assert harness.connection.waits_ms[:6] == [20, 40, 80, 100, 100, 100]
    await harness.stop()


async def test_progress_resets_maintenance_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    ManualLoopTime(monkeypatch)
    harness = FetchHarness(ready=0, slots=4)
    moved, taken_one, last = taken(due=True), taken(make_claimed(1), due=True), taken(wait_ms=700)
    harness.queue.scripted = [*[moved] * 10, taken_one, moved, taken_one, moved, last]
    harness.maintenance.due = 10
    harness.fetcher.start()
    await harness.wait_until_parked()
    assert harness.connection.waits_ms == [pytest.approx(700, abs=100)]
    await harness.stop()


async def test_backlog_that_yields_no_job_causes_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = FetchHarness(ready=0, slots=1, poll_interval=0.2)
    waits_ms: list[float] = []

    async def sleep(wait_ms: float) -> None:
        waits_ms.append(wait_ms)
        await asyncio.sleep(0)

    monkeypatch.setattr(harness.fetcher, "_sleep", sleep)
    more = taken(more=True)
    harness.queue.scripted = [*[more] * 9, taken(corrupt=(make_job_id(1),), more=True), *[more] * 4]
    harness.fetcher.start()
    await harness.wait_until_parked()
    assert waits_ms == [20, 40, 80, 100, 100, 100, 20]
    assert harness.stats.errors == 0
    await harness.stop()


async def test_due_timer_triggers_maintenance_during_backoff() -> None:
    harness = FetchHarness(ready=0, slots=1, poll_interval=7200)
    harness.queue.scripted = [taken(more=True)] * 50
    harness.fetcher.start()
    await wait_until(lambda: harness.fetcher.status.fetches >= 4)
    harness.fetcher.job_scheduled(1)
    await wait_until(lambda: harness.maintenance.triggers == 1)
    await harness.stop()


async def test_due_timer_interrupts_parking() -> None:
    harness = FetchHarness(ready=0, slots=4)
    harness.fetcher.start()
    await harness.wait_until_parked()
    harness.fetcher.job_scheduled(1)
    await wait_until(lambda: harness.queue.wakeups == [b"", b"beat"])
    await harness.wait_until_parked()
    harness.fetcher.job_scheduled(HOUR_MS)
    await harness.run_pending()
    assert harness.connection.is_parked
    assert harness.connection.waits_ms == [2_000, 2_000]
    await harness.stop()


async def test_job_scheduled_after_stop_is_left_to_another_worker() -> None:
    harness = FetchHarness(ready=0, slots=1)
    harness.fetcher.start()
    await harness.wait_until_parked()
    await harness.stop()
    harness.fetcher.job_scheduled(HOUR_MS)
    assert harness.fetcher._due_timer.remaining_ms is None
    await harness.fetcher.wait_for_handovers()
    assert harness.queue.wake_calls == [(1, *harness.queue.timekeepers)] * 2


async def test_due_timer_triggers_maintenance_when_all_slots_are_busy() -> None:
    harness = FetchHarness(ready=1, slots=1)
    harness.fetcher.start()
    await wait_until(lambda: harness.running == 1)
    await harness.run_pending()
    assert not harness.fetcher.status.is_idle
    harness.fetcher.job_scheduled(1)
    await wait_until(lambda: harness.maintenance.triggers == 1)
    assert harness.queue.sizes == [1]
    await harness.stop()


@pytest.mark.parametrize("retries_ms", [(), (10,), (70,)], ids=["alone", "earlier retry", "later retry"])
async def test_full_timekeeper_wakes_another_worker_at_its_time(
    monkeypatch: pytest.MonkeyPatch, retries_ms: tuple[int, ...]
) -> None:
    time = ManualLoopTime(monkeypatch)
    harness = FetchHarness(ready=0, slots=1)
    harness.queue.scripted = [taken(wait_ms=50)]
    harness.fetcher.start()
    await harness.wait_until_parked()
    harness.queue.ready = 1
    harness.connection.end_park(b"1")
    await wait_until(lambda: harness.running == 1)
    for delay_ms in retries_ms:
        harness.fetcher.job_scheduled(delay_ms)
    for wakeups in (0, 1, 1):
        await time.advance(30)
        await harness.run_pending()
        assert len(harness.queue.wake_calls) == wakeups
    assert harness.maintenance.triggers == 1 + len(retries_ms)
    await harness.stop()


async def test_due_time_during_fetch_is_handled_once_slots_are_full() -> None:
    harness = FetchHarness(ready=5, slots=1)
    harness.queue.gate.clear()
    harness.fetcher.start()
    await harness.run_pending()
    harness.fetcher.job_scheduled(0)
    await harness.run_pending()
    assert harness.maintenance.triggers == 0
    harness.queue.gate.set()
    await wait_until(lambda: harness.maintenance.triggers == 1)
    await harness.stop()


async def test_forwards_wakeup_when_all_slots_are_busy() -> None:
    harness = FetchHarness(ready=0, slots=1)
    harness.fetcher.start()
    await harness.wait_until_parked()
    harness.queue.ready = 1
    harness.connection.end_park()
    await wait_until(lambda: harness.running == 1)
    await harness.run_pending()
    harness.connection.deliver_wakeup(b"6")
    await wait_until(lambda: harness.queue.wake_calls == [(3, None), (3, None)])
    harness.free(1)
    await wait_until(lambda: len(harness.queue.wakeups) == 3)
    assert harness.queue.wakeups[2] == b""
    await harness.stop()


@pytest.mark.parametrize(("last", "wakeups"), [(None, 1), (b"7", 7)])
async def test_stop_forwards_wakeup_and_gives_up_timekeeper_role(last: bytes | None, wakeups: int) -> None:
    harness = FetchHarness(ready=0, slots=1)
    harness.fetcher.start()
    await harness.wait_until_parked()
    harness.connection.last_wakeup = last
    await harness.stop()
    assert harness.queue.wake_calls == [(wakeups, *harness.queue.timekeepers)]
    assert harness.connection.is_closed


async def test_stop_forwards_wakeup_that_was_just_received() -> None:
    harness = FetchHarness(ready=0, slots=1)
    harness.fetcher.start()
    await harness.wait_until_parked()
    harness.connection.end_park(b"8")
    harness.fetcher.stop()
    await harness.stop()
    assert harness.queue.wakeups == [b""]
    assert harness.queue.wake_calls == [(8, *harness.queue.timekeepers)]


async def test_stop_forwards_nothing_if_worker_never_waited() -> None:
    harness = FetchHarness(ready=10, slots=1)
    harness.fetcher.start()
    await wait_until(lambda: harness.running == 1)
    await harness.stop()
    assert harness.queue.wake_calls == []


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (DisconnectedError("not connected"), "Server unreachable"),
        (OutcomeUnknownError("take of q", idempotent=False, reason="connection lost"), "fetch reply lost"),
    ],
)
async def test_failed_fetch_is_logged_and_retried(
    error: EchoMQError, message: str, caplog: pytest.LogCaptureFixture
) -> None:
    harness = FetchHarness(ready=1, slots=1)
    harness.queue.scripted = [error, error]
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        harness.fetcher.start()
        await wait_until(lambda: harness.stats.claimed == 1)
    assert harness.stats.errors == 2
    assert message in caplog.text
    await harness.stop()


async def test_closed_client_crashes_fetcher() -> None:
    harness = FetchHarness(ready=1, slots=1)
    harness.queue.scripted = [ClosedError("closed")]
    harness.fetcher.start()
    async with asyncio.timeout(60):
        assert isinstance(await harness.fetcher.wait_for_crash(), ClosedError)


async def test_corrupt_jobs_are_counted_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    harness = FetchHarness(ready=0, slots=1)
    harness.queue.scripted = [taken(corrupt=(make_job_id(5), make_job_id(6)), wait_ms=9)]
    with caplog.at_level(logging.ERROR, "echomq.worker"):
        harness.fetcher.start()
        await wait_until(lambda: harness.stats.corrupt == 2)
    assert str(make_job_id(5)) in caplog.text
    await harness.stop()


async def test_stop_delivers_jobs_of_fetch_in_flight() -> None:
    harness = FetchHarness(ready=2, slots=2)
    harness.queue.gate.clear()
    harness.fetcher.start()
    await wait_until(lambda: harness.queue.sizes == [2])
    harness.fetcher.stop()
    harness.queue.gate.set()
    assert await harness.fetcher.join(timeout_ms=60_000)
    assert len(harness.claimed) == 2
    assert harness.queue.sizes == [2]
