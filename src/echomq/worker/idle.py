"""How an idle worker waits for work: on the server, over a link of its own.

Where the server has the module it keeps the ask itself until there is work, and the answer brings that work. Else the
worker is parked: whoever makes jobs ready leaves a token, which ends the wait of one parked worker; its text is how
many wake-ups it is worth (docs/wire.md, rule 12). Which of the two it is, is found anew on each link. What goes wrong
with the link never ends a worker: it then finds work by asking alone.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

from echomq.batches import MAX_BATCH_SIZE
from echomq.drivers.aio_parking import LongPollConnection
from echomq.errors import ClosedError, DisconnectedError, EchoMQError
from echomq.records import LongPollResult
from echomq.transitions.call import Call
from echomq.transitions.take import TAKE_BLOCKING
from echomq.worker.counts import WorkerStats
from echomq.worker.log import LOG
from echomq.worker.repeats import LogThrottle
from echomq.worker.service import is_fatal

__all__ = ["BEAT", "IdleWaiter", "LongPollFactory", "parse_wakeup_count"]

LongPollFactory: TypeAlias = Callable[[], tuple[Call[LongPollResult], int]]
"""Makes a call that waits on the server, and says for how many ms at most."""

BEAT: Final = b"beat"
"""The worth that is told after a wait that no token ended."""


def parse_wakeup_count(token: bytes) -> int:
    """Return how many wake-ups a token is worth. A text that says nothing is worth one, as other speakers take it."""
    is_number = token.isdigit() and len(token) <= len(str(MAX_BATCH_SIZE))
    return min(max(int(token), 1), MAX_BATCH_SIZE) if is_number else 1


class IdleWaiter:
    """Parks one task; any may wake it. The link is made at the first wait.

    `on_held` is called when a token comes while nobody waits: `take_token` gets it, and so does the next wait.
    """

    def __init__(
        self,
        queue: str,
        counts: WorkerStats,
        *,
        new_long_poll: Callable[[], Awaitable[LongPollConnection]],
        on_wakeup: Callable[[], None],
    ) -> None:
        self._queue = queue
        self._counts = counts
        self._new_parking = new_long_poll
        self._on_held = on_wakeup
        self._parking: LongPollConnection | None = None
        self._woken = asyncio.Event()
        self._repeats = LogThrottle()
        self.is_blocked = False
        """Whether the server keeps an ask: it may claim jobs for us at any time, so nothing else asks meanwhile."""
        self.has_waited = False

    @property
    def has_buffered_wakeup(self) -> bool:
        """Whether a token came while nobody waited."""
        return self._parking is not None and self._parking.has_token

    def is_kept(self) -> bool | None:
        """Say whether the server keeps the asks of an idle worker. None: that is not known yet, or not now."""
        return None if self._parking is None else self._parking.supports(TAKE_BLOCKING)

    def take_buffered_wakeup(self) -> bytes:
        """Return the worth of the token that is held, empty when there is none, and hold it no longer."""
        token = None if self._parking is None else self._parking.take_token()
        return b"" if token is None else self._noted(token)

    def interrupt(self) -> None:
        """End the wait now, or the next one at once."""
        self._woken.set()
        if self._parking is not None:
            self._parking.wake()

    async def long_poll(self, new_ask: LongPollFactory, within_ms: float) -> LongPollResult | None:
        """Have the server keep an ask until there is work, and return its answer. None: it cannot be, so `wait`.

        The ask is made, by `new_ask`, when a link is there that takes it, `within_ms` at most. Raises what
        `LongPollConnection.ask` raises but that nothing was sent.
        """
        try:
            parking = await self._fit_for_asks(within_ms)
            if parking is None or self._woken.is_set():
                return None
            self.is_blocked = self.has_waited = True
            call, block_ms = new_ask()
            awaited = await parking.run_blocking(call, block_ms)
        except DisconnectedError:
            return None
        finally:
            self.is_blocked = False
        self._woken.clear()
        self._repeats.reset()
        if awaited is not None and not awaited.can_block:
            parking.disable_blocking_calls()
        return awaited

    async def park(self, wait_ms: float) -> bytes:
        """Park for so long and return the worth to tell at the next ask: a token's, or `BEAT`."""
        until_s = asyncio.get_running_loop().time() + wait_ms / 1000
        try:
            token = await self._park(wait_ms)
        except EchoMQError as error:
            await self._failed(error, until_s)
            token = None
        else:
            self._repeats.reset()
        finally:
            self._woken.clear()
        return BEAT if token is None else self._noted(token)

    async def close(self) -> bytes:
        """Leave, and return the worth of a token that came last and was not taken, empty when none did."""
        parking, self._parking = self._parking, None
        token = None if parking is None else await parking.close()
        return b"" if token is None else self._noted(token)

    async def _fit_for_asks(self, within_ms: float) -> LongPollConnection | None:
        """Return the link if it takes asks that wait. What is wrong with it is for `wait` to tell."""
        try:
            parking = await self._opened()
            is_fit = not self._woken.is_set() and await parking.wait_until_supported(TAKE_BLOCKING, within_ms)
        except EchoMQError:
            return None
        return parking if is_fit else None

    async def _park(self, wait_ms: float) -> bytes | None:
        parking = await self._opened()
        self.has_waited = True
        return None if self._woken.is_set() else await parking.park(wait_ms)

    async def _opened(self) -> LongPollConnection:
        if self._parking is None:
            self._parking = await self._new_parking()
            self._parking.set_token_callback(self._on_held)
        return self._parking

    async def _failed(self, error: EchoMQError, until_s: float) -> None:
        """Wait without the server, and begin anew with a new link when this one is refused for good."""
        if is_fatal(error):
            await self.close()
            if isinstance(error, ClosedError):
                return  # the whole client was closed: the next ask says so
        self._counts.errors += 1
        LOG.log(
            logging.WARNING if self._repeats.should_log(f"{type(error).__name__} {error}") else logging.DEBUG,
            "queue %s: parking failed, so work is found by asking alone, once in two beats: %s",
            self._queue,
            error,
        )
        try:
            async with asyncio.timeout_at(until_s):
                await self._woken.wait()
        except TimeoutError:
            pass

    def _noted(self, token: bytes) -> bytes:
        self._counts.woken += 1
        return b"%d" % parse_wakeup_count(token)
