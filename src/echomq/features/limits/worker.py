"""A worker's background work for the limits of one queue: unblocking jobs, and storing the declared limits.

A *limiter* is the server's record of the running and blocked jobs of one task or key. The worker calls the methods of a
`Feature` as things happen, such as `ack_sent` after it has reported the outcome of a job.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial

from echomq.connector.aio.connector import AsyncConnector
from echomq.engine.session.session import Session
from echomq.engine.worker.attempt.outcome import AckAction, BuryAction
from echomq.engine.worker.feature import Feature
from echomq.engine.worker.job import ActiveJob
from echomq.engine.worker.maintenance.leadership import Leadership
from echomq.engine.worker.service import BatchResult, PeriodicService, ServiceContext
from echomq.engine.worker.telemetry.log import LOG
from echomq.errors import EchoMQError
from echomq.features.limits.admission import LimiterClient
from echomq.features.limits.attempt import record_burial
from echomq.features.limits.options import DeclaredLimits
from echomq.protocol.keys import QueueKeys
from echomq.protocol.queues.calls import declared_limits


class LimiterServices(Feature):
    """Unblocks the jobs that wait for a task's `limit`, which is called advancing its limiter.

    The worker that ends a job advances the job's limiter. In case that worker dies first, a sweep every `interval_ms`
    advances all limiters that are due.

    Attributes:
        advancer: Advances the limiters of this worker's jobs. It only runs when it is triggered.
    """

    def __init__(
        self, limiters: LimiterClient, context: ServiceContext, leadership: Leadership, interval_ms: int
    ) -> None:
        self._limiters = limiters
        self.advancer = PeriodicService(context, "limiter advance", partial(_run_batch, limiters.advance))
        self._sweeper = PeriodicService(
            context,
            "limiter sweep",
            partial(_run_batch, limiters.sweep),
            interval_ms=interval_ms,
            is_suspended=lambda: not limiters.has_limiters,
            min_gap_ms=partial(leadership.gap_ms, interval_ms),
        )
        self.services = [self.advancer, self._sweeper]

    @property
    def is_busy(self) -> bool:
        """Whether a call that may unblock jobs is due or in progress."""
        return self._limiters.is_busy

    def sweep(self, in_use: Collection[str]) -> None:
        """Start sweeping limiters that other workers have created."""
        if "gates" in in_use:  # The protocol's name for limiters.
            self._sweeper.trigger()

    def ack_sent(self, job: ActiveJob, action: AckAction) -> None:
        """Unblock the job that follows a dead one."""
        if type(action) is BuryAction:
            record_burial(self._limiters, job)

    async def wait_for_successors(self) -> None:
        """Wait until the limiters of the acknowledged jobs have been advanced."""
        await self.advancer.wait_for_batches()

    def job_reaped(self, job: ActiveJob) -> None:
        """Unblock the job that follows one that was dead-lettered because its worker had died."""
        self._limiters.record_dead(job.job_id, job.payload)

    async def close(self, *, timeout_ms: int) -> None:
        """Stop the services, and unblock the jobs that follow the last ones that this worker ran."""
        self._limiters.close()
        await super().close(timeout_ms=timeout_ms)
        with suppress(EchoMQError, TimeoutError):  # Another worker's sweep does it later.
            async with asyncio.timeout(timeout_ms / 1000):
                await self._limiters.flush()


async def _run_batch(batch: Callable[[], Awaitable[bool]]) -> BatchResult:
    return BatchResult(moved=False, more=await batch())


class StoredLimits(Feature):
    """Calls `store` before the first fetch, and whenever the server may have come back without declared settings."""

    def __init__(self, store: Callable[[], Awaitable[None]], session: Session) -> None:
        self.fetch_conditions = [self]  # The methods below implement `FetchCondition`.
        self._store = store
        self._session = session
        self._stored_on: AsyncConnector | None = None
        self._disconnects = 0

    @property
    def is_met(self) -> bool:
        """Whether the limits were stored, with no disconnect since. A disconnect may mean that the server restarted."""
        return self._stored_on is not None and self._stored_on.disconnects == self._disconnects

    async def establish(self) -> None:
        """Store the limits."""
        connector = await self._session.aio.connector()
        disconnects = connector.disconnects
        await self._store()
        self._stored_on, self._disconnects = connector, disconnects

    def invalidate(self) -> None:
        """Have the limits stored again before the next fetch."""
        self._stored_on = None


async def warn_about_undeclared_limits(session: Session, keys: QueueKeys) -> None:
    """Warn if a queue for which the code declares no limits still has those of an earlier release."""
    with suppress(EchoMQError):
        stored = DeclaredLimits.decode(await session.aio.run(declared_limits(keys)))
        if stored is not None and (stored.queue or stored.lanes):
            message = "Queue %s: limits that are no longer declared still apply; app.limits(%r) removes them"
            LOG.warning(message, keys.queue, keys.queue)
