"""Parking, on a link that does as it is told."""

import asyncio
import logging

import pytest

from echomq.errors import (
    AuthenticationError,
    ClosedError,
    DisconnectedError,
    EchoMQError,
    NoPermissionError,
    OutcomeUnknownError,
)
from echomq.protocol.call import Call
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import LongPollResult, Paused
from echomq.protocol.transitions.claim import take_blocking
from echomq.worker.fetch.idle import BEAT, IdleWaiter, parse_wakeup_count
from echomq.worker.stats import WorkerStats
from tests.unit.worker.helpers import FakeLongPoll, wait_until

HOUR_MS = 3_600_000


class Bench:
    def __init__(self) -> None:
        self.counts = WorkerStats()
        self.parkings: list[FakeLongPoll] = []
        self.refusal: EchoMQError | None = None
        self.held = 0
        self.idle = IdleWaiter("q", self.counts, new_long_poll=self._new_parking, on_wakeup=self._on_held)  # type: ignore[arg-type]  # a fake

    async def _new_parking(self) -> FakeLongPoll:
        if self.refusal is not None:
            raise self.refusal
        self.parkings.append(FakeLongPoll())
        return self.parkings[-1]

    def _on_held(self) -> None:
        self.held += 1

    async def parked(self, wait_ms: float = HOUR_MS) -> "asyncio.Task[bytes]":
        waiting = asyncio.ensure_future(self.idle.park(wait_ms))
        await wait_until(lambda: bool(self.parkings) and self.parkings[-1].is_parked)
        return waiting


@pytest.mark.parametrize(
    ("token", "worth"),
    [(b"1", 1), (b"17", 17), (b"0", 1), (b"1000", 1000), (b"9999", 1000), (b"", 1), (b"beat", 1), (b"1" * 400, 1)],
)
def test_a_text_that_is_no_worth_is_worth_one_and_no_worth_is_above_a_thousand(token: bytes, worth: int) -> None:
    assert parse_wakeup_count(token) == worth


async def test_nothing_is_opened_before_the_first_wait_and_the_link_is_kept() -> None:
    bench = Bench()
    assert await bench.idle.close() == b""
    assert not bench.idle.has_waited
    for _ in range(2):
        waiting = await bench.parked()
        bench.parkings[0].end_park()
        await waiting
    assert len(bench.parkings) == 1
    assert bench.idle.has_waited


async def test_a_wait_ends_with_the_worth_of_its_token_or_with_a_beat() -> None:
    bench = Bench()
    for end, worth in ((b"12", b"12"), (b"?", b"1"), (None, BEAT)):
        waiting = await bench.parked(500)
        bench.parkings[0].end_park(end)
        assert await waiting == worth
    assert bench.parkings[0].waits_ms == [500, 500, 500]
    assert bench.counts.woken == 2


async def test_a_wake_ends_the_wait_and_one_before_it_is_not_forgotten() -> None:
    bench = Bench()
    waiting = await bench.parked()
    bench.idle.interrupt()
    assert await waiting == BEAT
    bench.idle.interrupt()
    assert await bench.idle.park(HOUR_MS) == BEAT
    waiting = await bench.parked()
    bench.idle.interrupt()
    await waiting


async def test_a_token_that_comes_while_nobody_waits_is_told_and_can_be_taken() -> None:
    bench = Bench()
    waiting = await bench.parked()
    bench.parkings[0].end_park()
    await waiting
    assert bench.idle.take_buffered_wakeup() == b""
    bench.parkings[0].deliver_wakeup(b"4")
    assert (bench.held, bench.idle.has_buffered_wakeup) == (1, True)
    assert bench.idle.take_buffered_wakeup() == b"4"
    assert not bench.idle.has_buffered_wakeup


async def test_a_refusal_is_counted_and_waited_out_and_the_link_is_used_again(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        waiting = await bench.parked()
        bench.parkings[0].end_park(NoPermissionError("NOPERM no BLPOP", operation="BLPOP of wake"))
        await wait_until(lambda: bench.counts.errors == 1)
        assert not waiting.done()
        bench.idle.interrupt()
        assert await waiting == BEAT
    assert "parking failed" in caplog.text
    await bench.parked()
    assert len(bench.parkings) == 1
    bench.idle.interrupt()


async def test_a_link_that_is_refused_for_good_is_replaced_at_the_next_wait() -> None:
    bench = Bench()
    waiting = await bench.parked(1)
    bench.parkings[0].end_park(AuthenticationError("WRONGPASS"))
    assert await waiting == BEAT
    assert bench.parkings[0].is_closed
    waiting = await bench.parked()
    assert len(bench.parkings) == 2
    bench.idle.interrupt()
    await waiting


async def test_with_the_client_closed_it_does_not_wait() -> None:
    bench = Bench()
    bench.refusal = ClosedError("closed")
    async with asyncio.timeout(60):
        assert await bench.idle.park(HOUR_MS) == BEAT


async def test_closing_gives_back_the_token_that_came_last() -> None:
    bench = Bench()
    waiting = await bench.parked()
    bench.idle.interrupt()
    await waiting
    bench.parkings[0].last_token = b"9"
    assert await bench.idle.close() == b"9"
    assert bench.parkings[0].is_closed


# --- asks that are kept ---------------------------------------------------------------------------------------------

ASK = take_blocking(QueueKeys("q"), lease_ms=1_000, size=1, block_ms=HOUR_MS)


def new_ask() -> tuple[Call[LongPollResult], int]:
    return ASK, HOUR_MS


class Kept(Bench):
    """A link whose server keeps asks."""

    async def _new_parking(self) -> FakeLongPoll:
        parking = await super()._new_parking()
        parking.can_block = True
        return parking

    async def asked(self) -> "asyncio.Task[LongPollResult | None]":
        asking = asyncio.ensure_future(self.idle.long_poll(new_ask, HOUR_MS))
        await wait_until(lambda: bool(self.parkings) and self.parkings[-1].is_polling)
        return asking


async def test_an_ask_is_kept_until_it_is_answered() -> None:
    bench = Kept()
    asking = await bench.asked()
    assert (bench.idle.is_blocked, bench.idle.has_waited) == (True, True)
    bench.parkings[0].reply(Paused(), 7)
    assert await asking == LongPollResult(Paused(), 7)
    assert not bench.idle.is_blocked


async def test_no_ask_is_made_where_none_is_kept() -> None:
    bench = Bench()
    assert await bench.idle.long_poll(lambda: pytest.fail("it was made"), HOUR_MS) is None
    bench.refusal = AuthenticationError("WRONGPASS")
    await bench.idle.close()
    assert await bench.idle.long_poll(lambda: pytest.fail("it was made"), HOUR_MS) is None
    assert bench.counts.errors == 0, "the wait that follows tells it"


async def test_a_wake_ends_an_ask_and_one_before_it_is_not_forgotten() -> None:
    bench = Kept()
    asking = await bench.asked()
    bench.idle.interrupt()
    assert await asking == LongPollResult(None, 1)
    bench.idle.interrupt()
    assert await bench.idle.long_poll(lambda: pytest.fail("it was made"), HOUR_MS) is None
    assert await bench.idle.park(HOUR_MS) == BEAT
    asking = await bench.asked()
    bench.idle.interrupt()
    await asking


async def test_a_server_that_lets_nobody_wait_is_asked_once() -> None:
    bench = Kept()
    asking = await bench.asked()
    bench.parkings[0].reply(Paused(), 0, may_wait=False)
    await asking
    assert await bench.idle.long_poll(lambda: pytest.fail("it was made"), HOUR_MS) is None


async def test_what_an_ask_fails_with_is_raised_but_that_it_was_not_sent() -> None:
    bench = Kept()
    asking = await bench.asked()
    bench.parkings[0].reply(OutcomeUnknownError("take of q", idempotent=False, reason="the link was lost"))
    with pytest.raises(OutcomeUnknownError):
        await asking
    asking = await bench.asked()
    bench.parkings[0].reply(DisconnectedError("no link"))
    assert await asking is None
    assert not bench.idle.is_blocked
