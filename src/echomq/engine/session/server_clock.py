"""An estimate of the server's clock.

Timestamps such as job expiry must use the server's clock. To avoid a round trip for each one, a `TIME` reading is
extrapolated with the local monotonic clock.

In a cluster, any primary's clock will do. The primaries are asked in turn with a short timeout, so that a slow primary
is skipped. If none replies in time, or there is only one, `TIME` is sent with the normal timeout.
"""

import asyncio
from contextlib import suppress
from typing import Final

from msgspec import Struct

from echomq._utils.clock import SYSTEM_CLOCK, Clock
from echomq._utils.errors import UnexpectedReplyError
from echomq.connector.address import Address
from echomq.engine.session.connections import AsyncConnectionManager, SyncConnectionManager
from echomq.errors import EchoMQError
from echomq.protocol.call import Reply

MAX_READING_AGE_MS: Final = 60_000
"""How long a reading is reused. Healthy clocks drift by only a few milliseconds in this time."""

# The monotonic clock stops while the system is suspended, which would make the estimate late. A reading is therefore
# discarded if the wall clock and the monotonic clock have moved apart by more than this since it was taken.
_MAX_CLOCK_JUMP_MS: Final = 1_000

_NODE_TIMEOUT_MS: Final = 500

_SLOW_READING_MS: Final = 100
"""A reading that takes longer is repeated once. It may have waited to connect, and be wrong by half of that wait."""


class _Reading(Struct, frozen=True):
    """The server clock and both local clocks at one moment."""

    server_ms: int
    monotonic_ms: int
    unix_ms: int


class ServerClock:
    """Reports the server's time in Unix milliseconds. Safe to share between threads and event loops.

    Attributes:
        local: The clock of this process.
    """

    __slots__ = ("_aio", "_node", "_reading", "_sync", "local")

    def __init__(
        self, aio: AsyncConnectionManager, sync: SyncConnectionManager, *, clock: Clock = SYSTEM_CLOCK
    ) -> None:
        self._aio = aio
        self._sync = sync
        self.local = clock
        self._node: Address | None = None  # The cluster node that replied last.
        self._reading: _Reading | None = None  # Replaced atomically, so no lock is needed.

    def cached_ms(self) -> int | None:
        """Return the estimated server time, or None if there is no recent reading."""
        reading = self._reading
        if reading is None:
            return None
        age_ms = self.local.monotonic_ms() - reading.monotonic_ms
        jump_ms = self.local.unix_ms() - reading.unix_ms - age_ms
        if age_ms >= MAX_READING_AGE_MS or abs(jump_ms) > _MAX_CLOCK_JUMP_MS:
            return None
        return reading.server_ms + age_ms

    def expire(self, max_age_ms: int) -> None:
        """Forget a reading that is at least this old."""
        reading = self._reading
        if reading is not None and self.local.monotonic_ms() - reading.monotonic_ms >= max_age_ms:
            self._reading = None

    def now_ms(self) -> int:
        """Return the server time, querying the server if there is no recent reading."""
        cached_ms = self.cached_ms()
        if cached_ms is not None:
            return cached_ms
        for node in self._candidates(self._sync.primaries()):
            with suppress(EchoMQError):
                sent_at_ms = self.local.monotonic_ms()
                reply = self._sync.connector().command("TIME", node=node, reply_timeout_ms=_NODE_TIMEOUT_MS)
                self._node = node
                return self._store_reading(reply, sent_at_ms)
        sent_at_ms, reply = self.local.monotonic_ms(), self._sync.command("TIME")
        if self.local.monotonic_ms() - sent_at_ms > _SLOW_READING_MS:
            sent_at_ms, reply = self.local.monotonic_ms(), self._sync.command("TIME")
        return self._store_reading(reply, sent_at_ms)

    async def anow_ms(self) -> int:
        """Asynchronous version of `now_ms`."""
        cached_ms = self.cached_ms()
        if cached_ms is not None:
            return cached_ms
        for node in self._candidates(await self._aio.primaries()):
            with suppress(EchoMQError, TimeoutError):
                sent_at_ms = self.local.monotonic_ms()
                async with asyncio.timeout(_NODE_TIMEOUT_MS / 1000):
                    reply = await self._aio.command("TIME", node=node)
                self._node = node
                return self._store_reading(reply, sent_at_ms)
        sent_at_ms, reply = self.local.monotonic_ms(), await self._aio.command("TIME")
        if self.local.monotonic_ms() - sent_at_ms > _SLOW_READING_MS:
            sent_at_ms, reply = self.local.monotonic_ms(), await self._aio.command("TIME")
        return self._store_reading(reply, sent_at_ms)

    def _candidates(self, primaries: list[Address]) -> list[Address]:
        """Return the cluster nodes to query with a short timeout, starting with the one that replied last."""
        return sorted(primaries, key=lambda node: node != self._node) if len(primaries) > 1 else []

    def _store_reading(self, reply: Reply, sent_at_ms: int) -> int:
        """Store a `TIME` reply, assuming the server read its clock halfway through the round trip."""
        match reply:
            case [bytes(seconds), bytes(micros)] if seconds.isdigit() and micros.isdigit():
                server_ms = int(seconds) * 1000 + int(micros) // 1000
            case _:
                raise UnexpectedReplyError("TIME", reply)
        monotonic_ms = self.local.monotonic_ms()
        now_ms = server_ms + (monotonic_ms - sent_at_ms) // 2
        self._reading = _Reading(now_ms, monotonic_ms, self.local.unix_ms())
        return now_ms
