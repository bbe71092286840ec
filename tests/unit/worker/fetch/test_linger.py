"""Tests for lingering, using a manually advanced event loop clock."""

import asyncio

import pytest

from echomq.protocol import Paused
from echomq.worker.fetch.batching import MAX_LINGER_MS, Linger
from tests.unit.worker.fetch.harness import FetchHarness, taken
from tests.unit.worker.helpers import ManualLoopTime, make_claimed

WINDOW_MS = 2


@pytest.fixture
async def time(monkeypatch: pytest.MonkeyPatch) -> ManualLoopTime:
    return ManualLoopTime(monkeypatch)


@pytest.fixture
async def linger(time: ManualLoopTime) -> Linger:
    return Linger(WINDOW_MS)


async def wake_up(linger: Linger, time: ManualLoopTime, *, after_ms: float, found: int = 1) -> bool:
    """Simulate a wake-up and return whether lingering starts. If it does not, fetch `found` jobs immediately."""
    await time.advance(after_ms)
    linger.record_wakeup()
    if not linger.is_active:
        linger.record_fetch(found)
    return linger.is_active


async def linger_once(linger: Linger, time: ManualLoopTime, *, found: int, ms: float = 2.5) -> bool:
    """Simulate one linger window and a fetch, and return whether lingering continues."""
    await time.advance(ms)
    linger.record_fetch(found)
    return linger.is_active


async def start_stream(linger: Linger, time: ManualLoopTime, *, after_ms: float = 0.5, found: int = 1) -> bool:
    """Simulate regular wake-ups and return whether lingering starts."""
    for _ in range(50):
        if await wake_up(linger, time, after_ms=after_ms, found=found):
            return True
    return False


# Stream detection


async def test_moderate_rate_does_not_start_lingering(linger: Linger, time: ManualLoopTime) -> None:
    assert not await start_stream(linger, time, after_ms=WINDOW_MS / 3)


async def test_more_than_three_jobs_per_window_start_lingering(linger: Linger, time: ManualLoopTime) -> None:
    assert await start_stream(linger, time, after_ms=WINDOW_MS / 3.2)


async def test_short_burst_does_not_start_lingering(linger: Linger, time: ManualLoopTime) -> None:
    assert not any([await wake_up(linger, time, after_ms=0) for _ in range(4)])
    assert await start_stream(linger, time, after_ms=0)


async def test_job_after_idle_window_is_not_delayed(linger: Linger, time: ManualLoopTime) -> None:
    for _ in range(3):
        await start_stream(linger, time, after_ms=0)
        assert not await wake_up(linger, time, after_ms=WINDOW_MS + 0.001)


async def test_zero_batch_window_disables_lingering(time: ManualLoopTime) -> None:
    assert not await start_stream(Linger(0), time, after_ms=0)


async def test_window_is_capped_regardless_of_batch_window(time: ManualLoopTime) -> None:
    linger = Linger(500)
    assert not await start_stream(linger, time, after_ms=MAX_LINGER_MS / 3)
    assert await start_stream(linger, time, after_ms=0.5)
    waiting = asyncio.ensure_future(linger.wait(100))
    await time.advance(0)
    await time.advance(MAX_LINGER_MS + 0.01)
    assert waiting.done()


async def test_reset_discards_rate_estimate(linger: Linger, time: ManualLoopTime) -> None:
    for _ in range(3):
        for _ in range(4):
            assert not await wake_up(linger, time, after_ms=0.1)
        linger.reset()
    assert await start_stream(linger, time)


async def test_spurious_wakeups_do_not_start_lingering(linger: Linger, time: ManualLoopTime) -> None:
    assert not await start_stream(linger, time, found=0)


async def test_continues_at_steady_rate_and_stops_on_empty_fetch(linger: Linger, time: ManualLoopTime) -> None:
    await start_stream(linger, time)
    for _ in range(100):
        assert await linger_once(linger, time, found=5)
    assert not await linger_once(linger, time, found=0)


async def test_tolerates_one_slow_round_but_not_several(linger: Linger, time: ManualLoopTime) -> None:
    await start_stream(linger, time)
    for _ in range(10):
        await linger_once(linger, time, found=6)
    rounds = [await linger_once(linger, time, found=2) for _ in range(6)]
    assert rounds[0]
    assert not rounds[-1]


async def test_does_not_start_when_batches_form_naturally(linger: Linger, time: ManualLoopTime) -> None:
    assert not await start_stream(linger, time, found=4)
    assert await start_stream(linger, time, found=3)


@pytest.mark.slow
@pytest.mark.parametrize("chains", [1, 2, 3])
async def test_job_chains_are_rarely_delayed(linger: Linger, time: ManualLoopTime, chains: int) -> None:
    """When each job enqueues the next, waiting longer does not produce a larger batch."""
    delayed, rounds = 0, 2_000
    for _ in range(rounds):
        if await wake_up(linger, time, after_ms=0.5, found=chains):
            delayed += 1
            assert not await linger_once(linger, time, found=chains)
    assert 0 < delayed <= 20


async def test_stream_after_chain_resets_penalty(linger: Linger, time: ManualLoopTime) -> None:
    for _ in range(500):
        if await wake_up(linger, time, after_ms=0.5):
            await linger_once(linger, time, found=1)
    skipped = 0
    while not await wake_up(linger, time, after_ms=0.5):
        skipped += 1
    assert 3 < skipped <= 257
    assert await linger_once(linger, time, found=5)
    assert not await linger_once(linger, time, found=0)
    assert [await wake_up(linger, time, after_ms=0.5) for _ in range(3)] == [False, False, True]


async def test_long_poll_replies_count_toward_rate(linger: Linger, time: ManualLoopTime) -> None:
    for _ in range(50):
        await time.advance(0.5)
        linger.record_wakeup(1)
        if linger.is_active:
            break
    assert linger.is_active
    assert await linger_once(linger, time, found=5)
    assert not await linger_once(linger, time, found=0)


async def test_first_job_of_burst_does_not_start_lingering(linger: Linger, time: ManualLoopTime) -> None:
    """With 20 parallel chains, one job ends the long poll and 19 arrive during the next round trip."""
    for number in range(200):
        await time.advance(0.15)
        linger.record_wakeup(19 if number % 2 else 1)
        assert not linger.is_active


# Sleeping


@pytest.mark.parametrize(("max_ms", "expected_ms"), [(100, WINDOW_MS), (1, 1)])
async def test_wait_lasts_one_window_or_given_maximum(
    linger: Linger, time: ManualLoopTime, max_ms: float, expected_ms: float
) -> None:
    waiting = asyncio.ensure_future(linger.wait(max_ms))
    await time.advance(0)
    await time.advance(expected_ms - 0.01)
    assert not waiting.done()
    await time.advance(0.02)
    assert waiting.done()


async def test_interrupt_affects_only_current_wait(linger: Linger, time: ManualLoopTime) -> None:
    for _ in range(2):
        waiting = asyncio.ensure_future(linger.wait(100))
        await time.advance(0)
        assert not waiting.done()
        linger.interrupt()
        await time.advance(0)
        assert waiting.done()


# A fetcher that parks


class Stream:
    """A fetcher with ten slots, primed so that the next wake-up starts lingering."""

    def __init__(self, time: ManualLoopTime) -> None:
        self.time = time
        self.harness = FetchHarness(ready=0, slots=10, batch_window_ms=WINDOW_MS)
        self.queue, self.connection = self.harness.queue, self.harness.connection

    async def start(self) -> None:
        self.harness.fetcher.start()
        for number in range(8):
            await self.time.advance(0)
            assert self.connection.is_parked
            await self.wake_up(after_ms=0.5)
            assert len(self.queue.sizes) == 2 + number
        await self.time.advance(0.5)
        self.queue.sizes.clear()
        self.queue.wakeups.clear()
        self.harness.stats.claimed = 0

    @property
    def fetches(self) -> list[tuple[int, bytes]]:
        return list(zip(self.queue.sizes, self.queue.wakeups, strict=True))

    async def wake_up(self, *, after_ms: float = 0, count: bytes = b"1", ready: int = 1) -> None:
        await self.time.advance(after_ms)
        self.queue.ready += ready
        self.connection.end_park(count)
        await self.time.advance(0)
        self.finish_jobs()

    def finish_jobs(self) -> None:
        self.harness.free(self.harness.running)


@pytest.fixture
async def stream(time: ManualLoopTime) -> Stream:
    stream = Stream(time)
    await stream.start()
    return stream


async def test_idle_worker_fetches_without_delay(stream: Stream) -> None:
    for _ in range(3):
        await stream.wake_up(after_ms=50)
        assert stream.fetches[-1] == (10, b"1")
        assert stream.connection.is_parked
    assert len(stream.fetches) == 3
    await stream.harness.stop()


async def test_stream_is_batched_and_wakeup_is_sent_with_fetch(stream: Stream) -> None:
    await stream.wake_up()
    stream.queue.ready += 5
    await stream.time.advance(WINDOW_MS - 0.01)
    assert stream.fetches == []
    await stream.time.advance(0.02)
    assert stream.fetches == [(10, b"1")]
    assert stream.harness.stats.claimed == 6
    await stream.harness.stop()


async def test_does_not_park_until_fetch_is_empty(stream: Stream) -> None:
    parked = len(stream.connection.waits_ms)
    await stream.wake_up()
    for found in (4, 5, 6):
        stream.queue.ready += found
        await stream.time.advance(WINDOW_MS + 0.01)
        stream.finish_jobs()
    assert stream.fetches == [(10, b"1"), (10, b""), (10, b"")]
    assert len(stream.connection.waits_ms) == parked
    assert stream.harness.fetcher.status.is_idle  # each reply reports due times, so maintenance stays suspended
    await stream.time.advance(WINDOW_MS + 0.01)
    assert (len(stream.fetches), len(stream.connection.waits_ms)) == (4, parked + 1)
    assert stream.connection.is_parked
    assert stream.harness.stats.spurious_wakeups == 0
    await stream.harness.stop()


async def test_does_not_linger_with_backlog(stream: Stream) -> None:
    await stream.wake_up()
    stream.queue.ready = 25
    await stream.time.advance(WINDOW_MS + 0.01)
    for claimed_so_far in (10, 20, 25):
        assert stream.harness.stats.claimed == claimed_so_far
        stream.finish_jobs()
        await stream.time.advance(0)
    assert not stream.connection.is_parked
    await stream.harness.stop()


@pytest.mark.parametrize("count", [b"2", b"10", b"1000"])
async def test_wakeup_for_full_batch_is_not_delayed(stream: Stream, count: bytes) -> None:
    await stream.wake_up(count=count, ready=2)
    assert stream.fetches == [(10, count)]
    await stream.harness.stop()


async def test_wakeup_for_last_free_slot_is_not_delayed(stream: Stream) -> None:
    stream.harness.running = 9
    stream.queue.ready = 1
    stream.connection.end_park(b"1")
    await stream.time.advance(0)
    assert stream.fetches == [(1, b"1")]
    assert stream.harness.running == 10
    await stream.harness.stop()


async def test_stop_interrupts_lingering_and_forwards_wakeup(stream: Stream) -> None:
    await stream.wake_up()
    stream.harness.fetcher.stop()
    await stream.time.advance(0)
    await stream.harness.stop()
    assert stream.fetches == []
    assert stream.queue.wake_calls == [(1, *stream.queue.watchers)]


async def test_due_timer_interrupts_lingering(stream: Stream) -> None:
    await stream.wake_up()
    stream.harness.fetcher.job_scheduled(1)
    await stream.time.advance(1.01)
    assert stream.fetches == [(10, b"1")]
    await stream.harness.stop()


async def test_due_time_in_reply_shortens_lingering(stream: Stream) -> None:
    stream.queue.scripted = [taken(*[make_claimed(n) for n in range(5)], wait_ms=1)]
    await stream.wake_up(ready=0)
    await stream.time.advance(WINDOW_MS + 0.01)
    assert len(stream.fetches) == 1
    await stream.time.advance(1.01)
    assert len(stream.fetches) == 2
    await stream.harness.stop()


async def test_parks_if_queue_is_paused_while_lingering(stream: Stream) -> None:
    await stream.wake_up()
    stream.queue.scripted = [Paused()]
    await stream.time.advance(WINDOW_MS + 0.01)
    assert stream.connection.is_parked
    await stream.harness.stop()


# A fetcher that long polls


class LongPollStream:
    """A long-polling fetcher with ten slots whose jobs finish instantly."""

    def __init__(self, time: ManualLoopTime) -> None:
        self.time = time
        self.harness = FetchHarness(ready=0, slots=10, batch_window_ms=WINDOW_MS, can_long_poll=True)

    async def start(self) -> None:
        self.harness.fetcher.start()
        await self.time.advance(0)
        assert self.harness.connection.is_polling

    async def deliver_job(self, number: int) -> bool:
        """Return one job from the long poll, and report whether the fetcher then lingers."""
        self.harness.connection.reply(taken(make_claimed(number), wait_ms=2_100))
        await self.time.advance(0)
        self.harness.free(self.harness.running)
        return not self.harness.connection.is_polling


async def test_long_polling_fetcher_lingers_on_stream(time: ManualLoopTime) -> None:
    stream = LongPollStream(time)
    await stream.start()
    for number in range(50):
        await time.advance(0.5)
        if await stream.deliver_job(number):
            break
    else:
        pytest.fail("lingering never started")
    for rounds in range(2, 10):
        stream.harness.queue.ready = 4
        await time.advance(WINDOW_MS + 0.1)
        stream.harness.free(stream.harness.running)
        assert len(stream.harness.queue.sizes) == rounds, "one fetch per window"
    await time.advance(WINDOW_MS + 0.1)
    assert stream.harness.connection.is_polling, "lingering should have stopped"
    await stream.harness.stop()


async def test_long_polling_fetcher_rarely_delays_chain(time: ManualLoopTime) -> None:
    stream = LongPollStream(time)
    await stream.start()
    delayed, rounds = 0, 500
    for number in range(rounds):
        await time.advance(0.5)
        if await stream.deliver_job(number):
            delayed += 1
            await time.advance(WINDOW_MS + 0.1)  # in a chain, no additional jobs arrive during the window
        assert stream.harness.connection.is_polling
    assert 0 < delayed <= 20
    await stream.harness.stop()
