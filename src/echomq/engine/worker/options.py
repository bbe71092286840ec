"""Worker configuration."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Final

from echomq._utils.validation import (
    MAX_CONCURRENCY,
    Duration,
    check_flag,
    check_number,
    check_type,
    to_ms,
    to_plain_number,
)
from echomq.engine.tasks.retry import Backoff, BackoffOption, to_backoff
from echomq.errors import InvalidOptionError
from echomq.protocol.keys import check_queue
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.protocol.validation import MAX_LEASE_MS

MAX_QUEUES: Final = 2_000
"""The most queues that a worker consumes. Each shard counts as a queue, because it has a consumer of its own."""
MAX_QUEUE_WEIGHT: Final = 1_000
MAX_PENDING_ACKS: Final = 2_000
"""Fetching pauses when the number of pending acknowledgements and hooks exceeds the concurrency by this much."""

_MAX_RENEWAL_TIMEOUT_MS: Final = 5_000
_MAX_REPORT_INTERVAL_MS: Final = 300_000
_MIN_DURATIONS_MS: Final = {
    "lease": 300,
    "poll_interval": 1,
    "cancel_timeout": 0,
    "maintenance_interval": 1,
    "cleanup_interval": 1,
    "batch_window": 0,
    "report_interval": 10,
}
_RELEASE: Final = re.compile(r"[ -~]{0,64}")
_MIN_OPTIONAL_NUMBERS: Final = {
    "process_pool_size": 0,
    "max_jobs_per_child": 1,
}
_MIN_OPTIONAL_DURATIONS_MS: Final = {
    "failover_grace": 0,
    "shutdown_timeout": 0,
    "result_ttl": 1,
    "loop_lag_threshold": 1,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerOptions:
    """Settings for a `Worker`. Durations are given in seconds or as a `timedelta`.

    Args:
        concurrency: Maximum number of jobs that run at the same time, from 1 to 10,000. A batch counts as one.
        queue_concurrency: How many of those jobs may come from one queue, by queue name. For example, `{"bulk": 2}`
            keeps all but two slots for the worker's other queues. The worker must consume each queue that is named.
        max_prefetch: Maximum number of jobs to claim ahead of the free slots, up to 1,000. Jobs are only prefetched
            from a backlog, and only while they are short, which means about 20 ms on average. 0 disables prefetching.
        process_pool_size: Maximum number of task processes, which start on demand. None allows up to `concurrency`,
            but fewer if the jobs keep the CPUs busy or a process holds a GPU or takes more than 512 MiB.
            With 0, every job runs in the worker process.
        max_jobs_per_child: Replace a task process after it has run this many jobs. None sets no limit.
        lease: How long a job stays reserved without a heartbeat, from 0.3 seconds to one week. If the worker is
            killed, its jobs run again after this time. Leases are renewed, so this does not limit a job's run time.
            A renewal is due after a third of the lease, so a worker that freezes for two thirds of it may lose it.
        failover_grace: How long a job keeps running after its lease has expired if the server is unavailable, so that
            it survives a failover. Any value above 0 also covers slot migrations of any length. None uses 60 seconds,
            or 0 with the embedded server or a Unix socket.
        poll_interval: How long an idle worker blocks on the server before it fetches again. New jobs wake the worker
            immediately, so this only bounds the delay after a missed wake-up. It is multiplied by the number of queues,
            up to 64. Shards raise that factor to at most 6.
        max_attempts: Attempt limit for jobs that do not set their own. Failures and crashes count as attempts. With
            the default backoff, 20 attempts span between 76 and 152 minutes. With 1, such a job does not start twice,
            and keeps that limit once it has started.
        max_crashes: Dead-letter a job after this many crashes, even if it has attempts left. A crash is a started
            attempt whose process died or whose lease expired. If other jobs may have caused the last crash, the job
            first runs once more by itself.
        backoff: A `Backoff`, a fixed delay or a list of delays, for tasks that do not set their own.
        result_ttl: How long the results of the handler of `Worker.raw` are stored. None stores no results.
        shutdown_timeout: How long running jobs may continue after `Worker.stop` before they are cancelled and released.
            None waits until they finish, or until `Worker.stop` is called again.
        cancel_timeout: How long a handler may take to exit after it has been interrupted, including by its
            timeout if the task has no `hard_timeout`. A task process is then killed.
        maintenance_interval: How often a busy worker checks for expired leases, due jobs and changed schedules. An idle
            worker learns from its fetches when something is due next, and acts at that time.
        cleanup_interval: How often to check for dead jobs and unused unique keys to delete.
        maintenance_batch_size: Maximum number of jobs or schedules per maintenance call, from 1 to 1,000.
        batch_window: How long acknowledgements and fetches may be delayed to form a larger batch. 0 disables the delay,
            and also that of up to 0.1 seconds for successful jobs that nothing is waiting for.
        loop_lag_threshold: Log a warning if the event loop is blocked for this long. None uses a third of the lease,
            up to one second.
        record_metrics: Whether to count and time jobs per task, for `Worker.metrics` and the per-minute series.
        report_interval: How often the worker reports its state and adds to the series, up to 5 minutes. An idle
            worker skips three of four reports. A worker that is silent for ten intervals is no longer listed.
        name: A name under which tools can find the worker, as `WorkerInfo.name`. Workers may share one.
        release: A label of up to 64 characters for the deployed code, such as a commit. It is recorded with each
            attempt, and a new one is marked on the charts. None uses the `ECHOMQ_RELEASE` environment variable.

    Raises:
        InvalidOptionError: A value has the wrong type or is out of range.
    """

    concurrency: int = 10
    queue_concurrency: Mapping[str, int] = field(default_factory=dict, hash=False)
    max_prefetch: int = 500
    process_pool_size: int | None = None
    max_jobs_per_child: int | None = None
    lease: Duration = 30
    failover_grace: Duration | None = None
    poll_interval: Duration = 2
    max_attempts: int = 20
    max_crashes: int = 3
    backoff: BackoffOption = field(default=Backoff(), hash=False)
    result_ttl: Duration | None = None
    shutdown_timeout: Duration | None = 20
    cancel_timeout: Duration = 2
    maintenance_interval: Duration = 0.5
    cleanup_interval: Duration = 60
    maintenance_batch_size: int = 100
    batch_window: Duration = 0.002
    loop_lag_threshold: Duration | None = None
    record_metrics: bool = True
    report_interval: Duration = 2
    name: str | None = None
    release: str | None = None

    # The durations above in milliseconds, converted once because some are read for every job.
    lease_ms: int = field(init=False, repr=False)
    failover_grace_ms: int | None = field(init=False, repr=False)
    poll_interval_ms: int = field(init=False, repr=False)
    result_ttl_ms: int | None = field(init=False, repr=False)
    shutdown_timeout_ms: int | None = field(init=False, repr=False)
    cancel_timeout_ms: int = field(init=False, repr=False)
    maintenance_interval_ms: int = field(init=False, repr=False)
    cleanup_interval_ms: int = field(init=False, repr=False)
    batch_window_ms: int = field(init=False, repr=False)
    loop_lag_threshold_ms: int | None = field(init=False, repr=False)
    report_interval_ms: int = field(init=False, repr=False)
    retry_backoff: Backoff = field(init=False, repr=False)

    def __post_init__(self) -> None:
        for each in fields(self):
            if each.init:
                object.__setattr__(self, each.name, to_plain_number(getattr(self, each.name)))
        check_number("concurrency", self.concurrency, minimum=1, maximum=MAX_CONCURRENCY)
        object.__setattr__(self, "queue_concurrency", _check_caps(self.queue_concurrency))
        check_number("max_prefetch", self.max_prefetch, minimum=0, maximum=MAX_BATCH_SIZE)
        check_number("max_attempts", self.max_attempts, minimum=1)
        check_number("max_crashes", self.max_crashes, minimum=1)
        check_number("maintenance_batch_size", self.maintenance_batch_size, minimum=1, maximum=MAX_BATCH_SIZE)
        for name, minimum in _MIN_OPTIONAL_NUMBERS.items():
            if (value := getattr(self, name)) is not None:
                check_number(name, value, minimum=minimum)
        check_flag("record_metrics", self.record_metrics)
        check_type("name", self.name, str | None, "a string or None")
        object.__setattr__(self, "release", _check_release(self.release or ""))
        object.__setattr__(self, "retry_backoff", to_backoff(self.backoff, self.max_attempts))

        for name, minimum_ms in _MIN_DURATIONS_MS.items():
            object.__setattr__(self, f"{name}_ms", to_ms(name, getattr(self, name), minimum=minimum_ms))
        for name, minimum_ms in _MIN_OPTIONAL_DURATIONS_MS.items():
            value = getattr(self, name)
            object.__setattr__(self, f"{name}_ms", None if value is None else to_ms(name, value, minimum=minimum_ms))
        if self.lease_ms > MAX_LEASE_MS:
            raise InvalidOptionError("lease", self.lease, "at most one week")
        if self.report_interval_ms > _MAX_REPORT_INTERVAL_MS:
            raise InvalidOptionError("report_interval", self.report_interval, "at most 5 minutes")


def max_task_processes(options: WorkerOptions, *, concurrency: int, worker_processes: int) -> int:
    """Return the most task processes that the worker processes may have together, at their current `concurrency`."""
    return max(concurrency, worker_processes) if options.process_pool_size is None else options.process_pool_size


def _check_caps(caps: Mapping[str, int]) -> dict[str, int]:
    check_type("queue_concurrency", caps, Mapping, "a mapping such as {'bulk': 2}")
    return {
        queue: check_number(f"the concurrency of queue {queue}", cap, minimum=1, maximum=MAX_CONCURRENCY)
        for queue, cap in caps.items()
    }


def _check_release(release: str) -> str | None:
    if not isinstance(release, str) or not _RELEASE.fullmatch(release):
        raise InvalidOptionError("release", release, "up to 64 printable ASCII characters")
    return release or None


def check_weights(weights: Mapping[str, int]) -> dict[str, int]:
    """Validate a mapping from queue name to weight and return a copy in the same order.

    Raises:
        InvalidNameError: A queue name is invalid.
        InvalidOptionError: A weight or the number of queues is out of range.
    """
    checked = {
        check_queue(queue): check_number(f"the weight of {queue}", weight, minimum=1, maximum=MAX_QUEUE_WEIGHT)
        for queue, weight in weights.items()
    }
    if not checked:
        raise InvalidOptionError("queues", [], "a list of at least one queue")
    check_queue_count(len(checked))
    return checked


def check_queue_count(count: int) -> None:
    """Raise `InvalidOptionError` if one worker cannot consume this many queues or shards."""
    if count > MAX_QUEUES:
        hint = "Divide the queues among several workers with --queues, or give tenants lanes instead of queues."
        raise InvalidOptionError(
            "the number of a worker's queues and shards", count, f"at most {MAX_QUEUES}", hint=hint
        )


def renewal_timeout_ms(lease_ms: int) -> int:
    """Return a reply timeout that leaves time for a second try before the lease expires."""
    return min(lease_ms // 3, _MAX_RENEWAL_TIMEOUT_MS)
