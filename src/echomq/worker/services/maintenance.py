"""Queue maintenance: recover expired leases, promote due jobs, fire schedules, and purge dead jobs and unique keys.

Each operation has its own loop, independent of fetching, so a queue that is never empty cannot starve it. Every worker
runs maintenance. No coordination is needed, because each step is atomic on the server.

An idle worker suspends the periodic runs. Fetch replies report when the next job, lease or schedule is due, and the
fetcher triggers maintenance at that time. What they do not report, such as a schedule that is long overdue, is left to
a slow sweep, which first asks which features the queue uses and only checks those.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from math import inf
from typing import Final

from echomq._utils.clock import Clock, RandomSource
from echomq._utils.text import pluralize
from echomq.client._async.queue.jobs import AsyncJobs
from echomq.client.session import Session
from echomq.errors import ConnectTimeoutError, DisconnectedError, EchoMQError, OutcomeUnknownError
from echomq.protocol.enqueue.calls import MAX_HOLD_MS
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.maintenance.calls import index_lanes, list_features, recount_lanes, sweep_expired
from echomq.protocol.search.calls import sweep_tags
from echomq.worker.log import LOG, describe_shard
from echomq.worker.options import WorkerOptions
from echomq.worker.service import BatchResult, OutageLogger, PeriodicService
from echomq.worker.services.notices import NoticeReader
from echomq.worker.services.recovery import JobRecovery
from echomq.worker.services.scheduler import Scheduler
from echomq.worker.stats import FetchStatus, WorkerStats

__all__ = ["LaneReconciler", "Maintenance", "RecoveryWindow", "warn_about_eviction"]

_SWEEP_INTERVAL_MS: Final = 15_000

# Unique keys that are still held are checked less often, which keeps the cost of a large backlog low.
_KEY_RECHECK_INTERVALS: Final = 10
_TAG_RECHECK_MS: Final = 600_000

_NOTICE_INTERVAL_MS: Final = 1_000
_INDEX_INTERVAL_MS: Final = 60_000

# A recount blocks the server for a few ms per 1,000 active jobs, so a queue with more is recounted less often.
_ACTIVE_JOBS_PER_INTERVAL: Final = 1_000
_MAX_RECOUNT_INTERVALS: Final = 20

_MIN_WINDOW_MS: Final = 1_000
_MAX_START_WINDOW_MS: Final = 2_000
# If an endpoint was silent, another worker only reconnects after its current attempt has timed out.
_MAX_WINDOW_MS: Final = 7_000
_MAX_WINDOW_RESTARTS: Final = 3


class RecoveryWindow:
    """Postpones reaping after a possible outage, so that healthy workers can renew their expired leases first.

    Errors do not reliably show an outage: the connector waits out short ones, and a new worker has seen none.
    Instead, any gap between two replies that is long enough to endanger a lease opens the window.

    Args:
        lease_ms: The lease duration.
        clock: Source of monotonic time.
        is_enabled: Returns whether jobs outlast their lease during an outage. If not, there is nothing to wait for.
        opens_at_start: Whether the first reply opens the window, however soon it arrives.

    Attributes:
        max_gap_ms: The longest time between two replies that does not open the window.
        is_reap_postponed: Whether a reap is waiting for the window to close.
    """

    def __init__(
        self, lease_ms: int, clock: Clock, *, is_enabled: Callable[[], bool], opens_at_start: bool = True
    ) -> None:
        self.is_enabled = is_enabled
        self.max_gap_ms = lease_ms // 3
        self.is_reap_postponed = False
        self._clock = clock
        self._duration_ms = min(max(lease_ms // 2, _MIN_WINDOW_MS), _MAX_WINDOW_MS)
        self._last_contact_ms = clock.monotonic_ms()
        self._opens_at_next_contact = opens_at_start
        self._closes_ms = -inf
        self._restarts = 0

    def record_contact(self) -> None:
        """Record that the queue's server has just executed a transition."""
        now_ms = self._clock.monotonic_ms()
        # The limit lets a worker reap even if its event loop is blocked so often that it sees nothing but gaps.
        if now_ms - self._last_contact_ms > self.max_gap_ms and self._restarts < _MAX_WINDOW_RESTARTS:
            self._closes_ms = now_ms + self._duration_ms
            self._restarts += self.is_reap_postponed
        elif self._opens_at_next_contact:
            self._closes_ms = now_ms + min(self._duration_ms, _MAX_START_WINDOW_MS)
        self._last_contact_ms, self._opens_at_next_contact = now_ms, False

    def request_reap(self) -> float:
        """Return how many milliseconds a reap has to wait, or 0 if it may run now."""
        wait_ms = max(0, self._closes_ms - self._clock.monotonic_ms())
        self.is_reap_postponed = wait_ms > 0
        if not self.is_reap_postponed:
            self._restarts = 0
        return wait_ms


class LaneReconciler:
    """Corrects the lane data of one shard that base clients leave out of date."""

    def __init__(self, session: Session, keys: QueueKeys) -> None:
        self._session = session
        self._keys = keys
        self._cursor: bytes | None = None
        self._intervals = 1  # Since the last recount that found nothing wrong.

    async def recount(self) -> BatchResult:
        """Correct one batch of wrong counts of active jobs, which would block a lane or lift its limit."""
        max_active = _ACTIVE_JOBS_PER_INTERVAL * self._intervals
        wrong = await self._session.aio.run(recount_lanes(self._keys, max_active=max_active))
        if wrong is None:
            self._intervals = min(self._intervals + 1, _MAX_RECOUNT_INTERVALS)
        elif wrong:
            message = "Queue %s: corrected the count of active jobs in %s, such as %s (%d instead of %d)"
            first = wrong[0]
            LOG.warning(
                message, self._keys.queue, pluralize(len(wrong), "lane"), first.lane, first.actual, first.stored
            )
        else:
            self._intervals = 1
        return BatchResult(moved=bool(wrong), more=bool(wrong))

    async def index(self) -> BatchResult:
        """Continue a pass over the `lanes` registry, which would otherwise keep every lane that base clients empty."""
        batch = await self._session.aio.run(index_lanes(self._keys, cursor=self._cursor))
        self._cursor = batch.cursor
        return BatchResult(moved=False, more=batch.changes > 0 and batch.cursor is not None)


class Maintenance:
    """The periodic services of one queue. The caller starts and stops them through `services`.

    Args:
        jobs: The client for the queue.
        session: Provides the connection.
        options: The worker's options.
        stats: The worker's counters.
        rng: Source of jitter.
        fetch: Shows whether the fetcher is idle and therefore tracks due times itself.
        recovery: Decides when expired leases may be reaped.
        scheduler: Fires the schedules.
        notices: Runs the hooks of the jobs that schedules create, and of discarded jobs.
        outage: Logs connection failures.
        reaped_jobs: Reports the jobs whose leases expired.
        workflows: The services that the sweep triggers if the queue has workflows.
        gates: The same for gates.
    """

    def __init__(
        self,
        jobs: AsyncJobs,
        session: Session,
        options: WorkerOptions,
        stats: WorkerStats,
        *,
        rng: RandomSource,
        fetch: FetchStatus,
        recovery: RecoveryWindow,
        scheduler: Scheduler,
        outage: OutageLogger,
        notices: NoticeReader | None = None,
        reaped_jobs: JobRecovery | None = None,
        workflows: Sequence[PeriodicService] = (),
        gates: Sequence[PeriodicService] = (),
    ) -> None:
        self._jobs = jobs
        self._session = session
        self._options = options
        self._stats = stats
        self._recovery = recovery
        self._reaped_jobs = reaped_jobs
        self._batch_size = options.maintenance_batch_size
        self._purge_cursor: JobId | None = None
        periodic = partial(PeriodicService, queue=describe_shard(jobs.keys), stats=stats, rng=rng, outage=outage)

        def is_idle() -> bool:
            return fetch.tracks_due_times

        self._reaper = periodic(
            "reap",
            self._reap_after_recovery,
            interval_ms=options.reap_interval_ms,
            is_suspended=lambda: is_idle() and not recovery.is_reap_postponed,
        )
        self.services: list[PeriodicService] = []
        fire: Callable[[], Awaitable[BatchResult]] = scheduler.step
        if notices is not None and notices.is_enabled:
            reader = periodic(
                "notices",
                notices.step,
                interval_ms=min(_NOTICE_INTERVAL_MS, options.poll_interval_ms),
                is_suspended=lambda: is_idle() and not notices.expects_notices,
                sweep_ms=_SWEEP_INTERVAL_MS,
            )
            reader.trigger()
            self.services.append(reader)
            fire = partial(notices.fire, fire, reader.trigger)
        promoter = periodic("promote", self._promote, interval_ms=options.promote_interval_ms, is_suspended=is_idle)
        firing = periodic(
            "scheduler",
            fire,
            interval_ms=options.schedule_interval_ms,
            is_suspended=lambda: is_idle() and not scheduler.is_tick_late(),
        )
        self._due_services = [self._reaper, promoter, firing]

        lanes = LaneReconciler(session, jobs.keys)
        recount = periodic("lane recount", lanes.recount, interval_ms=_SWEEP_INTERVAL_MS, is_suspended=lambda: True)
        mover = periodic("moves", self._finish_moves, interval_ms=_SWEEP_INTERVAL_MS, is_suspended=lambda: True)
        tags = periodic("tag sweep", self._sweep_tags, interval_ms=_SWEEP_INTERVAL_MS, is_suspended=lambda: True)
        expiry = periodic("key expiry", self._sweep_expired, interval_ms=_SWEEP_INTERVAL_MS, is_suspended=lambda: True)
        self._checks = {
            "expiries": [expiry],
            "gates": gates,
            "lanes": [recount],
            "tags": [tags],
            "moves": [mover],
            "schedules": [firing],
            "workflows": workflows,
        }
        # These run at once, because a burst worker may exit before their first periodic run.
        prompt_services = [
            recount,
            periodic("sweep", self._sweep, interval_ms=_SWEEP_INTERVAL_MS),
            periodic("unique key sweep", self._sweep_unique, interval_ms=options.purge_interval_ms),
        ]
        for service in prompt_services:
            service.trigger()
        indexer = periodic("lane index", lanes.index, interval_ms=_INDEX_INTERVAL_MS)
        self.services += (*self._due_services, *prompt_services, indexer, mover, tags, expiry)
        if options.purge_dead_after_ms is not None:
            purge = partial(self._purge, options.purge_dead_after_ms)
            self.services.append(periodic("purge", purge, interval_ms=options.purge_interval_ms))

    def trigger(self) -> None:
        """Reap, promote and fire in the background as soon as possible."""
        for service in self._due_services:
            service.trigger()

    async def catch_up(self) -> bool:
        """Reap, promote and fire one batch each, and continue in the background if more is due.

        Returns:
            Whether anything was moved. False if the calls failed or another worker got there first.
        """
        return any(await asyncio.gather(*[service.run_batch_now() for service in self._due_services]))

    def record_contact(self) -> None:
        """Record a successful fetch, which shows that the queue is available."""
        self._recovery.record_contact()

    async def _sweep(self) -> BatchResult:
        for feature in await self._session.aio.run(list_features(self._jobs.keys)):
            for service in self._checks[feature]:
                service.trigger()
        return BatchResult(moved=False, more=False)

    async def _reap_after_recovery(self) -> BatchResult:
        recovery = self._recovery
        if not recovery.is_enabled():
            return await self._reap()
        # Probe with a read first. A call that is waiting for a connection runs as soon as the outage ends.
        await self._jobs.is_paused()
        recovery.record_contact()
        next_probe_ms, was_postponed = recovery.max_gap_ms / 2, recovery.is_reap_postponed
        if wait_ms := recovery.request_reap():
            if not was_postponed:
                self._reaper.trigger()  # If this is `catch_up`, the background loop takes over.
            return BatchResult(moved=False, more=False, next_ms=min(wait_ms, next_probe_ms))
        return replace(await self._reap(), next_ms=next_probe_ms)

    async def _reap(self) -> BatchResult:
        options = self._options
        reaped = await self._jobs.reap(
            limit=self._batch_size,
            max_attempts=options.max_attempts,
            max_crashes=options.max_crashes,
        )
        stats, queue = self._stats, self._jobs.queue
        if reaped.recovered:
            stats.recovered += len(reaped.recovered)
            LOG.warning("Queue %s: lease expired, requeued: %s", queue, _join_ids(reaped.recovered))
            if self._reaped_jobs is not None:
                self._reaped_jobs.report_requeued(reaped.recovered)
        if reaped.dead:
            stats.reaped_dead += len(reaped.dead)
            message = "Queue %s: lease expired, dead-lettered because of max_attempts or max_crashes: %s"
            LOG.warning(message, queue, _join_ids(reaped.dead))
            if self._reaped_jobs is not None:
                await asyncio.gather(*map(self._reaped_jobs.report_dead, reaped.dead))
        if reaped.ghosts:
            stats.corrupt += len(reaped.ghosts)
            LOG.warning("Queue %s: removed leases that have no job data: %s", queue, _join_ids(reaped.ghosts))
        return BatchResult(moved=bool(reaped.recovered or reaped.dead or reaped.ghosts), more=reaped.more)

    async def _promote(self) -> BatchResult:
        promoted = await self._jobs.promote(limit=self._batch_size)
        if promoted.count:
            self._stats.promoted += promoted.count
            LOG.debug("Queue %s: promoted %s", self._jobs.queue, pluralize(promoted.count, "due job"))
        return BatchResult(moved=promoted.count > 0, more=promoted.more)

    async def _finish_moves(self) -> BatchResult:
        if count := await self._jobs.finish_moves():
            LOG.info("Queue %s: finished moving %s to another queue", self._jobs.queue, pluralize(count, "job"))
        return BatchResult(moved=False, more=False)

    async def _sweep_unique(self) -> BatchResult:
        recheck_ms = min(_KEY_RECHECK_INTERVALS * self._options.purge_interval_ms, MAX_HOLD_MS)
        checked = await self._jobs.sweep_unique(recheck_ms=recheck_ms, limit=self._batch_size)
        return BatchResult(moved=False, more=checked == self._batch_size)

    async def _sweep_tags(self) -> BatchResult:
        call = sweep_tags(self._jobs.keys, recheck_ms=_TAG_RECHECK_MS, limit=self._batch_size)
        return BatchResult(moved=False, more=await self._session.aio.run(call) == self._batch_size)

    async def _sweep_expired(self) -> BatchResult:
        call = sweep_expired(self._jobs.keys, limit=self._batch_size)
        return BatchResult(moved=False, more=await self._session.aio.run(call) == self._batch_size)

    async def _purge(self, age_ms: int) -> BatchResult:
        purged = await self._jobs.purge(age_ms=age_ms, limit=self._batch_size, after=self._purge_cursor)
        self._purge_cursor = purged.after
        if purged.count:
            self._stats.purged += purged.count
            LOG.info("Queue %s: purged %s", self._jobs.queue, pluralize(purged.count, "dead job"))
        return BatchResult(moved=purged.count > 0, more=purged.after is not None)


async def warn_about_eviction(session: Session) -> None:
    """Warn if the server may evict jobs, waiting for it if it is down. Reads INFO, since managed servers block CONFIG.

    The `volatile-*` policies only evict records of the past. In a cluster, only one primary is checked.
    """
    info = None
    while info is None:
        try:
            info = await session.aio.command("INFO", "memory") or b""
        except (DisconnectedError, ConnectTimeoutError, OutcomeUnknownError):
            await asyncio.sleep(1)
        except EchoMQError as error:
            LOG.debug("Cannot read the server's eviction policy: %s", error)
            return
    if isinstance(info, bytes) and (match := re.search(rb"^maxmemory_policy:(allkeys-[\w-]+)", info, re.MULTILINE)):
        LOG.warning(
            "The server can evict jobs when it runs out of memory, because its maxmemory-policy is %s."
            " Set it to noeviction, or use a server that is not also a cache.",
            match[1].decode(),
        )


def _join_ids(job_ids: Iterable[JobId]) -> str:
    return ", ".join(map(str, job_ids))
