"""Start, stop and crash rules that every background loop of a worker shares.

- A service runs from `start` until it is told to `stop` and has put its things in order. Both may be repeated.
- A service that ends without having been told to, in whatever way, has crashed. It is never started again behind the
  worker's back: `wait_for_first_crash` hands the reason to the worker, which stops the others and raises it.
- Errors that a loop expects (the server's, the link's) it handles itself; `is_fatal` says which of them no waiting
  can mend.

A chore: a loop of its own that does bounded steps, until there is nothing more, then waits for its time.

A chore survives every `Exception` of a step, bugs too: a step is one transition, it has happened as a whole or not at
all, and nothing that the worker holds depends on it, so the next step starts afresh. A chore that ended, or took the
worker down, would leave lapsed jobs of the whole queue where they are because of one that it stumbled over. The other
loops hold jobs in memory, and a bug there takes the worker down: what they hold could not be trusted any more.

Tells once for a whole worker that the server is away: each of its loops, of each queue, would say the same.

The first who notices says so, and who notices after a pause says so again; the pauses grow. When the server answers
again that is one line too. What concerns certain jobs, an ending or a lease, its own loop tells.
"""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from math import inf
from typing import Final

from echomq._utils.backoff import backoff_delay_ms
from echomq._utils.clock import Clock, RandomSource
from echomq._utils.log_throttle import LogThrottle
from echomq._utils.text import pluralize
from echomq.errors import (
    AuthenticationError,
    ClosedError,
    ConnectTimeoutError,
    DisconnectedError,
    EchoMQError,
    HandshakeError,
    ProtocolVersionError,
    ServiceCrashedError,
    UnexpectedHelloError,
)
from echomq.worker.log import LOG
from echomq.worker.stats import WorkerStats

__all__ = ["BatchResult", "OutageLogger", "PeriodicService", "Service", "is_fatal", "wait_for_first_crash"]


def is_fatal(error: EchoMQError) -> bool:
    """Say whether the client has given up for good: it was closed, or the server refused its greeting."""
    return isinstance(
        error, AuthenticationError | HandshakeError | ClosedError | UnexpectedHelloError | ProtocolVersionError
    )


class Service(ABC):
    """One background loop. Made, started and stopped in one event loop; used for one run of the worker."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._stopping = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    @abstractmethod
    async def _serve(self) -> None:
        """Do the work until `is_stopping`, then put things in order and return."""

    @property
    def is_stopping(self) -> bool:
        """Whether it was told to stop."""
        return self._stopping.is_set()

    def start(self) -> None:
        """Begin, unless it was begun, or told to stop, before."""
        if self._task is None and not self.is_stopping:
            self._task = asyncio.get_running_loop().create_task(self._serve(), name=f"echomq {self.name}")

    def stop(self) -> None:
        """Tell it to stop and return at once; `ended` waits for it."""
        self._stopping.set()

    async def join(self, *, timeout_ms: int) -> bool:
        """Wait until it has ended; cancel it when it has not in time. Says whether it ended by itself.

        What it raised is for `crash`, not raised here.
        """
        task = self._task
        if task is None:
            return True
        _, late = await asyncio.wait({task}, timeout=timeout_ms / 1000)
        if late:
            task.cancel()
            await asyncio.wait({task})
        return not late and not task.cancelled()

    async def wait_for_crash(self) -> BaseException | None:
        """Wait until it has ended and return why, unless it was told to stop and did so in order."""
        task = self._task
        if task is None:
            return None
        await asyncio.wait({task})
        if task.cancelled():
            return ServiceCrashedError(self.name, "was cancelled by somebody else")
        error = task.exception()
        if error is None and not self.is_stopping:
            return ServiceCrashedError(self.name, "ended by itself, which is a bug of echomq")
        return error

    async def _sleep(self, wait_ms: float) -> None:
        """Wait for the time given, or until told to stop."""
        try:
            async with asyncio.timeout(wait_ms / 1000):
                await self._stopping.wait()
        except TimeoutError:
            return


async def wait_for_first_crash(services: Iterable[Service]) -> BaseException:
    """Wait until a service has crashed and return the reason. Waits for ever while all is well."""
    watchers = {asyncio.ensure_future(service.wait_for_crash()) for service in services}
    try:
        while watchers:
            done, watchers = await asyncio.wait(watchers, return_when=asyncio.FIRST_COMPLETED)
            for watcher in done:
                if (reason := watcher.result()) is not None:
                    return reason
        return ServiceCrashedError("last", "ended, like all before it")
    finally:
        for watcher in watchers:
            watcher.cancel()


_PAUSE_FIRST_MS: Final = 10_000
_PAUSE_LAST_MS: Final = 600_000


class OutageLogger:
    """Whether the server is away, as far as the loops of one worker know. Used in one event loop."""

    __slots__ = ("_clock", "_next_ms", "_pause_ms", "_since_ms")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._since_ms: int | None = None
        self._next_ms = 0
        self._pause_ms = 0

    def report(self, what: str, error: EchoMQError) -> bool:
        """Tell that `what` failed, at most once in a while, if it failed since the server is away. Else say no."""
        if not isinstance(error, ConnectTimeoutError | DisconnectedError):
            return False
        now_ms = self._clock.monotonic_ms()
        if self._since_ms is None:
            self._since_ms, self._next_ms, self._pause_ms = now_ms, now_ms, _PAUSE_FIRST_MS
        is_loud = now_ms >= self._next_ms
        if is_loud:
            self._next_ms = now_ms + self._pause_ms
            self._pause_ms = min(2 * self._pause_ms, _PAUSE_LAST_MS)
        since_s = (now_ms - self._since_ms) // 1000
        LOG.log(
            logging.WARNING if is_loud else logging.DEBUG,
            "the server is away%s, and whatever needs it is tried again; %s failed: %s",
            f" for {since_s} s" if since_s else "",
            what,
            error,
        )
        return True

    def recovered(self) -> None:
        """Note that the server has answered."""
        if self._since_ms is not None:
            away_ms, self._since_ms = self._clock.monotonic_ms() - self._since_ms, None
            LOG.info("the server answers again, after %d ms", away_ms)


_WAIT_MAX_MS: Final = 10_000


@dataclass(frozen=True, slots=True)
class BatchResult:
    """What one step did: whether it moved a job, and whether there is more to move.

    `next_ms` is after how long there will be, as far as the step knows.
    """

    moved: bool
    more: bool
    next_ms: float = inf


_NOTHING: Final = BatchResult(moved=False, more=False)


class PeriodicService(Service):
    """Does `step` every `every_ms`, again at once while it says that there is more; not while `rests` says so.

    A step that says when there will be more is followed by one at that time. With `sweep_ms` one is done while it rests
    as well, when the last was so long ago, and the first one in any case.

    The first turn comes after a random part of the period, so that workers which start together take turns. Failures
    are counted, logged (a row of equal ones at 1, 2, 4, … and each 64th; those of an absent server by `outage`, for all
    loops together) and waited out, longer each time, up to 10 s or the period (weakness W30 of the protocol). Only a
    client that is closed or refused for good ends it.
    """

    def __init__(
        self,
        name: str,
        step: Callable[[], Awaitable[BatchResult]],
        *,
        queue: str,
        interval_ms: int,
        counts: WorkerStats,
        rng: RandomSource,
        outage: OutageLogger,
        is_suspended: Callable[[], bool] = lambda: False,
        sweep_ms: float = inf,
    ) -> None:
        super().__init__(name)
        self._queue = queue
        self._outage = outage
        self._sweep_ms = sweep_ms
        self._sweep_at_s = -inf if sweep_ms < inf else inf
        self._next_ms = inf
        self._rests = is_suspended
        self._nudged = asyncio.Event()
        self._step = step
        self._every_ms = interval_ms
        self._counts = counts
        self._dice = rng
        self._failures = 0
        self._is_told = False
        self._repeats = LogThrottle()

    def stop(self) -> None:
        """Begin no further step."""
        super().stop()
        self._nudged.set()

    def trigger(self) -> None:
        """Have the next step done now, resting or not."""
        self._nudged.set()

    async def run_batch_now(self) -> bool:
        """Do one step here and now, and have the chore go on when there is more. Says whether it moved anything.

        A failure is noted; raises when it is final.
        """
        done = await self._slice()
        if done is None:
            return False
        if done.more:
            self.trigger()
        return done.moved

    async def _serve(self) -> None:
        is_nudged = await self._until_time(self._every_ms * self._dice.fraction())
        while not self.is_stopping:
            if is_nudged or not self._rests() or self._now_s() >= self._sweep_at_s:
                await self._steps()
            is_nudged = await self._until_time(min(self._every_ms, self._next_ms))
            self._next_ms = inf

    async def _steps(self) -> None:
        """Do steps until there is nothing more, however many of them fail."""
        more = True
        while more and not self.is_stopping:
            done = await self._slice()
            if done is not None:
                more = done.more
                continue
            last_ms = max(_WAIT_MAX_MS, self._every_ms)
            await self._sleep(backoff_delay_ms(max(0, self._failures - 1), self._dice, initial_ms=100, max_ms=last_ms))

    async def _slice(self) -> BatchResult | None:
        """Do a step, nothing when stopping. None: it failed, which is noted."""
        if self.is_stopping:
            return _NOTHING
        self._sweep_at_s = self._now_s() + self._sweep_ms / 1000
        try:
            done = await self._step()
        except Exception as error:
            self._note(error)
            return None
        self._succeeded()
        self._next_ms = done.next_ms
        return done

    async def _until_time(self, wait_ms: float) -> bool:
        """Wait for the time given, a nudge or the stop, and say whether it was one of the latter."""
        try:
            async with asyncio.timeout(wait_ms / 1000):
                await self._nudged.wait()
        except TimeoutError:
            return False
        self._nudged.clear()
        return True

    def _now_s(self) -> float:
        return asyncio.get_running_loop().time()

    def _succeeded(self) -> None:
        if self._failures:
            self._outage.recovered()
            if self._is_told:
                LOG.info(
                    "queue %s: %s works again after %s", self._queue, self.name, pluralize(self._failures, "failure")
                )
            self._failures, self._is_told = 0, False
            self._repeats.reset()

    def _note(self, error: Exception) -> None:
        if isinstance(error, EchoMQError) and is_fatal(error):
            raise error
        self._counts.errors += 1
        self._failures += 1
        if isinstance(error, EchoMQError) and self._outage.report(f"{self.name} of the queue {self._queue}", error):
            return
        self._is_told = True
        is_loud = self._repeats.should_log(f"{type(error).__name__} {error}")
        if isinstance(error, EchoMQError):
            LOG.log(
                logging.WARNING if is_loud else logging.DEBUG,
                "queue %s: %s failed and is tried again: %s",
                self._queue,
                self.name,
                error,
            )
        else:
            LOG.log(
                logging.ERROR if is_loud else logging.DEBUG,
                "queue %s: %s met a bug and is tried again: please report this: %r",
                self._queue,
                self.name,
                error,
                exc_info=error,
            )
