"""Keeps the queue in order: lapsed leases, due jobs, what repeats, old dead ones.

Each chore is a loop of its own, apart from fetching, so a queue that is never empty cannot starve it (weaknesses W24
and W25 of the protocol). It moves jobs in bounded slices until none is left, then waits for its time. Every worker does
this; the server makes each move once.

While a worker is idle, reaping, promoting and firing rest: each of its asks is told the next instant at which there is
something to do, and one of the parked workers watches for it, so that nothing is asked in vain and nothing is late.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from echomq._utils.clock import RandomSource
from echomq._utils.text import pluralize
from echomq.client._async.jobs import AsyncJobs
from echomq.protocol.ids import JobId
from echomq.worker.log import LOG
from echomq.worker.options import WorkerOptions
from echomq.worker.scheduler import ScheduleRegistrar
from echomq.worker.service import BatchResult, OutageLogger, PeriodicService
from echomq.worker.stats import WorkerStats

__all__ = ["Maintenance"]

_SWEEP_MS: Final = 15_000
"""How often an idle worker looks whether something repeats that is due for longer than parking tells of.

Not more often than it asks for jobs: a worker of many queues does that for each of them the more seldom.
"""


class Maintenance:
    """The chores of one queue. `fire` is the step that fires what repeats, `declaring` declares what is to.

    `rests` says whether the worker is idle: then it is told of what is due, and only nudges have that done. `begins`
    says that the worker calls `begin`.
    """

    def __init__(
        self,
        jobs: AsyncJobs,
        options: WorkerOptions,
        counts: WorkerStats,
        *,
        rng: RandomSource,
        is_idle: Callable[[], bool],
        fire: Callable[[], Awaitable[BatchResult]],
        outage: OutageLogger,
        registrar: ScheduleRegistrar | None = None,
        marks_started: bool = False,
    ) -> None:
        self._begins = marks_started
        self._jobs = jobs
        self._options = options
        self._counts = counts
        self._purged_up_to: JobId | None = None
        sweep_ms = max(_SWEEP_MS, options.poll_interval_ms)
        new_chore = partial(PeriodicService, queue=jobs.queue, counts=counts, rng=rng, outage=outage)
        self._moving = [
            new_chore("reap", self._reap, interval_ms=options.reap_interval_ms, is_suspended=is_idle),
            new_chore("promote", self._promote, interval_ms=options.promote_interval_ms, is_suspended=is_idle),
            new_chore("fire", fire, interval_ms=options.schedule_interval_ms, is_suspended=is_idle, sweep_ms=sweep_ms),
        ]
        self.services = list(self._moving)
        if registrar is not None:  # at once and until it has
            declare = new_chore(
                "declare",
                registrar.step,
                interval_ms=options.schedule_interval_ms,
                is_suspended=lambda: registrar.is_done,
            )
            declare.trigger()
            self.services.append(declare)
        if options.purge_dead_after_ms is not None:
            self.services.append(new_chore("purge", self._purge, interval_ms=options.purge_interval_ms))

    def trigger(self) -> None:
        """Have lapsed leases taken back, due jobs made ready and what repeats fired now, by the chores."""
        for chore in self._moving:
            chore.trigger()

    async def catch_up(self) -> bool:
        """Do one slice each: of lapsed leases, of due jobs, of what repeats. The chores go on with the others.

        Says whether any was moved: not so when another worker was quicker, or it failed, which is noted.
        """
        return any(await asyncio.gather(*[chore.run_batch_now() for chore in self._moving]))

    async def _reap(self) -> BatchResult:
        options = self._options
        answer = await self._jobs.reap(
            limit=options.maintenance_batch_size, max_attempts=options.max_attempts, track_starts=self._begins
        )
        counts, queue = self._counts, self._jobs.queue
        if answer.recovered:
            counts.recovered += len(answer.recovered)
            LOG.warning("queue %s: the lease of %s lapsed, ready again", queue, _names(answer.recovered))
        if answer.dead:
            counts.reaped_dead += len(answer.dead)
            LOG.error("queue %s: the lease of %s lapsed and no attempt is left: dead", queue, _names(answer.dead))
        if answer.ghosts:
            counts.broken += len(answer.ghosts)
            LOG.warning("queue %s: %s were leased without a job: dropped", queue, _names(answer.ghosts))
        return BatchResult(moved=bool(answer.recovered or answer.dead or answer.ghosts), more=answer.more)

    async def _promote(self) -> BatchResult:
        answer = await self._jobs.promote(limit=self._options.maintenance_batch_size)
        if answer.count:
            self._counts.promoted += answer.count
            LOG.debug("queue %s: ready, since due: %s", self._jobs.queue, pluralize(answer.count, "job"))
        return BatchResult(moved=answer.count > 0, more=answer.more)

    async def _purge(self) -> BatchResult:
        assert self._options.purge_dead_after_ms is not None
        answer = await self._jobs.purge(
            age_ms=self._options.purge_dead_after_ms,
            limit=self._options.maintenance_batch_size,
            after=self._purged_up_to,
        )
        self._purged_up_to = answer.after
        if answer.count:
            self._counts.purged += answer.count
            LOG.info("queue %s: deleted, since dead for long: %s", self._jobs.queue, pluralize(answer.count, "job"))
        return BatchResult(moved=answer.count > 0, more=answer.after is not None)


def _names(jobs: tuple[JobId, ...]) -> str:
    return ", ".join(map(str, jobs))
