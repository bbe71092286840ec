"""A chore: a loop of its own that does bounded steps, until there is nothing more, then waits for its time.

A chore survives every `Exception` of a step, bugs too: a step is one transition, it has happened as a whole or not at
all, and nothing that the worker holds depends on it, so the next step starts afresh. A chore that ended, or took the
worker down, would leave lapsed jobs of the whole queue where they are because of one that it stumbled over. The other
loops hold jobs in memory, and a bug there takes the worker down: what they hold could not be trusted any more.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from math import inf
from typing import Final

from echomq.clock import RandomSource
from echomq.counted import pluralize
from echomq.drivers.backoff import backoff_delay_ms
from echomq.errors import EchoMQError
from echomq.worker.counts import WorkerStats
from echomq.worker.log import LOG
from echomq.worker.outage import OutageLogger
from echomq.worker.repeats import LogThrottle
from echomq.worker.service import Service, is_fatal

__all__ = ["BatchResult", "PeriodicService"]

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
