"""Distinguishes jobs that no worker can run from jobs that have only met the wrong worker during a deploy. No I/O.

A worker that cannot run a job, for example because it does not know the task, *defers* the job: it puts the job back
with a delay. That is normal while old and new workers overlap, but a problem if no worker will ever run the job. The
health check of a queue uses this module to tell which is the case.

Workers report what they have deferred, with a few job ids. A report only counts while one of those jobs still waits.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final, NamedTuple

from echomq.engine.tasks.defer_reasons import DeferCause, DeferReason, ReportedDeferral
from echomq.features.admin.workers.activity import WorkerInfo
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.states import StoredState

_MAX_CAUSES: Final = 20
_MAX_EXAMPLES: Final = 6
_JUST_DEFERRED_MS: Final = 10_000
_MAX_OVERLAP_DEFERRALS: Final = 20
"""A job has been deferred this often after about ten minutes, which is too long for the overlap of a deploy."""


class DeferredTask(NamedTuple):
    """The reports of several workers about one task and reason. `age_ms` counts from the latest deferral."""

    task: str
    cause: DeferCause
    workers: Sequence[WorkerInfo]
    job_ids: Sequence[str]
    age_ms: int


def group_deferrals(queue: str, workers: Sequence[WorkerInfo]) -> list[DeferredTask]:
    """Return the latest causes that the workers report for a queue, sorted by task."""
    reports = [(ReportedDeferral(*row), worker) for worker in workers for row in worker.deferrals]
    groups = defaultdict[tuple[str, DeferReason], list[tuple[ReportedDeferral, DeferCause, WorkerInfo]]](list)
    for report, worker in sorted(reports, key=lambda pair: pair[0].age_ms):
        if report.queue == queue and (cause := DeferCause.decode(report.cause)) is not None:
            groups[report.task, cause.reason].append((report, cause, worker))
    found = []
    for group in list(groups.values())[:_MAX_CAUSES]:
        latest, cause, _ = group[0]
        job_ids = list(dict.fromkeys(job_id for report, _, _ in group for job_id in report.job_ids))[:_MAX_EXAMPLES]
        found.append(DeferredTask(latest.task, cause, [worker for _, _, worker in group], job_ids, latest.age_ms))
    return sorted(found, key=lambda each: (each.task, each.cause.reason.code))


def is_still_deferred(deferred: DeferredTask, job: StoredJob) -> bool:
    """Return whether a job still waits for the reported reason."""
    # A job is active for a moment before each deferral, which must not end an alert.
    if job.state is StoredState.ACTIVE:
        return deferred.age_ms < _JUST_DEFERRED_MS
    if job.state is StoredState.DEAD or job.wait is None:
        return False
    cause = DeferCause.decode(job.wait.defer_cause)
    return cause is not None and cause.reason is deferred.cause.reason


def is_stuck(deferred: DeferredTask, job: StoredJob, workers: Sequence[WorkerInfo]) -> bool:
    """Return whether someone has to act, because none of the queue's workers can be expected to run the job."""
    # A job that may have crashed a worker has to run alone. That needs no help, because each claim of the job waits
    # longer for the worker's other jobs to end.
    if deferred.cause.reason is DeferReason.CRASH_SUSPECT:
        return False
    # The key of the job's limit is corrupt, and every worker needs the same key.
    if deferred.cause.reason is DeferReason.CORRUPT_LIMIT:
        return True
    if job.wait is not None and job.wait.deferrals >= _MAX_OVERLAP_DEFERRALS:
        return True
    return not any(_may_run(worker, deferred) for worker in workers)


def knows_task(worker: WorkerInfo, task: str) -> bool:
    """Return whether a worker accepts jobs with this task name."""
    return worker.is_raw or task in worker.tasks or task in worker.aliases


def _may_run(worker: WorkerInfo, deferred: DeferredTask) -> bool:
    """Return whether a worker differs from the workers that have deferred the jobs, so that it may succeed."""
    if worker.state != "running" or not knows_task(worker, deferred.task):
        return False
    # Whether a worker has a process for the job depends on its machine, and not on what is deployed.
    if deferred.cause.reason is DeferReason.NO_PROCESS:
        return all(worker.id != other.id for other in deferred.workers)
    # Workers with equal fingerprints run the same tasks and release, but a fingerprint does not cover the registered
    # argument types. Without a release label, any worker that has started later may therefore know the missing type.
    is_newer = all(worker.started_at > other.started_at for other in deferred.workers)
    if deferred.cause.reason is DeferReason.UNKNOWN_TYPE and worker.release is None and is_newer:
        return True
    return all(worker.fingerprint != other.fingerprint for other in deferred.workers)
