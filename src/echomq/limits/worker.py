"""Runs the `GateKeeper` of one shard in the background."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial

from echomq.engine.worker.ack.acker import PendingAck
from echomq.engine.worker.feature import Feature
from echomq.engine.worker.maintenance.leadership import Leadership
from echomq.engine.worker.service import BatchResult, ServiceContext
from echomq.errors import EchoMQError
from echomq.limits.admission import GateKeeper
from echomq.protocol.ids import JobId


class GateServices(Feature):
    """Advances the gates of this worker's jobs, and every `interval_ms` any that are due.

    Attributes:
        opener: Advances the gates of this worker's jobs. It only runs when it is triggered.
    """

    def __init__(self, gates: GateKeeper, context: ServiceContext, leadership: Leadership, interval_ms: int) -> None:
        self._gates = gates
        self.opener = context.periodic("gate advance", partial(_step, gates.advance))
        self._sweeper = context.periodic(
            "gate sweep",
            partial(_step, gates.sweep),
            interval_ms=interval_ms,
            is_suspended=lambda: not gates.has_gates,
            min_gap_ms=partial(leadership.gap_ms, interval_ms),
        )
        self.services = [self.opener, self._sweeper]

    @property
    def is_busy(self) -> bool:
        """Whether a call that may unblock jobs is due or in progress."""
        return self._gates.is_busy

    def sweep(self, in_use: Collection[str]) -> None:
        """Start sweeping gates that other workers have created."""
        if "gates" in in_use:
            self._sweeper.trigger()

    def acks_flushed(self, acks: Sequence[PendingAck]) -> None:
        """Unblock the jobs that follow."""
        for ack in acks:
            self._gates.record_ack(ack.job.job_id, ack.job.gates, ack.action)

    def job_reaped(self, job_id: JobId) -> None:
        """Unblock the job that follows."""
        self._gates.record_dead(job_id)

    async def close(self, *, timeout_ms: int) -> None:
        """Stop the services, and unblock the jobs that follow the last ones that this worker ran."""
        await super().close(timeout_ms=timeout_ms)
        with suppress(EchoMQError, TimeoutError):  # Another worker's sweep does it later.
            async with asyncio.timeout(timeout_ms / 1000):
                await self._gates.flush()


async def _step(batch: Callable[[], Awaitable[bool]]) -> BatchResult:
    return BatchResult(moved=False, more=await batch())
