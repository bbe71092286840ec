"""Fetching where the server keeps an ask until there is work."""

import logging

import pytest

from echomq.errors import DisconnectedError, EchoMQError, OutcomeUnknownError
from echomq.protocol.call import Call
from echomq.protocol.records import LongPollResult, Paused
from tests.unit.worker.fetch.harness import FetchHarness, taken
from tests.unit.worker.helpers import make_claimed, make_job_id, wait_until

BEATS_MS = 2_000
OFFERED_MS = BEATS_MS + 100


def told(call: Call[LongPollResult]) -> tuple[object, ...]:
    """Return size and worth of an ask."""
    return tuple(call.args[1:3])


async def test_an_idle_worker_has_one_ask_kept_for_all_its_free_slots() -> None:
    bench = FetchHarness(ready=1, slots=4, can_block=True)
    bench.fetcher.start()
    ask = await bench.wait_for_long_poll()
    assert bench.queue.sizes == [4]
    assert bench.fetcher.is_idle
    lease_ms, size, worth, watcher, park_ms, word, block_ms = ask.args
    assert (lease_ms, size, worth, word, block_ms) == (5_000, 3, b"", b"BLOCK", BEATS_MS)
    assert park_ms == BEATS_MS + 100, "what is due until the server ends the wait, which may be late, is told as well"
    assert {watcher} == {name.encode() for name in bench.queue.watchers}
    assert bench.connection.waits_ms == []
    await bench.stop()


async def test_what_arrives_is_run_and_the_next_ask_is_kept_at_once() -> None:
    bench = FetchHarness(ready=0, slots=4, can_block=True)
    bench.fetcher.start()
    await bench.wait_for_long_poll()
    bench.connection.reply(taken(make_claimed(1), wait_ms=OFFERED_MS), waited_ms=700)
    await wait_until(lambda: bench.counts.claimed == 1)
    assert told(await bench.wait_for_long_poll()) == (3, b"")
    assert bench.queue.sizes == [4], "nothing else was asked"
    assert (bench.counts.woken, bench.counts.spurious_wakeups) == (1, 0)
    await bench.stop()


@pytest.mark.parametrize(("waited_ms", "deadline_ms"), [(0, 6_000), (1, 6_000), (700, 6_699)])
async def test_a_lease_ends_here_no_later_than_on_the_server(waited_ms: int, deadline_ms: int) -> None:
    """A wait of 700 ms of the server's clock may have lasted 699.1."""
    bench = FetchHarness(ready=0, slots=4, can_block=True)
    bench.fetcher.start()
    await bench.wait_for_long_poll()
    bench.clock.now_ms += 900  # what the answer took on its way does not count
    bench.connection.reply(taken(make_claimed(1), wait_ms=OFFERED_MS), waited_ms=waited_ms)
    await wait_until(lambda: bench.counts.claimed == 1)
    assert [hold.deadline_ms for hold in bench.claimed] == [deadline_ms]
    await bench.stop()


async def test_slots_that_become_free_meanwhile_are_asked_for_the_next_time() -> None:
    bench = FetchHarness(ready=2, slots=4, can_block=True)
    bench.fetcher.start()
    assert told(await bench.wait_for_long_poll()) == (2, b"")
    bench.free(1)
    await bench.run_pending()
    assert len(bench.connection.calls) == 1
    bench.connection.reply(taken(make_claimed(7), make_claimed(8), more=True))
    await wait_until(lambda: bench.queue.sizes == [4, 1])
    await bench.stop()


async def test_when_its_time_is_over_it_asks_again_as_one_that_nobody_woke() -> None:
    bench = FetchHarness(ready=0, slots=4, can_block=True)
    bench.fetcher.start()
    for asks in range(1, 4):
        assert told(await bench.wait_for_long_poll()) == (4, b"" if asks == 1 else b"beat")
        bench.connection.reply(None)
        await wait_until(lambda asks=asks: len(bench.connection.calls) > asks)  # type: ignore[misc]  # a default binds it
    assert bench.queue.sizes == [4]
    assert bench.fetcher.is_idle
    assert bench.counts.woken == 0
    await bench.stop()


async def test_waiting_in_vain_is_counted() -> None:
    bench = FetchHarness(ready=0, slots=4, can_block=True)
    bench.fetcher.start()
    for waited_ms in (5, 0, 5):
        await bench.wait_for_long_poll()
        bench.connection.reply(taken(wait_ms=OFFERED_MS), waited_ms)
        await bench.run_pending()
    assert (bench.counts.woken, bench.counts.spurious_wakeups) == (2, 2)
    await bench.stop()


async def test_a_paused_queue_is_waited_for_too_and_upkeep_does_not_rest() -> None:
    bench, rests = FetchHarness(ready=0, slots=4, can_block=True), []
    bench.fetcher.start()
    await bench.wait_for_long_poll()
    bench.connection.reply(taken(wait_ms=OFFERED_MS))
    for answer in (Paused(), None):  # the latter says nothing about what is due
        await bench.run_pending()
        await bench.wait_for_long_poll()
        rests.append(bench.fetcher.is_idle)
        bench.connection.reply(answer)
    await bench.run_pending()
    assert [*rests, bench.fetcher.is_idle] == [True, False, False]
    await bench.stop()


async def test_what_is_due_is_done_and_asked_for_without_waiting() -> None:
    bench = FetchHarness(ready=0, slots=4, can_block=True)
    bench.maintenance.due = 1
    bench.fetcher.start()
    await bench.wait_for_long_poll()
    bench.queue.ready = 1
    bench.connection.reply(taken(due=True), waited_ms=0)
    await wait_until(lambda: bench.counts.claimed == 1)
    assert (bench.maintenance.catch_ups, bench.queue.sizes) == (1, [4, 4])
    await bench.stop()


async def test_what_stays_due_is_waited_for_by_tokens_alone() -> None:
    """An ask would be answered at once, again and again."""
    bench = FetchHarness(ready=0, slots=4, beat_ms=100, can_block=True)
    bench.queue.scripted = [taken(due=True)] * 50
    bench.fetcher.start()
    for _ in range(3):
        await bench.wait_until_parked()
        bench.connection.end_park()
        await bench.run_pending()
    assert bench.connection.waits_ms[:3] == [20, 40, 80]
    assert bench.connection.calls == []
    await bench.stop()


# --- the alarm ------------------------------------------------------------------------------------------------------


async def test_upkeep_does_what_is_due_while_an_ask_is_kept() -> None:
    bench = FetchHarness(ready=0, slots=4, can_block=True)
    bench.fetcher.start()
    await bench.wait_for_long_poll()
    bench.fetcher.job_scheduled(1)
    await wait_until(lambda: bench.maintenance.triggers == 1)
    assert bench.connection.is_polling
    assert len(bench.connection.calls) == 1
    await bench.stop()


async def test_who_begins_to_watch_keeps_the_instant_while_its_next_asks_are_kept() -> None:
    bench = FetchHarness(ready=0, slots=4, can_block=True)
    bench.fetcher.start()
    await bench.wait_for_long_poll()
    bench.connection.reply(taken(wait_ms=50), waited_ms=0)
    await wait_until(lambda: len(bench.connection.calls) == 2)
    bench.connection.reply(None)  # says nothing about the instant
    await wait_until(lambda: bench.maintenance.triggers == 1)
    assert bench.connection.is_polling
    await bench.stop()


async def test_what_another_worker_watches_for_is_no_alarm() -> None:
    bench = FetchHarness(ready=0, slots=4, can_block=True)
    bench.queue.scripted = [taken(wait_ms=50)]
    bench.fetcher.start()
    await bench.wait_for_long_poll()
    bench.connection.reply(taken(wait_ms=OFFERED_MS), waited_ms=5)
    await bench.run_pending()
    await bench.wait_for_long_poll()
    assert bench.fetcher._watch.alarm.remaining_ms is None
    await bench.stop()


# --- who cannot wait ------------------------------------------------------------------------------------------------


async def test_a_link_whose_server_keeps_no_asks_is_parked_at() -> None:
    bench = FetchHarness(ready=0, slots=4, can_block=True)
    bench.fetcher.start()
    await bench.wait_for_long_poll()
    bench.connection.reject()
    await bench.wait_until_parked()
    bench.queue.ready = 1
    bench.connection.end_park(b"1")
    await wait_until(lambda: bench.counts.claimed == 1)
    assert bench.queue.wakeups == [b"", b"1"]
    await bench.stop()


@pytest.mark.parametrize("answer", [taken(wait_ms=OFFERED_MS), Paused()], ids=["empty", "paused"])
async def test_a_server_that_does_not_let_it_wait_is_not_asked_again_and_again(answer: object) -> None:
    bench = FetchHarness(ready=0, slots=4, can_block=True)
    bench.fetcher.start()
    await bench.wait_for_long_poll()
    assert not bench.connection.waits_ms
    bench.connection.reply(answer, 0, may_wait=False)  # type: ignore[arg-type]  # as parametrized
    await bench.wait_until_parked()
    assert len(bench.connection.calls) == 1
    await bench.stop()


@pytest.mark.parametrize("answer", [taken(wait_ms=500), Paused()], ids=["watch", "paused"])
async def test_an_ask_that_is_not_kept_again_and_again_is_followed_by_waits_for_tokens(answer: object) -> None:
    """The server evicts the watch, say, so that whoever asks begins to watch anew."""
    bench = FetchHarness(ready=0, slots=4, can_block=True)
    bench.queue.scripted = [taken(wait_ms=BEATS_MS)] * 50
    bench.fetcher.start()
    for asks in (1, 2, 3, 4):
        await bench.wait_for_long_poll()
        assert (len(bench.connection.calls), bench.connection.waits_ms) == (asks, [])
        bench.connection.reply(answer, 0)  # type: ignore[arg-type]  # as parametrized
        await bench.run_pending()
    await bench.wait_until_parked()
    bench.connection.end_park()
    await bench.wait_for_long_poll()
    bench.connection.reply(answer, 0)  # type: ignore[arg-type]  # as parametrized
    await bench.run_pending()
    await bench.wait_until_parked()
    assert bench.connection.waits_ms == [20, 40]
    bench.connection.end_park()
    await bench.wait_for_long_poll()
    bench.connection.reply(answer, 5)  # type: ignore[arg-type]  # as parametrized
    await bench.run_pending()
    assert bench.connection.is_polling, "it waited, so all is well"
    await bench.stop()


# --- errors and ends ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (OutcomeUnknownError("take of q", idempotent=False, reason="the link was lost"), "jobs may have been claimed"),
        (EchoMQError("odd"), "is tried again"),
    ],
)
async def test_an_ask_that_failed_while_it_waited_is_told_and_asked_without_waiting(
    error: EchoMQError, words: str, caplog: pytest.LogCaptureFixture
) -> None:
    bench = FetchHarness(ready=0, slots=1, can_block=True)
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        bench.fetcher.start()
        await bench.wait_for_long_poll()
        bench.queue.ready = 1
        bench.connection.reply(error)
        await wait_until(lambda: bench.counts.claimed == 1)
    assert bench.counts.errors == 1
    assert words in caplog.text
    assert bench.queue.sizes == [1, 1]
    await bench.stop()


async def test_an_ask_that_was_not_sent_is_no_error() -> None:
    bench = FetchHarness(ready=0, slots=1, can_block=True)
    bench.fetcher.start()
    await bench.wait_for_long_poll()
    bench.connection.reply(DisconnectedError("no link"))
    await bench.wait_until_parked()
    assert bench.counts.errors == 0
    await bench.stop()


async def test_jobs_that_come_as_it_stops_are_passed_on_to_be_handed_back() -> None:
    bench = FetchHarness(ready=0, slots=2, can_block=True)
    bench.fetcher.start()
    await bench.wait_for_long_poll()
    bench.connection.reply(taken(make_claimed(1), wait_ms=OFFERED_MS))
    bench.fetcher.stop()
    await bench.stop()
    assert len(bench.claimed) == 1
    assert len(bench.connection.calls) == 1
    assert bench.connection.is_closed


async def test_a_worker_that_stops_ends_its_ask_and_gives_back_its_watch() -> None:
    bench = FetchHarness(ready=0, slots=2, can_block=True)
    bench.fetcher.start()
    await bench.wait_for_long_poll()
    await bench.stop()
    assert bench.queue.wake_calls == [(1, *bench.queue.watchers)]


async def test_a_link_that_is_lost_by_the_stop_itself_keeps_nobody_from_leaving() -> None:
    bench = FetchHarness(ready=0, slots=2, can_block=True)
    bench.fetcher.start()
    await bench.wait_for_long_poll()
    bench.connection.reply(OutcomeUnknownError("take of q", idempotent=False, reason="the link was lost"))
    bench.fetcher.stop()
    await bench.stop()
    assert bench.queue.wake_calls == [(1, *bench.queue.watchers)]
    assert bench.counts.errors == 1


async def test_a_broken_row_that_ends_a_wait_is_counted() -> None:
    bench = FetchHarness(ready=0, slots=1, can_block=True)
    bench.fetcher.start()
    await bench.wait_for_long_poll()
    bench.connection.reply(taken(broken=(make_job_id(5),), wait_ms=OFFERED_MS))
    await wait_until(lambda: bench.counts.corrupt == 1)
    await bench.stop()
