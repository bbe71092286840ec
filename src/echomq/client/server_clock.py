"""The server's clock, as a program sees it between two looks at it.

Instants that the server judges, such as when a job expires, are made on its clock and never on this machine's. Asking
for each would cost a round trip, so the answer is carried on by the local monotonic clock for a minute.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from echomq._utils.clock import SYSTEM_CLOCK, Clock
from echomq.client.connections import AsyncConnectionManager, SyncConnectionManager
from echomq.errors import UnexpectedReplyError
from echomq.protocol.call import Reply

__all__ = ["MAX_READING_AGE_MS", "ServerClock"]

MAX_READING_AGE_MS: Final = 60_000
"""How long the answer of the server is carried on, in ms. Two good clocks drift apart by a few ms in that time."""

# The monotonic clock stands still while a machine sleeps, and the wall clock does not: by so much they may differ.
_MAX_CLOCK_JUMP_MS: Final = 1_000


@dataclass(frozen=True, slots=True)
class _Reading:
    """What the server's clock showed, and what both local clocks showed then."""

    server_ms: int
    monotonic_ms: int
    unix_ms: int


class ServerClock:
    """Tells the server's time, in Unix ms. Safe to use from several threads and event loops."""

    __slots__ = ("_aio", "_blocking", "_clock", "_reading")

    def __init__(
        self, aio: AsyncConnectionManager, blocking: SyncConnectionManager, *, clock: Clock = SYSTEM_CLOCK
    ) -> None:
        self._aio = aio
        self._blocking = blocking
        self._clock = clock
        self._reading: _Reading | None = None  # replaced as a whole, so that no lock is needed

    def cached_ms(self) -> int | None:
        """Return the server's time without asking, or None when it has to be asked: at first, and once a minute."""
        reading = self._reading
        if reading is None:
            return None
        age_ms = self._clock.monotonic_ms() - reading.monotonic_ms
        jump_ms = self._clock.unix_ms() - reading.unix_ms - age_ms
        if age_ms >= MAX_READING_AGE_MS or abs(jump_ms) > _MAX_CLOCK_JUMP_MS:
            return None
        return reading.server_ms + age_ms

    async def now_ms(self) -> int:
        """Return the server's time; ask when it has to be asked. Raises what a call can raise."""
        known_ms = self.cached_ms()
        if known_ms is not None:
            return known_ms
        asked_ms = self._clock.monotonic_ms()
        return self._store_reading(await self._aio.command("TIME"), asked_ms)

    def now_ms_sync(self) -> int:
        """As `now_ms`, for plain code."""
        known_ms = self.cached_ms()
        if known_ms is not None:
            return known_ms
        asked_ms = self._clock.monotonic_ms()
        return self._store_reading(self._blocking.command("TIME"), asked_ms)

    @contextmanager
    def replaced(self, clock: Clock) -> Iterator[None]:
        """Tell the time of another server in the block, carried on by another clock."""
        before = self._clock, self._reading
        self._clock, self._reading = clock, None
        try:
            yield
        finally:
            self._clock, self._reading = before

    def _store_reading(self, reply: Reply, asked_ms: int) -> int:
        """Take an answer. The server looked at its clock on the way: half-way, as far as anybody can tell."""
        match reply:
            case [bytes(seconds), bytes(micros)] if seconds.isdigit() and micros.isdigit():
                told_ms = int(seconds) * 1000 + int(micros) // 1000
            case _:
                raise UnexpectedReplyError("TIME", reply)
        monotonic_ms = self._clock.monotonic_ms()
        now_ms = told_ms + (monotonic_ms - asked_ms) // 2
        self._reading = _Reading(now_ms, monotonic_ms, self._clock.unix_ms())
        return now_ms
