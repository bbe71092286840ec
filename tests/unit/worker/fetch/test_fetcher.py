"""Fetching from a queue that answers as it is told."""

import asyncio
import logging

import pytest

from echomq.errors import ClosedError, DisconnectedError, EchoMQError, OutcomeUnknownError
from echomq.protocol.records import Paused
from echomq.protocol.transitions.claim import MAX_PARK_MS
from tests.unit.worker.fetch.harness import HOUR_MS, FetchHarness, taken
from tests.unit.worker.helpers import make_claimed, make_job_id, wait_until


async def test_one_ask_is_for_all_free_slots() -> None:
    bench = FetchHarness(ready=1_000, slots=40)
    bench.fetcher.start()
    await bench.run_pending()
    assert bench.queue.sizes == [40]
    assert bench.counts.claimed == 40
    assert {hold.deadline_ms for hold in bench.claimed} == {6_000}
    await bench.stop()


async def test_half_of_many_slots_is_asked_for_and_the_other_half_before_the_jobs_of_the_first_begin() -> None:
    bench = FetchHarness(ready=150, slots=100)
    begun: list[list[int]] = []
    bench.on_claimed = lambda: asyncio.get_running_loop().call_soon(lambda: begun.append([*bench.queue.sizes]))
    bench.fetcher.start()
    await bench.run_pending()
    assert bench.queue.sizes == [50, 50]
    assert begun[0] == [50, 50]
    assert bench.counts.claimed == 100
    await bench.stop()


async def test_under_load_it_asks_when_a_quarter_is_free_and_not_for_each_slot() -> None:
    bench = FetchHarness(ready=1_000, slots=40)
    bench.fetcher.start()
    await bench.run_pending()
    bench.free(9)
    await bench.run_pending()
    assert bench.queue.sizes == [40]
    bench.free(1)
    await bench.run_pending()
    assert bench.queue.sizes == [40, 10]
    await bench.stop()


async def test_slots_that_become_free_during_an_ask_wait_for_company_too() -> None:
    bench = FetchHarness(ready=1_000, slots=40)
    bench.fetcher.start()
    await bench.run_pending()
    bench.queue.gate.clear()
    bench.free(10)
    await bench.run_pending()
    bench.free(1)
    bench.queue.gate.set()
    await bench.run_pending()
    assert bench.queue.sizes == [40, 10]
    await bench.stop()


async def test_it_asks_when_nothing_is_running() -> None:
    bench = FetchHarness(ready=5, slots=2)
    bench.fetcher.start()
    await wait_until(lambda: bench.counts.claimed == 2)
    bench.free(2)
    await wait_until(lambda: bench.counts.claimed == 4)
    await bench.stop()


async def test_a_free_slot_beside_long_jobs_does_not_stay_empty() -> None:
    bench = FetchHarness(ready=1_000, slots=40, batch_window_ms=1)
    bench.fetcher.start()
    await bench.run_pending()
    bench.free(1)
    await wait_until(lambda: bench.queue.sizes == [40, 1])
    await bench.stop()


async def test_it_goes_on_at_once_while_the_server_has_more() -> None:
    bench = FetchHarness(ready=0, slots=4)
    bench.queue.scripted = [taken(more=True), taken(make_claimed(1), more=True), taken(wait_ms=9)]
    bench.fetcher.start()
    await wait_until(lambda: bench.queue.sizes == [4, 4, 3])
    await bench.stop()


async def test_work_that_is_left_behind_for_a_while_is_told_as_by_one_who_was_not_woken() -> None:
    bench = FetchHarness(ready=100, slots=1)
    bench.fetcher.start()
    for _ in range(3):
        await bench.run_pending()
        bench.clock.now_ms += 60
        bench.free(1)
    await bench.run_pending()
    assert bench.queue.wakeups == [b"", b"", b"beat", b""], "after 120 ms, and again not before another 100"
    bench.clock.now_ms += 1_000
    bench.queue.ready = 0
    bench.free(1)
    await bench.wait_until_parked()
    assert bench.queue.wakeups[4:] == [b"beat"]
    bench.queue.ready = 1
    bench.clock.now_ms += 1_000
    bench.connection.end_park(b"1")
    await bench.run_pending()
    assert bench.queue.wakeups[5:] == [b"1"], "nothing was left since it parked"
    await bench.stop()


async def test_an_idle_worker_offers_to_park_for_two_beats_and_parks_as_long_as_it_is_told() -> None:
    bench = FetchHarness(ready=0, slots=4, beat_ms=1_000)
    bench.queue.scripted = [taken(wait_ms=2_000), taken(wait_ms=700)]
    bench.fetcher.start()
    await bench.wait_until_parked()
    assert (bench.queue.park_ms, bench.connection.waits_ms) == (2_000, [2_000])
    assert bench.fetcher.is_idle
    bench.connection.end_park()
    await wait_until(lambda: len(bench.connection.waits_ms) == 2)
    assert bench.connection.waits_ms[1] == pytest.approx(700, abs=100)
    assert bench.queue.wakeups == [b"", b"beat"]
    assert len(bench.queue.watchers) == 1
    await bench.stop()


async def test_an_offer_is_never_longer_than_the_protocol_allows() -> None:
    bench = FetchHarness(ready=0, slots=1, beat_ms=HOUR_MS)
    bench.fetcher.start()
    await bench.wait_until_parked()
    assert bench.queue.park_ms == MAX_PARK_MS
    await bench.stop()


async def test_the_worth_of_a_token_goes_with_the_next_ask_until_one_is_answered() -> None:
    bench = FetchHarness(ready=0, slots=4)
    bench.fetcher.start()
    await bench.wait_until_parked()
    bench.queue.scripted = [DisconnectedError("no link")]
    bench.queue.ready = 9
    bench.connection.end_park(b"9")
    await wait_until(lambda: bench.counts.claimed == 4)
    assert bench.queue.wakeups == [b"", b"9", b"9"]
    assert (bench.counts.woken, bench.counts.spurious_wakeups) == (1, 0)
    await bench.stop()


async def test_a_woken_worker_asks_at_once_however_few_slots_are_free() -> None:
    bench = FetchHarness(ready=39, slots=40)
    bench.fetcher.start()
    await bench.wait_until_parked()
    bench.queue.ready = 1
    bench.connection.end_park(b"1")
    await wait_until(lambda: bench.counts.claimed == 40)
    await bench.stop()


async def test_waking_in_vain_is_counted() -> None:
    bench = FetchHarness(ready=0, slots=4)
    bench.fetcher.start()
    for end in (b"1", None, b"1"):
        await bench.wait_until_parked()
        bench.connection.end_park(end)
        await bench.run_pending()
    assert (bench.counts.woken, bench.counts.spurious_wakeups) == (2, 2)
    await bench.stop()


async def test_a_paused_queue_is_parked_for_too_and_upkeep_does_not_rest() -> None:
    bench = FetchHarness(ready=1, slots=2, beat_ms=1_000)
    bench.queue.scripted = [Paused(), Paused()]
    bench.fetcher.start()
    for _ in range(2):
        await bench.wait_until_parked()
        assert not bench.fetcher.is_idle
        bench.connection.end_park(b"1")
        await bench.run_pending()
    assert bench.counts.claimed == 1
    assert bench.connection.waits_ms[:2] == [2_000, 2_000]
    await bench.stop()


async def test_what_is_due_is_done_at_once_and_then_it_asks_again() -> None:
    bench = FetchHarness(ready=3, slots=4)
    bench.maintenance.due = 1
    bench.queue.scripted = [taken(due=True)]
    bench.fetcher.start()
    await wait_until(lambda: bench.counts.claimed == 3)
    assert bench.maintenance.catch_ups == 1
    assert bench.queue.sizes == [4, 4]
    await bench.stop()


async def test_what_stays_due_is_tried_again_after_waits_that_grow_up_to_a_beat() -> None:
    bench = FetchHarness(ready=0, slots=4, beat_ms=100)
    bench.queue.scripted = [taken(due=True)] * 50
    bench.fetcher.start()
    for round_ in range(6):
        await bench.wait_until_parked()
        assert bench.maintenance.catch_ups == 4 + round_
        assert not bench.fetcher.is_idle, "upkeep goes on by its own clock"
        bench.connection.end_park()
        await bench.run_pending()
    assert bench.connection.waits_ms[:6] == [20, 40, 80, 100, 100, 100]
    await bench.stop()


async def test_it_asks_and_parks_for_what_is_told_however_often_something_is_due_in_between() -> None:
    bench = FetchHarness(ready=0, slots=4)
    moved, taken_one, last = taken(due=True), taken(make_claimed(1), due=True), taken(wait_ms=700)
    bench.queue.scripted = [*[moved] * 10, taken_one, moved, taken_one, moved, last]
    bench.maintenance.due = 10
    bench.fetcher.start()
    await bench.wait_until_parked()
    assert bench.connection.waits_ms == [pytest.approx(700, abs=100)]
    await bench.stop()


async def test_more_that_cannot_be_got_is_waited_for_ever_longer_and_told(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = FetchHarness(ready=0, slots=1, beat_ms=100)
    waits_ms: list[float] = []

    async def pause(wait_ms: float) -> None:
        waits_ms.append(wait_ms)
        await asyncio.sleep(0)

    monkeypatch.setattr(bench.fetcher, "_pause", pause)
    more = taken(more=True)
    bench.queue.scripted = [*[more] * 9, taken(broken=(make_job_id(1),), more=True), *[more] * 4]
    with caplog.at_level(logging.ERROR, "echomq.worker"):
        bench.fetcher.start()
        await bench.wait_until_parked()
    assert waits_ms == [20, 40, 80, 100, 100, 100, 20]
    assert bench.counts.errors == 7
    lines = [line for line in caplog.messages if line.startswith("queue q: jobs wait in lanes that cannot be served")]
    assert len(lines) == 4, "the 1st, 2nd and 4th in a row, and the 1st of the next"
    await bench.stop()


async def test_what_is_due_while_it_waits_for_more_is_done_by_upkeep() -> None:
    bench = FetchHarness(ready=0, slots=1, beat_ms=HOUR_MS)
    bench.queue.scripted = [taken(more=True)] * 50
    bench.fetcher.start()
    await wait_until(lambda: bench.counts.errors == 1)
    bench.fetcher.job_scheduled(1)
    await wait_until(lambda: bench.maintenance.triggers == 1)
    await bench.stop()


async def test_a_job_of_ours_that_is_due_earlier_ends_the_parking() -> None:
    bench = FetchHarness(ready=0, slots=4)
    bench.fetcher.start()
    await bench.wait_until_parked()
    bench.fetcher.job_scheduled(1)
    await wait_until(lambda: bench.queue.wakeups == [b"", b"beat"])
    await bench.wait_until_parked()
    bench.fetcher.job_scheduled(HOUR_MS)
    await bench.run_pending()
    assert bench.connection.is_parked
    assert bench.connection.waits_ms == [2_000, 2_000]
    await bench.stop()


async def test_a_job_of_ours_that_is_put_off_during_the_stop_sets_no_alarm() -> None:
    bench = FetchHarness(ready=0, slots=1)
    bench.fetcher.start()
    await bench.wait_until_parked()
    await bench.stop()
    bench.fetcher.job_scheduled(HOUR_MS)
    assert bench.fetcher._watch.alarm.remaining_ms is None


async def test_a_full_worker_has_upkeep_do_what_is_due() -> None:
    bench = FetchHarness(ready=1, slots=1)
    bench.fetcher.start()
    await wait_until(lambda: bench.running == 1)
    await bench.run_pending()
    assert not bench.fetcher.is_idle
    bench.fetcher.job_scheduled(1)
    await wait_until(lambda: bench.maintenance.triggers == 1)
    assert bench.queue.sizes == [1]
    await bench.stop()


async def test_a_promise_to_watch_is_kept_by_a_worker_that_is_full_by_then() -> None:
    bench = FetchHarness(ready=0, slots=1)
    bench.queue.scripted = [taken(wait_ms=50)]
    bench.fetcher.start()
    await bench.wait_until_parked()
    bench.queue.ready = 1
    bench.connection.end_park(b"1")
    await wait_until(lambda: bench.running == 1)
    await wait_until(lambda: bench.maintenance.triggers == 1)
    await bench.stop()


async def test_a_token_that_comes_while_there_is_no_room_is_passed_on() -> None:
    bench = FetchHarness(ready=0, slots=1)
    bench.fetcher.start()
    await bench.wait_until_parked()
    bench.queue.ready = 1
    bench.connection.end_park()
    await wait_until(lambda: bench.running == 1)
    await bench.run_pending()
    bench.connection.deliver_wakeup(b"6")
    await wait_until(lambda: bench.queue.wake_calls == [(6, None)])
    bench.free(1)
    await wait_until(lambda: len(bench.queue.wakeups) == 3)
    assert bench.queue.wakeups[2] == b""
    await bench.stop()


@pytest.mark.parametrize(("last", "worth"), [(None, 1), (b"7", 7)])
async def test_a_parked_worker_that_stops_passes_on_its_wake_up_and_its_watch(last: bytes | None, worth: int) -> None:
    bench = FetchHarness(ready=0, slots=1)
    bench.fetcher.start()
    await bench.wait_until_parked()
    bench.connection.last_token = last
    await bench.stop()
    assert bench.queue.wake_calls == [(worth, *bench.queue.watchers)]
    assert bench.connection.is_closed


async def test_a_token_in_hand_at_the_stop_is_passed_on() -> None:
    bench = FetchHarness(ready=0, slots=1)
    bench.fetcher.start()
    await bench.wait_until_parked()
    bench.connection.end_park(b"8")
    bench.fetcher.stop()
    await bench.stop()
    assert bench.queue.wakeups == [b""]
    assert bench.queue.wake_calls == [(8, *bench.queue.watchers)]


async def test_a_worker_that_never_parked_has_nothing_to_pass_on() -> None:
    bench = FetchHarness(ready=10, slots=1)
    bench.fetcher.start()
    await wait_until(lambda: bench.running == 1)
    await bench.stop()
    assert bench.queue.wake_calls == []


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (DisconnectedError("no link"), "is tried again"),
        (OutcomeUnknownError("take of q", idempotent=False, reason="the link was lost"), "lease of 5000 ms"),
    ],
)
async def test_a_failed_ask_is_logged_and_tried_again(
    error: EchoMQError, words: str, caplog: pytest.LogCaptureFixture
) -> None:
    bench = FetchHarness(ready=1, slots=1)
    bench.queue.scripted = [error, error]
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        bench.fetcher.start()
        await wait_until(lambda: bench.counts.claimed == 1)
    assert bench.counts.errors == 2
    assert words in caplog.text
    await bench.stop()


async def test_a_client_closed_for_good_ends_the_loop_with_its_error() -> None:
    bench = FetchHarness(ready=1, slots=1)
    bench.queue.scripted = [ClosedError("closed")]
    bench.fetcher.start()
    async with asyncio.timeout(60):
        assert isinstance(await bench.fetcher.wait_for_crash(), ClosedError)


async def test_broken_rows_are_counted_and_named(caplog: pytest.LogCaptureFixture) -> None:
    bench = FetchHarness(ready=0, slots=1)
    bench.queue.scripted = [taken(broken=(make_job_id(5), make_job_id(6)), wait_ms=9)]
    with caplog.at_level(logging.ERROR, "echomq.worker"):
        bench.fetcher.start()
        await wait_until(lambda: bench.counts.corrupt == 2)
    assert str(make_job_id(5)) in caplog.text
    await bench.stop()


async def test_a_stop_waits_for_the_ask_on_its_way_and_passes_its_jobs_on() -> None:
    bench = FetchHarness(ready=2, slots=2)
    bench.queue.gate.clear()
    bench.fetcher.start()
    await wait_until(lambda: bench.queue.sizes == [2])
    bench.fetcher.stop()
    bench.queue.gate.set()
    assert await bench.fetcher.join(timeout_ms=60_000)
    assert len(bench.claimed) == 2
    assert bench.queue.sizes == [2]
