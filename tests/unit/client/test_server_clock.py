"""What a program knows of the server's clock between two looks at it."""

import asyncio

import pytest

from echomq.client.connections import AsyncConnectionManager, SyncConnectionManager
from echomq.client.server_clock import MAX_READING_AGE_MS, ServerClock
from echomq.errors import UnexpectedReplyError
from echomq.protocol.call import Reply

SERVER_MS = 1_900_000_000_123


class Clocks:
    """Both clocks of this machine, moved by hand, and a server whose answer takes `way_ms`."""

    def __init__(self, reply: Reply = (b"1900000000", b"123456"), way_ms: int = 0) -> None:
        self.wall, self.steady, self.asked = 50, 7_000, 0
        self.reply, self.way_ms = list(reply) if isinstance(reply, tuple) else reply, way_ms

    def unix_ms(self) -> int:
        return self.wall

    def monotonic_ms(self) -> int:
        return self.steady

    def passes(self, ms: int) -> None:
        self.wall += ms
        self.steady += ms

    def ask(self) -> Reply:
        self.asked += 1
        self.passes(self.way_ms)
        return self.reply


def clock_over(clocks: Clocks) -> ServerClock:
    class Aio(AsyncConnectionManager):
        def __init__(self) -> None: ...

        async def command(self, *parts: bytes | str | int) -> Reply:
            assert parts == ("TIME",)
            return clocks.ask()

    class Blocking(SyncConnectionManager):
        def __init__(self) -> None: ...

        def command(self, *parts: bytes | str | int) -> Reply:
            assert parts == ("TIME",)
            return clocks.ask()

    return ServerClock(Aio(), Blocking(), clock=clocks)


def test_it_asks_once_and_carries_the_answer_on() -> None:
    clocks = Clocks()
    clock = clock_over(clocks)
    assert clock.cached_ms() is None
    assert clock.now_ms_sync() == SERVER_MS
    clocks.passes(MAX_READING_AGE_MS - 1)
    assert asyncio.run(clock.now_ms()) == clock.cached_ms() == SERVER_MS + MAX_READING_AGE_MS - 1
    assert clocks.asked == 1


def test_it_asks_again_after_a_minute() -> None:
    clocks = Clocks()
    clock = clock_over(clocks)
    asyncio.run(clock.now_ms())
    clocks.passes(MAX_READING_AGE_MS)
    assert clock.cached_ms() is None
    clock.now_ms_sync()
    assert clocks.asked == 2


@pytest.mark.parametrize("jump_ms", [1_001, -1_001])
def test_it_asks_again_when_the_machine_slept_or_its_clock_was_set(jump_ms: int) -> None:
    clocks = Clocks()
    clock = clock_over(clocks)
    clock.now_ms_sync()
    clocks.wall += jump_ms
    assert clock.cached_ms() is None


def test_half_of_the_way_is_added_to_what_the_server_said() -> None:
    clock = clock_over(Clocks(way_ms=40))
    assert clock.now_ms_sync() == SERVER_MS + 20
    assert clock.cached_ms() == SERVER_MS + 20


@pytest.mark.parametrize("reply", [b"1900000000", [b"1900000000"], [b"x", b"1"], [1, 2]])
def test_what_is_no_time_is_refused(reply: Reply) -> None:
    with pytest.raises(UnexpectedReplyError, match="TIME"):
        clock_over(Clocks(reply)).now_ms_sync()
