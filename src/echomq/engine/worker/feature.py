"""The interface through which a feature attaches to the consumer of one queue or shard."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence

from echomq.engine.worker.ack.acker import PendingAck
from echomq.engine.worker.service import BatchResult, PeriodicService
from echomq.protocol.ids import JobId


class Feature:
    """The consumer starts the `services`, reports the events below, and calls `close` last. All are optional."""

    services: Sequence[PeriodicService] = ()

    @property
    def is_busy(self) -> bool:
        """Whether work that may lead to more jobs is due or in progress, which keeps a burst worker from exiting."""
        return False

    def sweep(self, in_use: Collection[str]) -> None:
        """React to the names from `list_features`."""

    def work_due(self, name: str, delay_ms: int) -> None:
        """React to an entry from `find_due`."""

    async def fire(self, fire: Callable[[], Awaitable[BatchResult]]) -> BatchResult:
        """Wrap a step of the scheduler."""
        return await fire()

    def acks_flushed(self, acks: Sequence[PendingAck]) -> None:
        """React to jobs that this worker has acknowledged."""

    def job_reaped(self, job_id: JobId) -> None:
        """React to a job that was dead-lettered because its worker had died."""

    def stop(self) -> None:
        """React to the start of a shutdown. Jobs may still be running."""

    async def close(self, *, timeout_ms: int) -> None:
        """Stop the services, and wait for them."""
        for service in self.services:
            service.stop()
        await asyncio.gather(*(service.join(timeout_ms=timeout_ms) for service in self.services))
