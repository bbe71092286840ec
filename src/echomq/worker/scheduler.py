"""Registers the application's schedules and enqueues their jobs when they are due.

Every worker runs a scheduler; there is no leader. A tick is still fired only once, because the server rejects the call
if the schedule's due time has changed since the worker read it.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from math import inf
from typing import Final

from msgspec.structs import replace

from echomq._utils.log_throttle import LogThrottle
from echomq._utils.text import pluralize
from echomq.client._async.queue.schedules import AsyncSchedules
from echomq.errors import DisconnectedError, OutcomeUnknownError, ServerError
from echomq.protocol import (
    FireDueResult,
    NewSchedule,
    Occurrence,
    OccurrenceOutcome,
    ScheduleChange,
    ScheduleCursor,
    ScheduleFired,
    ScheduleRegistered,
    StoredSchedule,
)
from echomq.protocol.timing import Every
from echomq.tasks.serialization.envelope import peek_task_name
from echomq.worker.log import LOG
from echomq.worker.service import BatchResult
from echomq.worker.stats import WorkerStats

__all__ = ["KnownTaskFilter", "ScheduleRegistrar", "Scheduler"]

MAX_SCHEDULES_SCANNED: Final = 2_000
"""Maximum number of schedules read per queue when checking for ones that the code no longer declares."""

_JOB_CREATED: Final = (OccurrenceOutcome.ENQUEUED, OccurrenceOutcome.DEAD)
_MISSED_TICKS_LOG_INTERVAL_MS: Final = 60_000
_MIN_RESCAN_INTERVAL_MS: Final = 15_000
_RESCAN_MS_PER_SCHEDULE: Final = 10


class KnownTaskFilter:
    """Skips schedules whose task is not registered in this worker.

    Without this filter, the schedule of a renamed or deleted task would keep creating jobs that no worker can run. It
    also skips the `superseded` schedules, which are now declared under another name and would otherwise fire twice.

    Skipped schedules stay due and accumulate at the head of the due list, so the scheduler starts reading at `cursor`,
    just past them. The cursor is reset periodically in case one of them has been changed to a known task.
    """

    def __init__(
        self, queue: str, tasks: frozenset[str], superseded: Collection[str] = (), skipped: set[str] | None = None
    ) -> None:
        self._queue = queue
        self._superseded = superseded
        self._tasks = tasks
        self._skipped = set() if skipped is None else skipped  # Shared within a queue, so that each is logged once.
        self._scan_started_ms = 0
        self.cursor: ScheduleCursor | None = None

    def is_superseded(self, schedule: StoredSchedule) -> bool:
        """Return whether the schedule was declared in code under a former name of its task."""
        return schedule.source is not None and schedule.name in self._superseded

    def is_known(self, schedule: StoredSchedule) -> bool:
        """Return whether the schedule has a registered task or a raw payload. Otherwise, log a warning once."""
        if self.is_superseded(schedule):
            return False
        task = peek_task_name(schedule.payload)
        if task is None or task in self._tasks:
            return True
        if schedule.name not in self._skipped:
            self._skipped.add(schedule.name)
            LOG.warning(
                "Queue %s: skipping schedule %s because task %s is not registered in this worker; "
                "if the task no longer exists, run `echomq schedule remove %s %s`",
                self._queue,
                schedule.name,
                task,
                self._queue,
                schedule.name,
            )
        return False

    def advance(self, cursor: ScheduleCursor | None, now_ms: int) -> None:
        """Move past the schedules that the last batch skipped. `now_ms` is the server time."""
        if self.cursor is None:
            self._scan_started_ms = now_ms
        self.cursor = cursor or self.cursor
        # Scaling the interval keeps the average cost of rescans constant.
        rescan_ms = max(_MIN_RESCAN_INTERVAL_MS, _RESCAN_MS_PER_SCHEDULE * len(self._skipped))
        if not 0 <= now_ms - self._scan_started_ms < rescan_ms:
            self.cursor = None


class Scheduler:
    """Fires a queue's due schedules, and the repeatable jobs registered by other client implementations.

    A schedule that cannot be fired is logged and does not block the others.

    Args:
        schedules: The schedule client for the queue.
        stats: The worker's counters.
        batch_size: Maximum number of schedules, and of repeatable jobs, per step.
        task_filter: Selects the schedules to fire. None fires all of them.
    """

    def __init__(
        self,
        schedules: AsyncSchedules,
        stats: WorkerStats,
        *,
        batch_size: int,
        task_filter: KnownTaskFilter | None = None,
    ) -> None:
        self._schedules = schedules
        self._queue = schedules.queue
        self._stats = stats
        self._batch_size = batch_size
        self._task_filter = task_filter
        self._log_throttle = LogThrottle()
        self._unlogged_misses: Counter[str] = Counter()
        self._miss_throttles: defaultdict[str, LogThrottle] = defaultdict(
            lambda: LogThrottle(initial=_MISSED_TICKS_LOG_INTERVAL_MS, maximum=_MISSED_TICKS_LOG_INTERVAL_MS)
        )

    async def step(self) -> BatchResult:
        """Fire one batch. Safe to retry after a server or connection error."""
        result = await self._fire_schedules()
        for fired in result.fired:
            self._record_fired(fired, result.now_ms)
        self._record_failures(result)
        moved, more = bool(result.fired or result.corrupt), result.more
        if result.repeats:
            repeats = await self._fire_repeatables(min(result.repeats, self._batch_size))
            moved, more = moved or repeats.moved, more or repeats.more
        next_ms = inf if result.next_at_ms is None else max(0, result.next_at_ms - result.now_ms)
        return BatchResult(moved=moved, more=more, next_ms=next_ms)

    async def _fire_schedules(self) -> FireDueResult:
        task_filter = self._task_filter
        if task_filter is None:
            return await self._schedules.fire_due(limit=self._batch_size)
        result = await self._schedules.fire_due(
            limit=self._batch_size, after=task_filter.cursor, predicate=task_filter.is_known
        )
        task_filter.advance(result.cursor, result.now_ms)
        return result

    async def _fire_repeatables(self, limit: int) -> BatchResult:
        result = await self._schedules.fire_repeats(limit=limit)
        self._stats.fired += len(result.occurrences)
        for name, job_id in result.occurrences:
            LOG.debug("Queue %s: repeatable job %r enqueued %s", self._queue, _decode_name(name), job_id)
        if result.corrupt:
            self._warn(f"skipping corrupt repeatable jobs: {', '.join(map(_decode_name, result.corrupt))}")
        return BatchResult(moved=bool(result.occurrences), more=result.more)

    def _record_fired(self, fired: ScheduleFired, now_ms: int) -> None:
        created = sum(occurrence.outcome in _JOB_CREATED for occurrence in fired.occurrences)
        self._stats.fired += created
        self._stats.skipped += fired.dropped + len(fired.occurrences) - created
        for occurrence in fired.occurrences:
            self._log_occurrence(fired.name, occurrence)
        if fired.dropped:
            # Throttled, because a schedule with a very short period misses ticks on every step.
            self._unlogged_misses[fired.name] += fired.dropped
            if self._miss_throttles[fired.name].should_log(now=now_ms):
                missed = pluralize(self._unlogged_misses.pop(fired.name), "missed tick")
                LOG.warning("Queue %s: schedule %s skipped %s", self._queue, fired.name, missed)

    def _log_occurrence(self, name: str, occurrence: Occurrence) -> None:
        queue, job_id, tick_ms = self._queue, occurrence.job_id, occurrence.tick_ms
        match occurrence.outcome:
            case OccurrenceOutcome.ENQUEUED:
                LOG.debug("Queue %s: schedule %s enqueued %s for tick %d", queue, name, job_id, tick_ms)
            case OccurrenceOutcome.OVERLAP:
                LOG.info("Queue %s: schedule %s skipped tick %d: its previous job is unfinished", queue, name, tick_ms)
            case OccurrenceOutcome.DEAD:
                LOG.error("Queue %s: schedule %s has a corrupt lane; dead-lettered %s", queue, name, job_id)
            case _:
                LOG.error("Queue %s: schedule %s failed to create a job for tick %d", queue, name, tick_ms)

    def _record_failures(self, result: FireDueResult) -> None:
        for name in result.corrupt:
            LOG.error("Queue %s: schedule %s is corrupt and was disabled; register it again", self._queue, name)
        self._stats.corrupt += len(result.corrupt)
        self._stats.errors += len(result.failed)
        problems = [f"failed to fire schedule {name}, retrying: {error}" for name, error in result.failed]
        problems += [f"cannot read schedule {name}: {reason}" for name, reason in result.unreadable]
        if problems:
            self._warn("; ".join(problems))
        elif not result.repeats:
            self._log_throttle.reset()

    def _warn(self, message: str) -> None:
        LOG.log(self._log_throttle.level(message), "Queue %s: %s", self._queue, message)


class ScheduleRegistrar:
    """Registers the schedules that the application declares for one queue. Runs once at worker startup.

    Schedules that are no longer declared are logged but never removed: during a rolling deployment, a worker with older
    code must not delete the schedules of newer code. The exception is a schedule named after an alias of its task,
    which the renamed schedule replaces.

    Args:
        schedules: The schedule client for the queue.
        declared: The schedules declared in code.
        tasks: The names and aliases of all registered tasks.
        sources: The modules that define those tasks.
        renames: The current name of each declared schedule, by former name.
    """

    def __init__(
        self,
        schedules: AsyncSchedules,
        declared: Sequence[NewSchedule],
        *,
        tasks: frozenset[str],
        sources: frozenset[str],
        renames: Mapping[str, str],
    ) -> None:
        self._schedules = schedules
        self._queue = schedules.queue
        self._declared = {schedule.name: schedule for schedule in declared}
        self._tasks = tasks
        self._sources = sources
        self._renames = renames
        self.is_done = False
        self._task_filters: list[KnownTaskFilter] = []
        self._skipped: set[str] = set()
        self._task_filter = self.new_task_filter()

    def new_task_filter(self) -> KnownTaskFilter:
        """Return a filter for the scheduler of one shard."""
        self._task_filters.append(KnownTaskFilter(self._queue, self._tasks, self._renames, self._skipped))
        return self._task_filters[-1]

    async def step(self) -> BatchResult:
        """Register all declared schedules. Idempotent."""
        for former, name in self._renames.items():
            await self._rename(former, self._declared[name])
        try:
            existing = await self._load_existing()
        except (DisconnectedError, OutcomeUnknownError):
            await self._register()  # Listing needs every shard, but those that are available need not wait.
            raise
        changes = [verdict for verdict in await self._register() if verdict.change is not ScheduleChange.KEPT]
        for task_filter in self._task_filters:
            task_filter.cursor = None  # a skipped schedule may now refer to a known task
        for verdict in changes:
            self._log_change(verdict, existing.get(verdict.name))
        for schedule in existing.values():
            if self._is_orphaned(schedule) and self._task_filter.is_known(schedule):
                self._log_orphan(schedule)
        self.is_done = True
        return BatchResult(moved=bool(changes), more=False)

    async def _rename(self, former: str, schedule: NewSchedule) -> None:
        """Replace the schedule named `former`, keeping its pause state and the phase of its interval."""
        old = await self._schedules.get(former)
        if not isinstance(old, StoredSchedule) or not self._task_filter.is_superseded(old):
            return
        if not isinstance(await self._schedules.get(schedule.name), StoredSchedule):
            if isinstance(old.trigger, Every) and isinstance(schedule.trigger, Every):
                schedule = replace(schedule, trigger=old.trigger)  # Corrected by the registration that follows.
            await self._schedules.register_many([schedule])
            if old.paused:
                await self._schedules.pause(schedule.name)
        await self._schedules.remove(former)
        LOG.info("Queue %s: schedule %s was renamed to %s", self._queue, former, schedule.name)

    async def _load_existing(self) -> dict[str, StoredSchedule]:
        existing = {}
        async for schedule in self._schedules.list_all():
            existing[schedule.name] = schedule
            if len(existing) >= MAX_SCHEDULES_SCANNED:
                break
        return existing

    async def _register(self) -> list[ScheduleRegistered]:
        try:
            return await self._schedules.register_many(list(self._declared.values()))
        except ServerError:
            return await self._register_individually()

    async def _register_individually(self) -> list[ScheduleRegistered]:
        """Try every schedule before raising, so that one corrupt record does not block the others."""
        verdicts: list[ScheduleRegistered] = []
        errors = []
        for schedule in self._declared.values():
            try:
                verdicts += await self._schedules.register_many([schedule])
            except ServerError as error:
                errors.append(error)
        if errors:
            raise errors[0]
        return verdicts

    def _is_orphaned(self, schedule: StoredSchedule) -> bool:
        """Return whether this application used to declare the schedule and no longer does."""
        if schedule.source is None or schedule.name in self._declared:
            return False
        return schedule.source in self._sources or peek_task_name(schedule.payload) in self._tasks

    def _log_change(self, verdict: ScheduleRegistered, previous: StoredSchedule | None) -> None:
        source = self._declared[verdict.name].source
        details = f"declared in {source}"
        if previous is not None and previous.source not in (None, source):
            details += f", previously in {previous.source}"
        if verdict.next_at_ms is None:
            details += ", paused"
        LOG.info("Queue %s: schedule %s %s (%s)", self._queue, verdict.name, verdict.change, details)

    def _log_orphan(self, schedule: StoredSchedule) -> None:
        LOG.warning(
            "Queue %s: schedule %s is no longer declared in %s but is still active; "
            "to remove it, run `echomq schedule remove %s %s`",
            self._queue,
            schedule.name,
            schedule.source,
            self._queue,
            schedule.name,
        )


def _decode_name(name: bytes) -> str:
    return name.decode("utf-8", "backslashreplace")
