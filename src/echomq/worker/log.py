"""The worker's loggers, its per-job log lines, and a filter that adds job fields to log records."""

import logging
from typing import Final

from echomq.errors import CANCELLED, parse_dead_reason
from echomq.protocol.records import Completed, Dead, Delayed, Released, Scheduled
from echomq.worker.job import CURRENT_JOB, ActiveJob
from echomq.worker.outcome import AckAction, BuryAction, DeferAction, RetryAction

__all__ = ["COMPLETED_LOG", "JOB_FIELDS", "LOG", "JobLogFilter", "log_ack", "log_job_event"]

LOG: Final = logging.getLogger("echomq.worker")

COMPLETED_LOG: Final = logging.getLogger("echomq.worker.completed")
"""Logs one DEBUG line per completed job. It is a separate logger so that it can be enabled on its own."""

JOB_FIELDS: Final = ("task", "job_id", "queue", "lane", "attempt")
"""The log record attributes that identify a job."""


class JobLogFilter(logging.Filter):
    """Adds `task`, `job_id`, `queue`, `lane` and `attempt` to log records.

    The fields describe the job that was running when the record was logged, even if a library logged it. Outside a
    job they are empty strings. Values passed in `extra` are kept.

    Attach the filter to a handler, because a logger's filters do not see records from its child loggers.

    Example:
        ```py
        handler.addFilter(JobLogFilter())
        handler.setFormatter(logging.Formatter("%(task)s %(job_id)s %(message)s"))
        ```
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Add the fields. Never rejects a record."""
        job = CURRENT_JOB.get() or _find_job_argument(record)
        fields = dict.fromkeys(JOB_FIELDS, "") if job is None else _job_fields(job)
        for name, value in fields.items():
            vars(record).setdefault(name, value)
        return True


def log_job_event(
    level: int,
    event: str,
    job: ActiveJob,
    message: str,
    *args: object,
    traceback: str = "",
    logger: logging.Logger = LOG,
) -> None:
    """Log a line such as `Job completed [task=send job_id=JOB... queue=mail attempt=1 duration=0.012s]`.

    The record also gets `event`, `duration` (seconds, or None if the job did not start) and the `JOB_FIELDS` as
    attributes. Formatters print `traceback` as they would print an exception's.
    """
    if not logger.isEnabledFor(level):
        return
    fields, duration = _job_fields(job), job.duration
    details = " ".join(f"{name}={value}" for name, value in fields.items() if value)
    if duration is not None:
        duration = round(duration, 6)
        details += f" duration={duration:.3f}s"
    file, line, function, _ = logger.findCaller(stacklevel=2)
    record = logger.makeRecord(logger.name, level, file, line, f"{message} [%s]", (*args, details), None, function)
    vars(record).update(fields, event=event, duration=duration)
    record.exc_text = traceback or None
    logger.handle(record)


def log_ack(job: ActiveJob, action: AckAction, verdict: Completed | Scheduled | Dead | Delayed | Released) -> None:
    """Log the outcome of an attempt once the server has accepted its acknowledgement."""
    if isinstance(action, RetryAction | BuryAction) and isinstance(verdict, Dead):
        _log_dead(job, action)
    elif isinstance(action, RetryAction):
        summary, _, traceback = action.error.partition("\n")
        delay = action.delay_ms / 1000
        log_job_event(logging.WARNING, "retrying", job, "Job failed, retrying in %gs: %s", delay, summary)
        if traceback:
            log_job_event(logging.DEBUG, "traceback", job, "Traceback of %s", summary, traceback=traceback)
    elif isinstance(action, DeferAction):
        log_job_event(logging.INFO, "deferred", job, "Job deferred for %gs", action.delay_ms / 1000)
    elif isinstance(verdict, Released):
        log_job_event(logging.INFO, "released", job, "Job released back to the queue")
    else:
        log_job_event(logging.DEBUG, "completed", job, "Job completed", logger=COMPLETED_LOG)


def _log_dead(job: ActiveJob, action: RetryAction | BuryAction) -> None:
    summary, _, traceback = action.error.partition("\n")
    if isinstance(action, RetryAction):
        log_job_event(logging.ERROR, "dead", job, "Job failed with no attempts left: %s", summary, traceback=traceback)
    elif (reason := parse_dead_reason(summary)) is not None:
        level = logging.INFO if reason.kind == CANCELLED else logging.WARNING
        log_job_event(level, reason.kind, job, "Job %s: %s", reason.kind, reason.detail)
    else:
        log_job_event(logging.ERROR, "dead", job, "Job failed permanently: %s", summary, traceback=traceback)


def _job_fields(job: ActiveJob) -> dict[str, object]:
    values = (job.task_name, str(job.job_id), job.queue, job.lane or "", job.attempt)
    return dict(zip(JOB_FIELDS, values, strict=True))


def _find_job_argument(record: logging.LogRecord) -> ActiveJob | None:
    args = record.args if isinstance(record.args, tuple) else ()
    return next((arg for arg in args if isinstance(arg, ActiveJob)), None)
