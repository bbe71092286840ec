"""The background services with which a worker tells the server about itself, for the CLI and the dashboard.

- `StatusReporter` stores the worker's state and running jobs in the *worker registry*, the list of live workers.
- `SeriesWriter` adds one queue's metrics to its *series*, the statistics for each minute. It also adds the worker time
  that each lane has used.
- `MarkWriter` records deploys and losses of data.

Each service wakes once per `report_interval`, which is called an *interval* here. Nothing here may affect jobs, so
errors are only logged. The registry and each queue's series can be on different cluster nodes. Each service has its own
loop, so that a failed node does not hold up the other services.
"""

import asyncio
import hashlib
import heapq
import logging
import os
import platform
import socket
import threading
from abc import abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import Future
from contextlib import asynccontextmanager, closing, suppress
from contextvars import copy_context
from functools import partial
from operator import sub
from typing import Final, Protocol

import msgspec

from echomq._utils.clock import SYSTEM_CLOCK, SYSTEM_RANDOM
from echomq._utils.errors import NoPermissionError, OutOfMemoryError
from echomq._utils.introspection import get_signature
from echomq._utils.log_throttle import LogThrottle
from echomq._utils.version import __version__
from echomq.connector.options import format_durability
from echomq.connector.sync.connector import SyncConnector
from echomq.engine.session.session import Session
from echomq.engine.tasks.defer_reasons import ReportedDeferral
from echomq.engine.tasks.definition import TaskDefinition
from echomq.engine.worker.job import ActiveJob
from echomq.engine.worker.job_table import JobTable, TableField
from echomq.engine.worker.options import WorkerOptions
from echomq.engine.worker.service import Service, stop_services
from echomq.engine.worker.telemetry.log import LOG
from echomq.engine.worker.telemetry.metrics import QueueMetrics, TaskMetrics
from echomq.engine.worker.telemetry.stats import WorkerStats, rss_bytes
from echomq.errors import EchoMQError, OutcomeUnknownError
from echomq.features.admin.inspection.health import describe_loss
from echomq.features.admin.inspection.inspector_aio import AsyncInspector
from echomq.features.admin.workers.activity import ReportedJob, ReportedState, WorkerReport
from echomq.features.admin.workers.control import DesiredState, ReportedControl
from echomq.features.transactions.table import OutboxStatus
from echomq.protocol.call import Call
from echomq.protocol.keys import QueueKeys
from echomq.protocol.monitoring.calls import (
    check_continuity,
    list_marks,
    mark_deploy,
    record_series,
    record_usage,
    register_queues,
    remove_worker,
    report_worker,
)
from echomq.protocol.monitoring.usage import UsageRecord, UsageSummary
from echomq.protocol.series import (
    ALL_TASKS,
    COMPLETED,
    CPU_ATTEMPTS,
    CPU_TIME,
    DEAD,
    FAILED,
    MINUTE_MS,
    OTHER_TASKS,
    RUN,
    WAIT,
    encode_record,
    merge_records,
)
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.serialization.encryption import Keyring

# A worker drops out of the registry after this many intervals without a report.
_MISSED_REPORTS: Final = 10
_INTERVALS_PER_REGISTRATION: Final = 10
_INTERVALS_PER_UNCHANGED_REPORT: Final = 4
_INTERVALS_PER_CONTINUITY_CHECK: Final = 5
# A worker writes the series of about this many queues per interval. With 12 queues, each is written every third one.
_SERIES_PER_INTERVAL: Final = 4
_MAX_SKIPPED_INTERVALS: Final = 15  # The series has one point per minute, and must not lag by much more.
_MAX_REPORTED_JOBS: Final = 100
_MAX_REPORTED_TASKS: Final = 50
_RECENT_MINUTES: Final = 10
_STOP_TIMEOUT_MS: Final = 1_000
_SLOW_START_S: Final = 1.0


class Reporter(Service):
    """Sends something at a fixed interval, and once more when it is stopped."""

    def __init__(self, name: str, session: Session, options: WorkerOptions) -> None:
        super().__init__(name)
        self._session = session
        self._options = options
        self._log_throttle = LogThrottle()

    @abstractmethod
    async def _send(self) -> None: ...

    async def _serve(self) -> None:
        while True:
            is_last = self.is_stopping
            try:
                await self._send()
            except NoPermissionError as error:
                LOG.log(self._log_throttle.level("denied"), "Failed to write the %s: %s", self.name, error)
            except EchoMQError as error:  # The other services report an outage.
                LOG.debug("Failed to write the %s: %s", self.name, error)
            except Exception:
                LOG.log(
                    self._log_throttle.level("bug", logging.ERROR), "Failed to write the %s", self.name, exc_info=True
                )
            if is_last:
                return
            await self._sleep(self._options.report_interval_ms)


class CallRunner(Protocol):
    """The connection of the current thread."""

    async def run[T](self, call: Call[T], /) -> T:
        """Run a call and return its verdict."""


class Consumers(Protocol):
    """What a report shows of a worker's consumers."""

    @property
    def is_stopping(self) -> bool:
        """Whether the shutdown has begun."""

    def running_jobs(self, queue: str | None = None) -> Sequence[ActiveJob]:
        """Return the jobs that occupy a slot, optionally of one queue."""

    def capped_queues(self) -> tuple[tuple[str, int, int], ...]:
        """Return `WorkerInfo.capped_queues`."""

    def queues_without_process(self) -> tuple[str, ...]:
        """Return `WorkerInfo.queues_without_process`."""

    def collected_jobs(self) -> Sequence[ActiveJob]:
        """Return the jobs whose batch has not started."""

    def deferrals(self) -> Sequence[ReportedDeferral]:
        """Return the tasks whose jobs could not run lately."""


class Relays(Protocol):
    """What a report shows of a worker's relays."""

    def status(self) -> OutboxStatus | None:
        """Return the state of the transactional outbox, if there is one."""


class RecentOutcomes:
    """Counts the completed and failed attempts of about the last ten minutes, for `WorkerInfo.recent`.

    It keeps a copy of the worker's totals every minute, and subtracts the oldest copy from the current totals.
    """

    def __init__(self, metrics: Sequence[QueueMetrics], now_ms: int) -> None:
        self._metrics = metrics
        self._copies = deque([self._read()], maxlen=_RECENT_MINUTES + 1)
        self._copied_at_ms = now_ms
        self.rows: tuple[tuple[str, str, int, int], ...] = ()

    def update(self, now_ms: int) -> None:
        """Bring `rows` up to date."""
        totals, rows = self._read(), []
        if now_ms - self._copied_at_ms >= MINUTE_MS:
            self._copies.append(totals)
            self._copied_at_ms = now_ms
        for key, counts in totals.items():
            completed, failed = map(sub, counts, self._copies[0].get(key, (0, 0)), strict=False)
            if completed or failed:
                rows.append((*key, completed, failed))
        self.rows = tuple(heapq.nlargest(_MAX_REPORTED_TASKS, rows, key=lambda row: row[2] + row[3]))

    def _read(self) -> dict[tuple[str, str], tuple[int, int]]:
        return {key: counts for queue in self._metrics for key, counts in queue.count_outcomes().items()}


class WorkerRun:
    """Identifies one run of a worker in the registry, both while it is starting and afterwards.

    Attributes:
        was_listed_as_starting: Whether an operator may have sent the worker a request before it was ready.
    """

    def __init__(self) -> None:
        self.host = socket.gethostname()
        self.id = f"{self.host}:{os.getpid()}:{SYSTEM_RANDOM.token_hex(3)}"
        self.started_at_ms = SYSTEM_CLOCK.unix_ms()
        self.was_listed_as_starting = False


class Forks(Protocol):
    """What the reports show of a fork server."""

    has_application: bool
    refusal: str | None


class StatusReporter(Reporter):
    """Keeps a worker and its queues registered, and removes the worker when it stops.

    An idle worker has nothing new to report, so it only sends enough reports to stay listed.

    Args:
        session: Provides the connection.
        options: The worker's options.
        stats: The worker's counters.
        run: The worker's id and start time.
        queues: The queues that the worker consumes.
        tasks: The worker's tasks, or None for a raw worker.
        publishes_events: Whether the worker publishes life-cycle events.
        consumers: Provides the jobs, and whether the worker is draining. None for `report_slow_start`.
        metrics: Provide the outcomes of each task.
        keyring: Counts the unencrypted values that the worker has read although it expects encryption.
        readiness_error: Provides `WorkerInfo.readiness_error`. It may be called from another thread.
        job_table: Shows whether the worker's replacement has failed, if the worker has a supervisor.
        outbox: Provides the state of the transactional outbox.
        forks: The source of the worker's task processes, if it has one.

    Attributes:
        id: The worker's id in the registry.
        control: The desired state that the reports confirm.
    """

    def __init__(
        self,
        session: Session,
        options: WorkerOptions,
        stats: WorkerStats,
        *,
        run: WorkerRun,
        queues: Sequence[QueueKeys],
        tasks: Sequence[TaskDefinition] | None,
        publishes_events: bool,
        consumers: Consumers | None,
        metrics: Sequence[QueueMetrics],
        keyring: Keyring,
        readiness_error: Callable[[], str | None],
        job_table: JobTable | None = None,
        outbox: Relays | None = None,
        forks: Forks | None = None,
    ) -> None:
        super().__init__("worker report", session, options)
        self._stats = stats
        self._queues = queues
        self._namespace = queues[0].namespace
        self._is_raw = tasks is None
        self._publishes_events = publishes_events
        self._consumers = consumers
        self._recent = RecentOutcomes(metrics, SYSTEM_CLOCK.monotonic_ms())
        self._keyring = keyring
        self._readiness_error = readiness_error
        self._job_table = job_table
        self._outbox = outbox
        self._forks = forks
        self._run = run
        self.id = run.id
        self.control = ReportedControl(self.id, DesiredState())
        self._is_confirmed = True
        self._ttl_ms = options.report_interval_ms * _MISSED_REPORTS
        self._intervals = self._next_registration = self._next_repeat = 0
        self._last_activity: object = None
        tasks = sorted(tasks or (), key=lambda task: task.name)
        aliases = sorted(alias for task in tasks for alias in task.aliases)
        self._task_list = msgspec.json.encode([[task.name for task in tasks], aliases])
        self._digest = hashlib.sha256(self._task_list).hexdigest()[:24]
        # The health check compares fingerprints, to tell whether another worker may run a job that this worker cannot.
        deployed = [__version__, options.release, self._digest, sorted(keyring.key_ids), *map(_describe_task, tasks)]
        self._fingerprint = hashlib.sha256(msgspec.json.encode(deployed)).hexdigest()[:16]

    async def confirm(self, runner: CallRunner, control: ReportedControl, *, is_blocked: bool) -> None:
        """Send a report at once, to confirm to an operator that the worker has applied a request such as a pause.

        Nothing is sent if an earlier report has confirmed `control`. While the event loop is blocked, the heartbeat
        thread calls this with `is_blocked`, and every call sends a report.
        """
        if (control != self.control or is_blocked or not self._is_confirmed) and not self.is_stopping:
            self.control, self._is_confirmed = control, False
            await self._store(self._build_report(is_blocked=is_blocked), runner)
            # This report lists a blocked worker as unresponsive, so another report is due once the loop resumes.
            self._is_confirmed = not is_blocked

    @asynccontextmanager
    async def report_slow_start(self, is_stopping: Callable[[], bool]) -> AsyncIterator[None]:
        """List the worker as starting if the block takes more than a second.

        A thread sends the reports, because an async lifespan that loads a model blocks the event loop. If the block
        fails, or `is_stopping` returns True, the worker is removed, so that `echomq doctor` does not think that it was
        killed. Otherwise the last report stays until the reporter of the running worker replaces it.
        """
        has_ended, reporting = threading.Event(), Future[None]()
        if not self._session.is_simulated:
            work = partial(copy_context().run, self._report_until, has_ended, reporting, is_stopping)
            threading.Thread(target=work, name="echomq-startup-report", daemon=True).start()
        has_failed = True
        try:
            yield
            has_failed = False
        finally:
            has_ended.set()
            # The future cannot be cancelled once the thread has begun to report. Wait for the thread in that case, so
            # that its last report cannot overwrite a later report or undo the removal.
            if not reporting.cancel():
                self._run.was_listed_as_starting = True
                await asyncio.wait([asyncio.wrap_future(reporting)], timeout=_STOP_TIMEOUT_MS / 1000)
                if has_failed:
                    with suppress(EchoMQError, TimeoutError):
                        await self._session.aio.run_within(remove_worker(self._namespace, self.id), _STOP_TIMEOUT_MS)

    def _report_until(
        self, has_ended: threading.Event, reporting: Future[None], is_stopping: Callable[[], bool]
    ) -> None:
        if has_ended.wait(_SLOW_START_S) or not reporting.set_running_or_notify_cancel():
            return
        while not has_ended.is_set():
            try:
                # Use a connection of our own, because the application's would stay open for as long as the worker runs.
                with closing(self._session.sync.create_connector()) as connector:
                    while not has_ended.is_set() and not is_stopping():
                        self._store_sync(self._build_report(), connector)
                        has_ended.wait(self._options.report_interval_ms / 1000)
                    if is_stopping():  # If a lifespan outlasts the shutdown, the process exits without any cleanup.
                        connector.run(remove_worker(self._namespace, self.id))
                    break
            except Exception as error:  # The worker reports a lasting error once it has started.
                LOG.debug("Failed to write the %s: %s", self.name, error)
                has_ended.wait(self._options.report_interval_ms / 1000)
        reporting.set_result(None)

    async def _send(self) -> None:
        if self.is_stopping:
            await self._session.aio.run(remove_worker(self._namespace, self.id))
            return
        self._intervals += 1
        if self._intervals >= self._next_registration and self._state == "running":
            with suppress(OutOfMemoryError):  # The report still gets through.
                await self._register_queues()
        self._recent.update(SYSTEM_CLOCK.monotonic_ms())
        report = self._build_report()
        counts = (report.completed, report.failed, self._stats.deferred)
        activity = (
            report.state,
            report.readiness_error,
            report.replacement_has_failed,
            counts,
            report.outbox,
            report.jobs,
        )
        if report.jobs or activity != self._last_activity or self._intervals >= self._next_repeat:
            # The server may store this report even if the call fails, so forget the previous report. After a failure,
            # the next interval then reports again.
            self._last_activity = None
            await self._store(report, self._session.aio)
            self._last_activity, self._next_repeat = activity, self._intervals + _INTERVALS_PER_UNCHANGED_REPORT

    async def _register_queues(self) -> None:
        for start in range(0, len(self._queues), MAX_BATCH_SIZE):
            await self._session.aio.run(register_queues(self._queues[start : start + MAX_BATCH_SIZE]))
        self._next_registration = self._intervals + _INTERVALS_PER_REGISTRATION

    async def _store(self, report: WorkerReport, runner: CallRunner) -> None:
        encoded, run = msgspec.json.encode(report), runner.run
        call = partial(report_worker, self._namespace, self.id, encoded, ttl_ms=self._ttl_ms, digest=self._digest)
        # A report only has a digest of the task list. Send the list itself if the server does not have it.
        if not await run(call()):
            await run(call(task_list=self._task_list))
            self._next_registration = 0  # The server may have lost its data.

    def _store_sync(self, report: WorkerReport, connector: SyncConnector) -> None:
        encoded = msgspec.json.encode(report)
        call = partial(report_worker, self._namespace, self.id, encoded, ttl_ms=self._ttl_ms, digest=self._digest)
        if not connector.run(call()):
            connector.run(call(task_list=self._task_list))

    @property
    def _state(self) -> ReportedState:
        if self._consumers is None:
            return "starting"
        return "stopping" if self._consumers.is_stopping else "running"

    def _build_report(self, *, is_blocked: bool = False) -> WorkerReport:
        consumers, now = self._consumers, SYSTEM_CLOCK.monotonic()
        running, collected = ((), ()) if consumers is None else (consumers.running_jobs(), consumers.collected_jobs())
        # Jobs have their start times on the monotonic clock. Adding `origin` converts those to Unix times.
        origin, configured = SYSTEM_CLOCK.time() - now, self._options.concurrency
        concurrency = self.control.applied.concurrency or configured
        held = [*(member for job in running for member in job.members), *collected]
        oldest = heapq.nsmallest(_MAX_REPORTED_JOBS, held, key=lambda job: job.started_at or now)
        return WorkerReport(
            name=self._options.name,
            release=self._options.release,
            host=self._run.host,
            pid=os.getpid(),
            version=__version__,
            python=platform.python_version(),
            queues=tuple(keys.queue for keys in self._queues),
            tasks=self._digest,
            raw=self._is_raw,
            concurrency=concurrency,
            configured_concurrency=None if concurrency == configured else configured,
            capped_queues=() if consumers is None else consumers.capped_queues(),
            queues_without_process=() if consumers is None else consumers.queues_without_process(),
            control=self.control,
            blocked=is_blocked,
            state=self._state,
            started_at=self._run.started_at_ms,
            ttl_ms=self._ttl_ms,
            unencrypted=self._keyring.plain_reads,
            durability=format_durability(self._session.durability) or "memory",
            rss_bytes=rss_bytes(),
            readiness_error=self._readiness_error(),
            replacement_has_failed=bool(self._job_table and self._job_table[TableField.REPLACEMENT_HAS_FAILED]),
            forks_application=None if self._forks is None else self._forks.has_application,
            fork_refusal=None if self._forks is None else self._forks.refusal,
            completed=self._stats.completed,
            failed=self._stats.retried + self._stats.dead,
            recent=self._recent.rows,
            deferrals=() if consumers is None else tuple(consumers.deferrals()),
            fingerprint=self._fingerprint,
            active=len(running),
            events=self._publishes_events,
            outbox=None if self._outbox is None else self._outbox.status(),
            jobs=tuple(_describe_job(job, origin + (job.started_at or now)) for job in oldest),
        )


class MarkWriter(Reporter):
    """Records *marks*: the times at which a release was deployed, or the server came back empty or with older data."""

    def __init__(
        self, session: Session, options: WorkerOptions, namespace: str | None, inspector: Callable[[], AsyncInspector]
    ) -> None:
        super().__init__("marks", session, options)
        self._namespace = namespace
        self._inspector = inspector
        self._unmarked_release = options.release
        self._seen_ms = self._intervals_to_skip = 0

    async def _send(self) -> None:
        if self.is_stopping:
            return
        if self._intervals_to_skip:
            self._intervals_to_skip -= 1
            return
        self._seen_ms, lost_from_ms = await self._session.aio.run(check_continuity(self._namespace, self._seen_ms))
        self._intervals_to_skip = _INTERVALS_PER_CONTINUITY_CHECK - 1
        if lost_from_ms is not None:
            LOG.error("Data was lost: %s", describe_loss(lost_from_ms))
        if self._unmarked_release is not None:
            await self._mark_deploy(self._unmarked_release)
            self._unmarked_release = None

    async def _mark_deploy(self, release: str) -> None:
        """Record a deploy, unless this release is the latest one or has workers from before the latest deploy.

        A worker of the old release that restarts during a rollout must not be recorded as a rollback.
        """
        namespace, run = self._namespace, self._session.aio.run
        deploys = [mark for mark in await run(list_marks(namespace)) if mark.release is not None]
        previous_ms = deploys[-1].at_ms if deploys else 0
        if deploys and deploys[-1].release == release:
            return
        if any(mark.release == release for mark in deploys):
            peers = [worker for worker in await self._inspector().workers() if worker.release == release]
            if any(peer.started_at.timestamp() * 1000 < previous_ms for peer in peers):
                return
        await run(mark_deploy(namespace, release, previous_ms=previous_ms))


class SeriesWriter(Reporter):
    """Adds the finished attempts and the lanes' usage since its last write to one queue's statistics on the server.

    A worker with many queues writes each less often, down to about twice a minute.
    """

    def __init__(
        self,
        session: Session,
        options: WorkerOptions,
        keys: QueueKeys,
        metrics: QueueMetrics,
        *,
        queue_count: int,
        consumers: Consumers,
    ) -> None:
        super().__init__(f"series of queue {keys.queue}", session, options)
        self._keys = keys
        self._metrics = metrics
        self._consumers = consumers
        self._usage_since = SYSTEM_CLOCK.monotonic()
        self._skipped_intervals = min((queue_count - 1) // _SERIES_PER_INTERVAL, _MAX_SKIPPED_INTERVALS)
        self._intervals_to_skip = 0
        # The metrics may have counts from an earlier `Worker.run`, which must not be sent again.
        self._totals = {task.task: _to_row(task) for task in metrics.snapshot()}
        self._unsent: dict[str, bytes] = {}

    async def _send(self) -> None:
        if self._intervals_to_skip and not self.is_stopping:
            self._intervals_to_skip -= 1
            return
        await self._send_tasks()
        await self._send_usage()

    async def _send_usage(self) -> None:
        for running in self._consumers.running_jobs(self._keys.queue):
            for job in running.members:
                self._metrics.record_worker_time(job)
        if self._metrics.usage.total == UsageRecord():
            self._usage_since = SYSTEM_CLOCK.monotonic()
            return
        self._intervals_to_skip = self._skipped_intervals
        now_ms = await self._session.server_clock.anow_ms()
        usage, self._metrics.usage = self._metrics.usage, UsageSummary()
        since, self._usage_since = self._usage_since, SYSTEM_CLOCK.monotonic()
        since_ms = now_ms - int((self._usage_since - since) * 1000)
        usage.trim()
        try:
            await self._session.aio.run(record_usage(self._keys, usage.encode(), since_ms=since_ms, at_ms=now_ms))
        except EchoMQError as error:
            if not isinstance(error, OutcomeUnknownError):  # Sending it again could count the time twice.
                self._metrics.usage.merge(usage)
                self._usage_since = since
            raise

    async def _send_tasks(self) -> None:
        self._collect()
        if not self._unsent:
            return
        self._intervals_to_skip = self._skipped_intervals
        now_ms = await self._session.server_clock.anow_ms()
        records = {**self._unsent, ALL_TASKS: encode_record(merge_records(self._unsent.values()))}
        try:
            await self._session.aio.run(record_series(self._keys, records, at_ms=now_ms))
        except OutcomeUnknownError:
            self._unsent = {}  # Sending them again could count the jobs twice.
            raise
        self._unsent = {}

    def _collect(self) -> None:
        """Add to `_unsent` what each task's totals have gained since the previous call."""
        for task in self._metrics.snapshot():
            totals, previous = _to_row(task), self._totals.get(task.task)
            if totals == previous:
                continue
            self._totals[task.task] = totals
            row = list(totals) if previous is None else list(map(sub, totals, previous, strict=False))
            row[WAIT.max], row[RUN.max] = map(_to_microseconds, self._metrics.take_peaks(task.task))
            # A job of an unknown task can have any name, even the name that is reserved for the total of all tasks.
            name = OTHER_TASKS if task.task == ALL_TASKS else task.task
            self._unsent[name] = encode_record(merge_records([encode_record(row), self._unsent.get(name, b"")]))


@asynccontextmanager
async def run_reporters(reporters: Sequence[Reporter]) -> AsyncIterator[None]:
    """Run reporters for the duration of the block, and then give them a limited time for their last call."""
    for reporter in reporters:
        reporter.start()
    try:
        yield
    finally:
        await stop_services(*reporters, timeout_ms=_STOP_TIMEOUT_MS)


def _describe_task(task: TaskDefinition) -> object:
    """Return what decides which jobs a task accepts, as far as it is the same in every process."""
    parameters = get_signature(task.function).parameters.values()
    return task.version, [(each.name, each.default is each.empty) for each in parameters]


def _describe_job(job: ActiveJob, started_at: float) -> ReportedJob:
    lane = None if job.lane is None else job.lane.encode(errors="replace").decode()
    batch = (0, False) if job.batch is None else (len(job.batch.jobs), not job.batch.has_started)
    return ReportedJob(str(job.job_id), job.queue, job.task_name, lane, job.attempt, int(started_at * 1000), *batch)


def _to_row(task: TaskMetrics) -> list[int]:
    """Return a task's totals as the list of integers that the series stores."""
    row = merge_records(())
    row[COMPLETED], row[FAILED], row[DEAD] = task.completed, task.failed, task.dead
    row[CPU_TIME], row[CPU_ATTEMPTS] = _to_microseconds(task.cpu_time or 0.0), task.cpu_attempts
    for columns, histogram in ((WAIT, task.wait), (RUN, task.run)):
        row[columns.sum], row[columns.buckets] = _to_microseconds(histogram.sum), histogram.counts
    return row


def _to_microseconds(seconds: float) -> int:
    return round(seconds * 1e6)
