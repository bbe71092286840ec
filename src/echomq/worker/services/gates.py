"""Runs the `GateKeeper` of one shard in the background."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from echomq._utils.clock import RandomSource
from echomq.errors import EchoMQError
from echomq.worker.gates import GateKeeper
from echomq.worker.options import WorkerOptions
from echomq.worker.service import BatchResult, OutageLogger, PeriodicService
from echomq.worker.stats import WorkerStats

__all__ = ["GateServices"]


class GateServices:
    """The services that advance and sweep gates. The caller starts the `services` and calls `close`.

    Args:
        gates: Makes the calls.
        options: The worker's options.
        stats: The worker's counters.
        queue: The name of the shard, for logging.
        rng: Source of jitter.
        outage: Logs connection failures.

    Attributes:
        opener: Advances the gates of this worker's jobs. It only runs when it is triggered.
        sweeper: Advances the gates that are due. It is suspended while the shard is not known to have any.
    """

    def __init__(
        self,
        gates: GateKeeper,
        options: WorkerOptions,
        stats: WorkerStats,
        *,
        queue: str,
        rng: RandomSource,
        outage: OutageLogger,
    ) -> None:
        periodic = partial(
            PeriodicService, queue=queue, interval_ms=options.reap_interval_ms, stats=stats, rng=rng, outage=outage
        )
        self._gates = gates
        self.opener = periodic("gate advance", partial(_step, gates.advance), is_suspended=lambda: True)
        self.sweeper = periodic("gate sweep", partial(_step, gates.sweep), is_suspended=lambda: not gates.has_gates)
        self.services = [self.opener, self.sweeper]

    async def close(self, *, timeout_ms: int) -> None:
        """Stop the services, and unblock the jobs that follow the last ones that this worker ran."""
        for service in self.services:
            service.stop()
        await asyncio.gather(*(service.join(timeout_ms=timeout_ms) for service in self.services))
        with suppress(EchoMQError, TimeoutError):  # Another worker's sweep does it later.
            async with asyncio.timeout(timeout_ms / 1000):
                await self._gates.flush()


async def _step(batch: Callable[[], Awaitable[bool]]) -> BatchResult:
    return BatchResult(moved=False, more=await batch())
