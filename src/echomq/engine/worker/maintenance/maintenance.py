"""Queue maintenance: recover expired leases, promote due jobs and fire schedules.

Each of these has its own loop, which only runs when something is due. A worker learns of that in three ways:

- **Fetch replies** report the next due time to an idle worker.
- **Checks** do so for a busy one. It checks the queues that it is fetching from once per `maintenance_interval`. It
  could not start the jobs of the others anyway, so those share one check per interval.
  The leader also checks idle queues, for the lease of a worker that has died since the last fetch.
- **Sweeps** cover the rest, such as a schedule that is long overdue. Only the leader sweeps; see `leadership.py`. It
  first asks which features the queue uses.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from math import inf
from typing import Final

from echomq._utils.clock import Clock
from echomq._utils.text import pluralize
from echomq.engine.session.session import Session
from echomq.engine.worker.feature import Feature
from echomq.engine.worker.job import QueueResources
from echomq.engine.worker.log import LOG
from echomq.engine.worker.maintenance.leadership import Leadership
from echomq.engine.worker.maintenance.recovery import JobRecovery
from echomq.engine.worker.options import WorkerOptions
from echomq.engine.worker.service import BatchResult, ServiceContext
from echomq.engine.worker.stats import FetchStatus, WorkerStats
from echomq.errors import DisconnectedError, EchoMQError, OutcomeUnknownError
from echomq.protocol.ids import JobId
from echomq.protocol.maintenance.calls import find_due, list_features, promote, reap
from echomq.protocol.queues.calls import is_paused
from echomq.schedules.scheduler import Scheduler

_SWEEP_INTERVAL_MS: Final = 15_000
_OVERDUE_LEASE_SHARE: Final = 0.6  # A lease is renewed when two thirds of it are left.
_TIMER_SLACK_MS: Final = 2  # A timer that fired early would leave the work to the next check.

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
    """

    def __init__(
        self, lease_ms: int, clock: Clock, *, is_enabled: Callable[[], bool], opens_at_start: bool = True
    ) -> None:
        self.is_enabled = is_enabled
        self.max_gap_ms = lease_ms // 3
        self._is_reap_postponed = False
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
            self._restarts += self._is_reap_postponed
        elif self._opens_at_next_contact:
            self._closes_ms = now_ms + min(self._duration_ms, _MAX_START_WINDOW_MS)
        self._last_contact_ms, self._opens_at_next_contact = now_ms, False

    def request_reap(self) -> float:
        """Return how many milliseconds a reap has to wait, or 0 if it may run now."""
        wait_ms = max(0, self._closes_ms - self._clock.monotonic_ms())
        self._is_reap_postponed = wait_ms > 0
        if not self._is_reap_postponed:
            self._restarts = 0
        return wait_ms


class Maintenance:
    """The periodic services of one queue. The caller starts and stops them through `services`.

    Args:
        queue: Runs the calls.
        options: The worker's options.
        stats: The worker's counters.
        context: Creates the services.
        leadership: Shows whether this worker sweeps.
        fetch: Shows whether the fetcher is idle and therefore tracks due times itself.
        recovery: Decides when expired leases may be reaped.
        scheduler: Fires the schedules.
        features: Receive the results of checks and sweeps.
        reaped_jobs: Reports the jobs whose leases expired.
    """

    def __init__(
        self,
        queue: QueueResources,
        options: WorkerOptions,
        stats: WorkerStats,
        *,
        context: ServiceContext,
        leadership: Leadership,
        fetch: FetchStatus,
        recovery: RecoveryWindow,
        scheduler: Scheduler,
        features: Sequence[Feature] = (),
        reaped_jobs: JobRecovery | None = None,
    ) -> None:
        self._queue = queue
        self._options = options
        self._stats = stats
        self._leadership = leadership
        self._fetch = fetch
        self._recovery = recovery
        self._features = features
        self._reaped_jobs = reaped_jobs
        self._batch_size = options.maintenance_batch_size
        self._has_fetched = False  # Since the last check.
        leadership.on_contact.append(recovery.record_contact)

        fire: Callable[[], Awaitable[BatchResult]] = scheduler.step
        for feature in features:
            fire = partial(feature.fire, fire)
        interval_ms = options.maintenance_interval_ms
        self._due_services = {
            "leases": context.periodic("reap", self._reap_after_recovery),
            "delayed": context.periodic("promote", self._promote),
            "schedules": context.periodic(
                "scheduler",
                partial(self._fire, fire),
                interval_ms=interval_ms,
                is_suspended=lambda: not scheduler.is_tick_late(),
            ),
        }
        checker = context.periodic(
            "check",
            self._check,
            interval_ms=interval_ms,
            is_suspended=lambda: self._check_gap_ms() == inf,
            min_gap_ms=self._check_gap_ms,
        )
        sweep_ms = min(_SWEEP_INTERVAL_MS, options.cleanup_interval_ms)
        sweeper = context.periodic(
            "sweep", self._sweep, interval_ms=sweep_ms, is_suspended=lambda: not leadership.is_leader
        )
        sweeper.trigger()  # A burst worker may exit before its first periodic run.
        self.services = [*self._due_services.values(), checker, sweeper]

    def trigger(self) -> None:
        """Reap, promote and fire in the background as soon as possible."""
        for service in self._due_services.values():
            service.trigger()

    async def catch_up(self) -> bool:
        """Reap, promote and fire one batch each, and continue in the background if more is due.

        Returns:
            Whether anything was moved. False if the calls failed or another worker got there first.
        """
        return any(await asyncio.gather(*[service.run_batch_now() for service in self._due_services.values()]))

    def record_fetch(self) -> None:
        """Record a successful fetch, which shows that the queue is available."""
        self._has_fetched = True
        self._recovery.record_contact()

    def _check_gap_ms(self) -> float:
        """Return how long after a check the next one is needed."""
        options, leadership = self._options, self._leadership
        max_gap_ms = _SWEEP_INTERVAL_MS if leadership.is_leader else inf
        if leadership.is_leader and not leadership.has_one_server():
            max_gap_ms = min(max_gap_ms, self._recovery.max_gap_ms / 2)  # Nothing else shows that this node is up.
        if self._fetch.tracks_due_times:  # Idle, so the fetches suffice unless they are rare.
            return max_gap_ms if options.poll_interval_ms > _SWEEP_INTERVAL_MS else inf
        if self._has_fetched:
            return 0
        # Busy with other queues. Those that are not being fetched share one check per interval.
        return min(options.maintenance_interval_ms * (leadership.shard_count - 1), max_gap_ms)

    async def _check(self) -> BatchResult:
        self._has_fetched = False
        due = await self._queue.run(find_due)
        self._recovery.record_contact()
        for name, delay_ms in due.items():
            self._expect(name, delay_ms)
            for feature in self._features:
                feature.work_due(name, delay_ms)
        return BatchResult(
            moved=False, more=False, next_ms=self._recovery.max_gap_ms / 2 if self._recovery.is_enabled() else inf
        )

    def _expect(self, name: str, delay_ms: float) -> None:
        """Run a service at its due time, unless another check comes first or the lease will probably be renewed."""
        horizon_ms = self._check_gap_ms() + self._options.maintenance_interval_ms
        if name == "leases":
            horizon_ms = min(horizon_ms, self._options.lease_ms * _OVERDUE_LEASE_SHARE)
        if name in self._due_services and delay_ms <= horizon_ms:
            self._due_services[name].trigger_in(delay_ms and delay_ms + _TIMER_SLACK_MS)

    async def _sweep(self) -> BatchResult:
        in_use = await self._queue.run(list_features)
        if "schedules" in in_use:
            self._due_services["schedules"].trigger()
        for feature in self._features:
            feature.sweep(in_use)
        return BatchResult(moved=False, more=False)

    async def _fire(self, fire: Callable[[], Awaitable[BatchResult]]) -> BatchResult:
        result = await fire()
        if not self._fetch.tracks_due_times:
            self._expect("schedules", result.next_ms)
        return result

    async def _reap_after_recovery(self) -> BatchResult:
        recovery = self._recovery
        if recovery.is_enabled():
            # Probe with a read first. A call that is waiting for a connection runs as soon as the outage ends.
            await self._queue.run(is_paused)
            recovery.record_contact()
            if wait_ms := recovery.request_reap():
                self._due_services["leases"].trigger_in(min(wait_ms, recovery.max_gap_ms / 2))
                return BatchResult(moved=False, more=False)
        return await self._reap()

    async def _reap(self) -> BatchResult:
        options = self._options
        reaped = await self._queue.run(
            reap,
            limit=self._batch_size,
            max_attempts=options.max_attempts,
            max_crashes=options.max_crashes,
        )
        stats, queue = self._stats, self._queue.keys.queue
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
        promoted = await self._queue.run(promote, limit=self._batch_size)
        if promoted.count:
            self._stats.promoted += promoted.count
            LOG.debug("Queue %s: promoted %s", self._queue.keys.queue, pluralize(promoted.count, "due job"))
        return BatchResult(moved=promoted.count > 0, more=promoted.more)


async def warn_about_eviction(session: Session) -> None:
    """Warn if the server may evict jobs, waiting for it if it is down. Reads INFO, since managed servers block CONFIG.

    The `volatile-*` policies only evict records of the past. In a cluster, only one primary is checked.
    """
    info = None
    while info is None:
        try:
            info = await session.aio.command("INFO", "memory") or b""
        except (DisconnectedError, OutcomeUnknownError):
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
