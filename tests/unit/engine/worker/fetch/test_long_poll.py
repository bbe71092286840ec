"""Tests for the fetch loop with long polls."""

import logging

import pytest

from echomq.errors import DisconnectedError, EchoMQError, OutcomeUnknownError
from echomq.protocol import Paused, Taken
from echomq.protocol.attempt.records import NotExtended
from echomq.protocol.call import Call
from tests.unit.engine.worker.fetch.harness import FetchHarness, taken
from tests.unit.engine.worker.helpers import make_claimed, make_job_id, wait_until

POLL_INTERVAL_MS = 2_000
PARK_MS = POLL_INTERVAL_MS + 100


def size_and_wakeups(call: Call[Taken | Paused]) -> tuple[object, ...]:
    return tuple(call.args[1:3])


async def test_idle_worker_long_polls_for_all_free_slots() -> None:
    harness = FetchHarness(ready=1, slots=4, can_long_poll=True)
    harness.fetcher.start()
    call = await harness.wait_for_long_poll()
    assert harness.queue.sizes == [4]
    assert harness.fetcher.status.is_idle
    lease_ms, size, wakeups, timekeeper, park_ms, *_ = call.args
    assert (lease_ms, size, wakeups) == (5_000, 3, b"")
    assert park_ms == POLL_INTERVAL_MS + 100, "includes a margin in case the server times out late"
    assert {timekeeper} == {name.encode() for name in harness.queue.timekeepers}
    assert harness.connection.waits_ms == []
    await harness.stop()


async def test_delivers_jobs_and_long_polls_again() -> None:
    harness = FetchHarness(ready=0, slots=4, can_long_poll=True)
    harness.fetcher.start()
    await harness.wait_for_long_poll()
    harness.connection.reply(taken(make_claimed(1), wait_ms=PARK_MS))
    await wait_until(lambda: harness.stats.claimed == 1)
    assert size_and_wakeups(await harness.wait_for_long_poll()) == (3, b"")
    assert harness.queue.sizes == [4], "no non-blocking fetch in between"
    assert (harness.stats.woken, harness.stats.spurious_wakeups) == (1, 0)
    await harness.stop()


async def test_local_lease_deadline_is_not_later_than_on_server() -> None:
    harness = FetchHarness(ready=0, slots=4, can_long_poll=True)
    harness.fetcher.start()
    await harness.wait_for_long_poll()
    harness.clock.now_ms += 900  # network latency must not extend the deadline
    harness.connection.reply(taken(make_claimed(1), wait_ms=PARK_MS))
    await wait_until(lambda: harness.stats.claimed == 1)
    assert [job.lease.deadline_ms for job in harness.claimed] == [6_000]
    await harness.stop()


async def test_slots_freed_during_long_poll_are_used_by_next_fetch() -> None:
    harness = FetchHarness(ready=2, slots=4, can_long_poll=True)
    harness.fetcher.start()
    assert size_and_wakeups(await harness.wait_for_long_poll()) == (2, b"")
    harness.free(1)
    await harness.run_pending()
    assert len(harness.connection.calls) == 1
    harness.connection.reply(taken(make_claimed(7), make_claimed(8), more=True))
    await wait_until(lambda: harness.queue.sizes == [4, 1])
    await harness.stop()


async def test_polls_again_after_timeout() -> None:
    harness = FetchHarness(ready=0, slots=4, can_long_poll=True)
    harness.fetcher.start()
    for polls in range(1, 4):
        assert size_and_wakeups(await harness.wait_for_long_poll()) == (4, b"")
        harness.connection.reply(taken(wait_ms=PARK_MS), wakeup=None)
        await wait_until(lambda polls=polls: len(harness.connection.calls) > polls)  # type: ignore[misc]
    assert harness.queue.sizes == [4]
    assert harness.fetcher.status.is_idle
    assert harness.stats.woken == 0
    await harness.stop()


async def test_counts_spurious_wakeups() -> None:
    harness = FetchHarness(ready=0, slots=4, can_long_poll=True)
    harness.fetcher.start()
    for wakeup in (b"1", None, b"1"):
        await harness.wait_for_long_poll()
        harness.connection.reply(taken(wait_ms=PARK_MS), wakeup)
        await harness.run_pending()
    assert (harness.stats.woken, harness.stats.spurious_wakeups) == (2, 2)
    await harness.stop()


async def test_long_polls_on_paused_queue_without_suspending_maintenance() -> None:
    harness, idle_states = FetchHarness(ready=0, slots=4, can_long_poll=True), []
    harness.fetcher.start()
    await harness.wait_for_long_poll()
    harness.connection.reply(taken(wait_ms=PARK_MS))
    for wakeup in (b"1", None):
        await harness.run_pending()
        await harness.wait_for_long_poll()
        idle_states.append(harness.fetcher.status.is_idle)
        harness.connection.reply(Paused(), wakeup)
    await harness.run_pending()
    assert [*idle_states, harness.fetcher.status.is_idle] == [True, False, False]
    await harness.stop()


async def test_runs_due_maintenance_then_fetches_without_blocking() -> None:
    harness = FetchHarness(ready=0, slots=4, can_long_poll=True)
    harness.maintenance.due = 1
    harness.fetcher.start()
    await harness.wait_for_long_poll()
    harness.queue.ready = 1
    harness.connection.reply(taken(due=True))
    await wait_until(lambda: harness.stats.claimed == 1)
    assert (harness.maintenance.catch_ups, harness.queue.sizes) == (1, [4, 4])
    await harness.stop()


async def test_parks_when_maintenance_makes_no_progress() -> None:
    """A long poll would return immediately while something is due."""
    harness = FetchHarness(ready=0, slots=4, poll_interval=0.2, can_long_poll=True)
    harness.queue.scripted = [taken(due=True)] * 50
    harness.fetcher.start()
    for _ in range(3):
        await harness.wait_until_parked()
        harness.connection.end_park()
        await harness.run_pending()
    assert harness.connection.waits_ms[:3] == [20, 40, 80]
    assert harness.connection.calls == []
    await harness.stop()


# Wake-ups and leases


async def start_pipelined(*, slots: int) -> FetchHarness:
    harness = FetchHarness(ready=0, slots=slots, batch_window_ms=0)
    harness.connection.can_long_poll = True
    harness.fetcher.start()
    await harness.wait_for_long_poll()
    return harness


async def test_pipelined_long_poll_is_the_only_request_per_job() -> None:
    harness = await start_pipelined(slots=10)
    for number in range(6):
        harness.connection.reply(taken(make_claimed(number), wait_ms=PARK_MS), b"1")
        await harness.run_pending()
        assert size_and_wakeups(await harness.wait_for_long_poll()) == (9 - number, b"")
    assert (harness.queue.sizes, harness.queue.extended, harness.connection.waits_ms) == ([10], [], [])
    assert (harness.stats.claimed, harness.stats.woken) == (6, 6)
    await harness.stop()


@pytest.mark.parametrize(
    ("wakeup", "more", "forwarded"), [(b"7", True, [3, 2]), (b"3", True, [1]), (b"2", True, []), (b"7", False, [])]
)
async def test_full_worker_forwards_unused_wakeups(wakeup: bytes, more: bool, forwarded: list[int]) -> None:
    harness = await start_pipelined(slots=2)
    harness.connection.reply(taken(make_claimed(1), make_claimed(2), more=more), wakeup)
    await harness.run_pending()
    assert [count for count, _ in harness.queue.wake_calls] == forwarded
    await harness.stop()


@pytest.mark.parametrize(
    ("renewal", "deadline_ms"),
    [(NotExtended(()), 16_000), (NotExtended((make_job_id(1),)), 6_000), (EchoMQError("boom"), 6_000)],
    ids=["renewed", "rejected", "failed"],
)
async def test_lease_is_confirmed_after_a_long_wait(renewal: NotExtended | EchoMQError, deadline_ms: int) -> None:
    """The job may have been claimed at any time since the request was sent."""
    harness = await start_pipelined(slots=2)
    harness.clock.now_ms += 10_000
    harness.queue.extend_reply = renewal
    harness.connection.reply(taken(make_claimed(1), wait_ms=PARK_MS), b"1")
    await wait_until(lambda: bool(harness.claimed))
    assert [job.lease.deadline_ms for job in harness.claimed] == [deadline_ms]
    await harness.stop()


async def test_timekeeper_parks_so_that_it_can_fetch_on_time() -> None:
    harness = await start_pipelined(slots=2)
    harness.connection.reply(taken(wait_ms=1_500), b"1")
    await harness.wait_until_parked()
    assert harness.connection.waits_ms[0] <= 1_500
    await harness.stop()


# Due timer


async def test_due_timer_triggers_maintenance_during_long_poll() -> None:
    harness = FetchHarness(ready=0, slots=4, can_long_poll=True)
    harness.fetcher.start()
    await harness.wait_for_long_poll()
    harness.fetcher.job_scheduled(1)
    await wait_until(lambda: harness.maintenance.triggers == 1)
    assert harness.connection.is_polling
    assert len(harness.connection.calls) == 1
    await harness.stop()


@pytest.mark.slow
async def test_timer_is_cleared_when_another_worker_is_timekeeper() -> None:
    harness = FetchHarness(ready=0, slots=4, can_long_poll=True)
    harness.queue.scripted = [taken(wait_ms=1_500), taken(wait_ms=POLL_INTERVAL_MS)]
    harness.fetcher.start()
    await harness.wait_until_parked()
    harness.connection.end_park(b"1")
    await harness.run_pending()
    await harness.wait_for_long_poll()
    assert harness.fetcher._due_timer.remaining_ms is None
    await harness.stop()


# Fallback to parking


async def test_parks_if_long_poll_is_rejected() -> None:
    harness = FetchHarness(ready=0, slots=4, can_long_poll=True)
    harness.fetcher.start()
    await harness.wait_for_long_poll()
    harness.connection.reject()
    await harness.wait_until_parked()
    harness.queue.ready = 1
    harness.connection.end_park(b"1")
    await wait_until(lambda: harness.stats.claimed == 1)
    assert harness.queue.wakeups == [b"", b"1"]
    await harness.stop()


# Errors and shutdown


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (OutcomeUnknownError("take of q", idempotent=False, reason="connection lost"), "fetch reply lost"),
        (EchoMQError("boom"), "fetch failed, retrying"),
    ],
)
async def test_failed_long_poll_is_logged_and_followed_by_fetch(
    error: EchoMQError, message: str, caplog: pytest.LogCaptureFixture
) -> None:
    harness = FetchHarness(ready=0, slots=1, can_long_poll=True)
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        harness.fetcher.start()
        await harness.wait_for_long_poll()
        harness.queue.ready = 1
        harness.connection.reply(error)
        await wait_until(lambda: harness.stats.claimed == 1)
    assert harness.stats.errors == 1
    assert message in caplog.text
    assert harness.queue.sizes == [1, 1]
    await harness.stop()


async def test_unsent_long_poll_is_not_counted_as_error() -> None:
    harness = FetchHarness(ready=0, slots=1, can_long_poll=True)
    harness.fetcher.start()
    await harness.wait_for_long_poll()
    harness.connection.reply(DisconnectedError("not connected"))
    await harness.wait_until_parked()
    assert harness.stats.errors == 0
    await harness.stop()


async def test_delivers_jobs_that_arrive_during_stop() -> None:
    harness = FetchHarness(ready=0, slots=2, can_long_poll=True)
    harness.fetcher.start()
    await harness.wait_for_long_poll()
    harness.connection.reply(taken(make_claimed(1), wait_ms=PARK_MS))
    harness.fetcher.stop()
    await harness.stop()
    assert len(harness.claimed) == 1
    assert len(harness.connection.calls) == 1
    assert harness.connection.is_closed


async def test_stop_ends_long_poll_and_gives_up_timekeeper_role() -> None:
    harness = FetchHarness(ready=0, slots=2, can_long_poll=True)
    harness.fetcher.start()
    await harness.wait_for_long_poll()
    await harness.stop()
    assert harness.queue.wake_calls == [(1, *harness.queue.timekeepers)]


async def test_gives_up_timekeeper_role_even_if_stop_drops_connection() -> None:
    harness = FetchHarness(ready=0, slots=2, can_long_poll=True)
    harness.fetcher.start()
    await harness.wait_for_long_poll()
    harness.connection.reply(OutcomeUnknownError("take of q", idempotent=False, reason="connection lost"))
    harness.fetcher.stop()
    await harness.stop()
    assert harness.queue.wake_calls == [(1, *harness.queue.timekeepers)]
    assert harness.stats.errors == 1


async def test_counts_corrupt_jobs() -> None:
    harness = FetchHarness(ready=0, slots=1, can_long_poll=True)
    harness.fetcher.start()
    await harness.wait_for_long_poll()
    harness.connection.reply(taken(corrupt=(make_job_id(5),), wait_ms=PARK_MS))
    await wait_until(lambda: harness.stats.corrupt == 1)
    await harness.stop()
