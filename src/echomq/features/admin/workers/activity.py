"""Records of what workers are doing and have done, and their stored form. Nothing here performs I/O.

Each worker process regularly stores a `WorkerReport` as JSON, which the inspector returns to users as a `WorkerInfo`.
Workers also add to statistics for each minute. These are stored as *records*, which merge into a *row* of integers:
counts, sums and histogram buckets. `minute_stats` and `task_stats` turn such records into public summaries.
"""

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from typing import Annotated, Final, Literal, TypedDict

import msgspec
from msgspec import Struct

from echomq.features.admin.workers.control import DesiredState, ReportedControl
from echomq.features.transactions.table import OutboxStatus
from echomq.protocol.ids import JobId
from echomq.protocol.series import (
    BUCKET_BOUNDS,
    COMPLETED,
    CPU_ATTEMPTS,
    CPU_TIME,
    DEAD,
    FAILED,
    MINUTE_MS,
    RUN,
    WAIT,
    Columns,
    merge_records,
)

WorkerState = Literal["starting", "running", "paused", "draining", "stopping", "unresponsive"]
ReportedState = Literal["starting", "running", "stopping"]


class RunningJob(Struct, frozen=True, kw_only=True):
    """A job that a worker was running when it last reported.

    Attributes:
        job_id: The id of the job.
        queue: The queue name.
        task: The task name, which is empty for a raw job.
        lane: The job's lane, if it has one.
        attempt: The attempt number, starting at 1.
        started_at: When the attempt started, on the worker's clock.
        batch_size: The number of jobs in its batch, or None if its task is not a batch task.
        awaits_batch: Whether its batch has yet to start, because it is filling or has no slot.
    """

    job_id: JobId
    queue: str
    task: str
    lane: str | None
    attempt: int
    started_at: datetime
    batch_size: int | None = None
    awaits_batch: bool = False


class WorkerInfo(Struct, frozen=True, kw_only=True):
    """The latest report of a worker process, or of a `Worker` embedded in an application.

    Attributes:
        id: `<host>:<pid>:<random suffix>`, unique to one run of the worker.
        name: The `name` in its options, if any.
        release: Its release label, if it has one.
        host: The host name.
        pid: The process id.
        version: The version of echomq.
        python: The version of Python.
        queues: The queues that the worker consumes.
        tasks: The sorted names of the tasks that it can run. Empty for a raw worker.
        aliases: The former names under which it also accepts these tasks.
        is_raw: Whether it passes every job to one handler, whatever the task.
        concurrency: The maximum number of jobs that it runs at the same time. Processes with the same `control_id`
            share these slots and the caps, so count them once for each `control_id`.
        configured_concurrency: The number that it was started with, if an operator has set another.
        capped_queues: The name, the busy slots and the cap of each queue that `queue_concurrency` or the
            `concurrency` of a lifespan limits. Queues that share a cap also share its busy slots.
        queues_without_process: The queues whose next `def` job would have to wait for a process, even with a free slot.
        state: `starting` until its lifespans and task processes are ready, `running`, `paused`, `draining` at an
            operator's request, `stopping` for any other shutdown, or `unresponsive` while its event loop does not
            respond.
        started_at: When the worker started, on its own clock.
        last_seen_at: When the server received this report.
        unencrypted: How many unencrypted jobs, results, steps and signals it has read although it expects encryption.
        rss_bytes: The resident memory of the process and its task processes.
        readiness_error: Why it cannot work although it is running, and what to do about it. None if it can.
        replacement_has_failed: Whether it still runs an old release, because the process with the new one cannot start.
        forks_application: Whether its task processes are forks of the imported application, or each import it. None
            if it expects no task processes, or cannot fork at all.
        fork_refusal: Why each task process imports the application, unless the worker has `--no-preload`.
        completed: Jobs that it has completed.
        failed: Its attempts that have failed.
        recent: The queue, the task, and the completed and failed attempts of about the last ten minutes, for its 50
            busiest tasks. Empty if `record_metrics` is off.
        deferrals: What it could not run in the last hour: the queue, the task, the cause, the ids of the latest jobs,
            and the milliseconds since the last one. `Inspector.health` reports those that still apply.
        fingerprint: Equal for workers with the same echomq version, release, tasks, parameters and encryption keys.
        active: The number of running jobs.
        publishes_events: Whether it publishes the life-cycle events of its jobs.
        durability: The level of its writes, as in `ECHOMQ_DURABILITY`.
        jobs: Up to 100 of the running jobs, oldest first.
        outbox: The state of the transactional outbox, if its application has one.
        control_id: The id under which operators' requests to it, such as a pause, are stored. It is the same for all
            processes of one `echomq worker` command.
    """

    id: str
    name: str | None = None
    release: str | None = None
    host: str
    pid: int
    version: str
    python: str
    queues: tuple[str, ...]
    tasks: tuple[str, ...]
    aliases: tuple[str, ...] = ()
    is_raw: bool = False
    concurrency: int
    configured_concurrency: int | None = None
    capped_queues: tuple[tuple[str, int, int], ...] = ()
    queues_without_process: tuple[str, ...] = ()
    state: WorkerState
    started_at: datetime
    last_seen_at: datetime
    unencrypted: int = 0
    rss_bytes: int
    readiness_error: str | None = None
    replacement_has_failed: bool = False
    forks_application: bool | None = None
    fork_refusal: str | None = None
    completed: int
    failed: int
    recent: tuple[tuple[str, str, int, int], ...] = ()
    deferrals: tuple[tuple[str, str, str, tuple[str, ...], int], ...] = ()
    fingerprint: str = ""
    active: int
    publishes_events: bool
    durability: str = "memory"
    jobs: tuple[RunningJob, ...]
    outbox: OutboxStatus | None = None
    control_id: str

    @property
    def label(self) -> str:
        """`<host>:<pid>`, as listings show the worker."""
        return f"{self.host}:{self.pid}"


class Timing(Struct, frozen=True, kw_only=True):
    """A summary of durations, in seconds.

    Attributes:
        count: The number of durations, at least 1.
        mean: Their mean.
        p50: The median, estimated from a histogram.
        p95: The 95th percentile, estimated from a histogram.
        max: The longest duration.
    """

    count: int
    mean: float
    p50: float
    p95: float
    max: float


class MinuteStats(Struct, frozen=True, kw_only=True):
    """The attempts that finished in one minute.

    Attributes:
        minute: The start of the minute, on the server clock.
        completed: Jobs that completed successfully.
        failed: Failed attempts, whether the job was then retried or dead-lettered.
        dead: Jobs that workers dead-lettered.
        wait: The time from when a job was due until its first attempt started, or None without data. Retries and raw
            jobs are left out.
        run: The run time of completed and failed attempts, or None without data. The jobs of a batch divide its
            time equally, except that `max` is that of a whole batch.
    """

    minute: datetime
    completed: int
    failed: int
    dead: int
    wait: Timing | None
    run: Timing | None


class TaskStats(Struct, frozen=True, kw_only=True):
    """The attempts of one task on one queue over several minutes. `MinuteStats` describes the statistics.

    Attributes:
        queue: The queue name.
        task: The task name. It is empty for jobs without one, and `(other)` for names beyond a queue's first 200.
        cpu_time: The CPU seconds that the measured attempts have used, or None if there are none, as for an async task.
        cpu_attempts: How many of the attempts in `run` were measured. One whose task process died was not.
    """

    queue: str
    task: str
    completed: int
    failed: int
    dead: int
    wait: Timing | None
    run: Timing | None
    cpu_time: float | None = None
    cpu_attempts: int = 0


_Count = Annotated[int, msgspec.Meta(ge=0, le=10**14)]
_Milliseconds = Annotated[int, msgspec.Meta(ge=0, le=10**14)]


class ReportedJob(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The stored form of a `RunningJob`."""

    job_id: str
    queue: str
    task: str
    lane: str | None
    attempt: int
    started_at: _Milliseconds
    batch_size: int = 0
    awaits_batch: bool = False


class WorkerReport(msgspec.Struct, frozen=True, kw_only=True):
    """The stored form of a `WorkerInfo`. `tasks` is the digest of the task list, which is stored separately."""

    name: str | None = None
    release: str | None = None
    host: str
    pid: int
    version: str
    python: str
    queues: tuple[str, ...]
    tasks: str
    raw: bool
    concurrency: int
    state: ReportedState
    started_at: _Milliseconds
    ttl_ms: Annotated[int, msgspec.Meta(ge=1, le=3_600_000)]
    unencrypted: int = 0
    rss_bytes: int
    completed: int
    failed: int
    active: int
    events: bool
    durability: str = "memory"
    jobs: tuple[ReportedJob, ...]
    control: ReportedControl
    configured_concurrency: int | None = None
    capped_queues: tuple[tuple[str, int, int], ...] = ()
    queues_without_process: tuple[str, ...] = ()
    recent: tuple[tuple[str, str, _Count, _Count], ...] = ()
    deferrals: tuple[tuple[str, str, str, tuple[str, ...], int], ...] = ()
    fingerprint: str = ""
    blocked: bool = False
    readiness_error: str | None = None
    replacement_has_failed: bool = False
    forks_application: bool | None = None
    fork_refusal: str | None = None
    outbox: OutboxStatus | None = None


_REPORT_DECODER: Final = msgspec.json.Decoder(WorkerReport)
_TASK_LIST_DECODER: Final = msgspec.json.Decoder(tuple[tuple[str, ...], tuple[str, ...]])


def decode_report(data: bytes | None) -> WorkerReport | None:
    """Return a report, or None if it is missing or malformed."""
    try:
        return _REPORT_DECODER.decode(data or b"")
    except msgspec.DecodeError, UnicodeDecodeError:
        return None


def decode_task_list(data: bytes | None) -> tuple[tuple[str, ...], tuple[str, ...]] | None:
    """Return the names and the aliases in a task list, or None if it is missing or malformed."""
    try:
        return _TASK_LIST_DECODER.decode(data or b"")
    except msgspec.DecodeError, UnicodeDecodeError:
        return None


def worker_info(
    worker_id: str, report: WorkerReport, task_list: tuple[tuple[str, ...], tuple[str, ...]], *, expires_at_ms: int
) -> WorkerInfo:
    """Combine the stored parts of a worker's record."""
    return WorkerInfo(
        id=worker_id,
        name=report.name,
        release=report.release,
        host=report.host,
        pid=report.pid,
        version=report.version,
        python=report.python,
        queues=report.queues,
        tasks=task_list[0],
        aliases=task_list[1],
        is_raw=report.raw,
        concurrency=report.concurrency,
        configured_concurrency=report.configured_concurrency,
        capped_queues=report.capped_queues,
        queues_without_process=report.queues_without_process,
        control_id=report.control.id,
        state=_worker_state(report),
        started_at=_to_datetime(report.started_at),
        last_seen_at=_to_datetime(expires_at_ms - report.ttl_ms),
        unencrypted=report.unencrypted,
        rss_bytes=report.rss_bytes,
        readiness_error=report.readiness_error,
        replacement_has_failed=report.replacement_has_failed,
        forks_application=report.forks_application,
        fork_refusal=report.fork_refusal,
        completed=report.completed,
        failed=report.failed,
        recent=report.recent,
        deferrals=report.deferrals,
        fingerprint=report.fingerprint,
        active=report.active,
        publishes_events=report.events,
        durability=report.durability,
        outbox=report.outbox,
        jobs=tuple(
            RunningJob(
                job_id=JobId.from_server(job.job_id.encode()),
                queue=job.queue,
                task=job.task,
                lane=job.lane,
                attempt=job.attempt,
                started_at=_to_datetime(job.started_at),
                batch_size=job.batch_size or None,
                awaits_batch=job.awaits_batch,
            )
            for job in report.jobs
        ),
    )


def _worker_state(report: WorkerReport) -> WorkerState:
    """Combine the state that a worker reports with the operators' requests that it has applied."""
    applied = DesiredState() if report.control is None else report.control.applied
    if report.blocked:
        return "unresponsive"
    if applied.drain and not applied.stop:
        return "draining"
    if applied.stop or report.state == "stopping":
        return "stopping"
    if report.state == "starting":
        return "starting"
    return "paused" if applied.paused else "running"


def minute_stats(minute: int, records: Iterable[bytes]) -> MinuteStats:
    """Summarize the records of a minute, which is counted from the Unix epoch."""
    return MinuteStats(minute=_to_datetime(minute * MINUTE_MS), **_summarize(merge_records(records)))


def task_stats(queue: str, task: str, records: Iterable[bytes]) -> TaskStats:
    """Summarize the records of a task."""
    row = merge_records(records)
    cpu_time = row[CPU_TIME] / 1e6 if row[CPU_ATTEMPTS] else None
    return TaskStats(queue=queue, task=task, cpu_time=cpu_time, cpu_attempts=row[CPU_ATTEMPTS], **_summarize(row))


class _Summary(TypedDict):
    completed: int
    failed: int
    dead: int
    wait: Timing | None
    run: Timing | None


def _summarize(row: Sequence[int]) -> _Summary:
    wait, run = _timing(row, WAIT), _timing(row, RUN)
    return _Summary(completed=row[COMPLETED], failed=row[FAILED], dead=row[DEAD], wait=wait, run=run)


def _timing(row: Sequence[int], columns: Columns) -> Timing | None:
    buckets = row[columns.buckets]
    if not (count := sum(buckets)):
        return None
    total, longest = row[columns.sum] / 1e6, row[columns.max] / 1e6
    # Even if all other durations equal the longest, the remaining duration is this long. That lower bound makes the
    # estimates exact for a single value or for equal values.
    shortest = total - (count - 1) * longest
    p50, p95 = (_estimate(buckets, count * share, shortest, longest) for share in (0.5, 0.95))
    return Timing(count=count, mean=total / count, p50=p50, p95=p95, max=longest)


def _estimate(buckets: Sequence[int], rank: float, shortest: float, longest: float) -> float:
    """Return the duration at a rank, assuming that the durations in a bucket are evenly spread."""
    lower = 0.0
    for count, bound in zip(buckets, (*BUCKET_BOUNDS, longest), strict=True):
        if rank <= count:
            upper = min(bound, longest)
            lower = min(max(lower, shortest), upper)
            return lower + (upper - lower) * rank / count
        rank, lower = rank - count, bound
    return longest


def _to_datetime(unix_ms: int) -> datetime:
    return datetime.fromtimestamp(unix_ms / 1000, UTC)
