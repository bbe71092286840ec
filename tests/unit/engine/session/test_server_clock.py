"""Estimating the server clock between readings."""

import asyncio

import pytest

from echomq._utils.errors import UnexpectedReplyError
from echomq.connector.address import Address
from echomq.engine.session.connections import AsyncConnectionManager, SyncConnectionManager
from echomq.engine.session.server_clock import MAX_READING_AGE_MS, ServerClock
from echomq.protocol.call import Reply

SERVER_MS = 1_900_000_000_123


class FakeClocks:
    """Manual local clocks, and a server whose TIME reply takes `round_trip_ms`."""

    def __init__(self, reply: Reply = (b"1900000000", b"123456"), round_trip_ms: int = 0) -> None:
        self.wall, self.monotonic, self.queries = 50, 7_000, 0
        self.reply, self.round_trip_ms = list(reply) if isinstance(reply, tuple) else reply, round_trip_ms

    def unix_ms(self) -> int:
        return self.wall

    def monotonic_ms(self) -> int:
        return self.monotonic

    def advance(self, ms: int) -> None:
        self.wall += ms
        self.monotonic += ms

    def query(self) -> Reply:
        self.queries += 1
        self.advance(self.round_trip_ms)
        return self.reply


def make_clock(clocks: FakeClocks) -> ServerClock:
    class FakeAsyncManager(AsyncConnectionManager):
        def __init__(self) -> None: ...

        async def primaries(self) -> list[Address]:
            return [Address()]

        async def command(self, *parts: bytes | str | int, **_: object) -> Reply:
            assert parts == ("TIME",)
            return clocks.query()

    class FakeSyncManager(SyncConnectionManager):
        def __init__(self) -> None: ...

        def primaries(self) -> list[Address]:
            return [Address()]

        def command(self, *parts: bytes | str | int, **_: object) -> Reply:
            assert parts == ("TIME",)
            return clocks.query()

    return ServerClock(FakeAsyncManager(), FakeSyncManager(), clock=clocks)


def test_extrapolates_from_one_reading() -> None:
    clocks = FakeClocks()
    clock = make_clock(clocks)
    assert clock.cached_ms() is None
    assert clock.now_ms() == SERVER_MS
    clocks.advance(MAX_READING_AGE_MS - 1)
    assert asyncio.run(clock.anow_ms()) == clock.cached_ms() == SERVER_MS + MAX_READING_AGE_MS - 1
    assert clocks.queries == 1


def test_reading_expires() -> None:
    clocks = FakeClocks()
    clock = make_clock(clocks)
    asyncio.run(clock.anow_ms())
    clocks.advance(MAX_READING_AGE_MS)
    assert clock.cached_ms() is None
    clock.now_ms()
    assert clocks.queries == 2


@pytest.mark.parametrize("jump_ms", [1_001, -1_001])
def test_wall_clock_jump_invalidates_reading(jump_ms: int) -> None:
    clocks = FakeClocks()
    clock = make_clock(clocks)
    clock.now_ms()
    clocks.wall += jump_ms
    assert clock.cached_ms() is None


def test_adds_half_the_round_trip() -> None:
    clock = make_clock(FakeClocks(round_trip_ms=40))
    assert clock.now_ms() == SERVER_MS + 20
    assert clock.cached_ms() == SERVER_MS + 20


@pytest.mark.parametrize("reply", [b"1900000000", [b"1900000000"], [b"x", b"1"], [1, 2]])
def test_invalid_reply_raises(reply: Reply) -> None:
    with pytest.raises(UnexpectedReplyError, match="TIME"):
        make_clock(FakeClocks(reply)).now_ms()


@pytest.mark.parametrize("is_async", [False, True])
def test_waiting_for_a_connection_does_not_skew_the_estimate(is_async: bool) -> None:
    class Reconnecting(FakeClocks):
        def query(self) -> Reply:
            self.advance(0 if self.queries else 8_000)
            return super().query()

    clock = make_clock(Reconnecting())
    assert (asyncio.run(clock.anow_ms()) if is_async else clock.now_ms()) == clock.cached_ms() == SERVER_MS
