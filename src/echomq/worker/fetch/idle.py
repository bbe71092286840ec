"""How an idle worker waits for work: on the server, over a link of its own.

Where the server has the module it keeps the ask itself until there is work, and the answer brings that work. Else the
worker is parked: whoever makes jobs ready leaves a token, which ends the wait of one parked worker; its text is how
many wake-ups it is worth (docs/wire.md, rule 12). Which of the two it is, is found anew on each link. What goes wrong
with the link never ends a worker: it then finds work by asking alone.

How a worker waits between its asks: the server keeps the next one, or it parks, or it lingers for a moment.

While the server keeps an ask nothing else may claim, since the free slots are promised to it. So the alarm has upkeep
do what is due then, and what becomes ready answers the ask; it ends the other two, and an ask follows.

The next instant at which a worker has to look after due or lapsed jobs, as far as it knows by itself.

It knows two things: what it promised the server to watch for, and when the jobs are due that it put into `schedule`
itself, since those wake nobody. The answer to each ask that ends in parking replaces what was known when it was sent.

Who acts when the alarm rings: that depends on what the worker is at just then.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Final, TypeAlias

from echomq._utils.backoff import ExponentialBackoff
from echomq._utils.log_throttle import LogThrottle
from echomq.connector.aio.long_poll import LongPollConnection
from echomq.errors import ClosedError, DisconnectedError, EchoMQError
from echomq.protocol.call import Call
from echomq.protocol.limits import MAX_BATCH_SIZE
from echomq.protocol.records import LongPollResult
from echomq.protocol.transitions.claim import TAKE_BLOCKING
from echomq.worker.fetch.batching import Linger
from echomq.worker.log import LOG
from echomq.worker.service import is_fatal
from echomq.worker.stats import WorkerStats

__all__ = ["BEAT", "DueTimer", "IdleWaiter", "LongPollFactory", "Wait", "Waiting", "Watch", "parse_wakeup_count"]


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


class DueTimer:
    """Calls `ring` in the loop at the earliest instant noted. Only the earliest is kept: whoever it calls asks anew."""

    def __init__(self, ring: Callable[[], None]) -> None:
        self._ring = ring
        self._loop = asyncio.get_running_loop()
        self._known: float | None = None
        self._since_asked: float | None = None
        self._at: float | None = None
        self._timer: asyncio.Handle | None = None

    @property
    def remaining_ms(self) -> float | None:
        """How long until it rings; None when nothing is noted."""
        return None if self._at is None else max(0.0, (self._at - self._loop.time()) * 1000)

    def add(self, delay_ms: float) -> None:
        """Note that the server has just put a job of ours into `schedule`, due after this time."""
        self._since_asked = _earlier(self._since_asked, self._loop.time() + delay_ms / 1000)
        self._set()

    def fetch_started(self) -> None:
        """Say that an ask is about to be sent: the server knows all that was noted so far."""
        self._known, self._since_asked = _earlier(self._known, self._since_asked), None

    def fetch_finished(self, wait_ms: float | None) -> None:
        """Note the server's answer to the ask: watch for this instant (None: for nothing) beside what came since."""
        self._known = None if wait_ms is None else self._loop.time() + wait_ms / 1000
        self._set()

    def cancel(self) -> None:
        """Ring no more."""
        self._known = self._since_asked = None
        self._set()

    def _set(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        at = self._at = _earlier(self._known, self._since_asked)
        # Of the handle only `cancel` is used: that of uvloop knows no instant when there is hardly any time left.
        self._timer = None if at is None else self._loop.call_at(at, self._rings)

    def _rings(self) -> None:
        self._known = self._since_asked = self._at = self._timer = None
        self._ring()


def _earlier(one: float | None, other: float | None) -> float | None:
    if one is None or other is None:
        return other if one is None else one
    return min(one, other)


class Watch:
    """Has the alarm, and what it does now. `nudge` has upkeep do what is due.

    While an ask is on its way nothing is done, since its answer says what is due; what rang by then and no answer
    spoke of is upkeep's as soon as there is no ask to come.
    """

    def __init__(self, nudge: Callable[[], None]) -> None:
        self.alarm = DueTimer(self._rings)
        self.has_rung = False
        """Whether it has rung, and neither an answer nor upkeep has dealt with that yet."""
        self._nudge = nudge
        self._act: Callable[[], None] | None = None

    def rests(self) -> None:
        """Say that an answer left nothing to take: it spoke of all that has rung."""
        self.has_rung = False

    @contextlib.contextmanager
    def does(self, act: Callable[[], None]) -> Iterator[None]:
        """Have the alarm do this while the block runs."""
        self._act = act
        try:
            yield
        finally:
            self._act = None

    @contextlib.contextmanager
    def is_upkeeps(self) -> Iterator[None]:
        """Have upkeep act on the alarm while the block runs, and on what has rung before."""
        if self.has_rung:
            self.nudge()
        with self.does(self.nudge):
            yield

    def nudge(self) -> None:
        """Have upkeep do what is due."""
        self.has_rung = False
        self._nudge()

    def until_ms(self, wait_ms: float) -> float:
        """Return how long to wait, `wait_ms` at most, so that the wait ends when the alarm rings."""
        left_ms = self.alarm.remaining_ms
        return wait_ms if left_ms is None else min(wait_ms, left_ms)

    def _rings(self) -> None:
        self.has_rung = True
        if self._act is not None:
            self._act()


@dataclass(frozen=True, slots=True)
class Wait:
    """How to wait before the next ask: `ms` at most, by tokens only where an ask would be answered at once."""

    ms: float
    by_tokens: bool = False


class Waiting:
    """Waits for one worker. `nudge` has upkeep do what is due; `vain` counts kept asks that came back at once."""

    def __init__(
        self, idle: IdleWaiter, *, batch_window_ms: int, nudge: Callable[[], None], vain: ExponentialBackoff
    ) -> None:
        self.watch = Watch(nudge)
        self.linger = Linger(batch_window_ms)
        self._idle = idle
        self._vain = vain
        self._is_stopping = False

    def stop(self) -> None:
        """End the wait, and those to come at once."""
        self._is_stopping = True
        self._idle.interrupt()
        self.linger.interrupt()

    def after(self, ms: float, waited_ms: int | None) -> Wait:
        """Return how to wait after an answer that brought nothing.

        `waited_ms` is for how long the ask was kept, None if it was not to. One that was to and comes back at once,
        time after time (the server evicts the watch, or others write it), is followed by ever longer waits by tokens.
        """
        if waited_ms:
            self._vain.reset()
        elif waited_ms == 0 and (pause_ms := self._vain.next_delay_ms()):
            return Wait(min(ms, pause_ms), by_tokens=True)
        return Wait(ms)

    async def keep(self, new_ask: LongPollFactory, most_ms: float) -> LongPollResult | None:
        """Have the server keep an ask until there is work, and return the answer. None: it cannot be, so `park`.

        Raises what `IdleWaiter.ask` raises.
        """
        with self.watch.does(self._act_while_asking):
            awaited = await self._idle.long_poll(new_ask, self.watch.until_ms(most_ms))
        if awaited is not None and awaited.verdict is None:
            self.linger.reset()
        return awaited

    async def park(self, wait_ms: float, *, room: Callable[[], int], batch: int) -> bytes:
        """Park and return the worth to tell at the next ask. Where that pays, let jobs gather before it.

        A token that is worth a batch, or all the room, has its company already, and may be meant for others as well.
        """
        with self.watch.does(self._idle.interrupt):
            worth = await self._idle.park(self.watch.until_ms(wait_ms))
        if worth == BEAT:
            self.linger.reset()
            return worth
        self.linger.record_wakeup()
        if self.linger.is_active and parse_wakeup_count(worth) < min(room(), max(2, batch)):
            await self.gather(wait_ms)
        return worth

    async def gather(self, most_ms: float) -> None:
        """Let jobs gather, unless there is something else to do. Those that come now leave tokens, which lie there."""
        if not self.watch.has_rung and not self._is_stopping:
            with self.watch.does(self.linger.interrupt):
                await self.linger.wait(most_ms)

    def came(self, jobs: int, waited_ms: int | None) -> None:
        """Say that an answer brought so many jobs, for the pace of a stream. `waited_ms` as for `after`."""
        if waited_ms is None:
            self.linger.record_fetch(jobs)
        elif jobs or waited_ms:
            self.linger.record_wakeup(jobs)
        if jobs:
            self._vain.reset()

    def _act_while_asking(self) -> None:
        """Have what is due done. While a link is waited for there is no ask yet."""
        if self._idle.is_blocked:
            self.watch.nudge()
        else:
            self._idle.interrupt()
