"""The worker: fetches jobs, runs them, renews their leases and acknowledges the results."""

from echomq.worker.execution.invoke import RawHandler
from echomq.worker.job import current_job
from echomq.worker.log import JobLogFilter, RedactLogFilter
from echomq.worker.monitoring.metrics import Histogram, TaskMetrics
from echomq.worker.options import WorkerOptions
from echomq.worker.shutdown import ShutdownPhase, ShutdownReport
from echomq.worker.stats import WorkerStats
from echomq.worker.worker import Worker, arun_until_signal, run_until_signal

__all__ = [
    "Histogram",
    "JobLogFilter",
    "RawHandler",
    "RedactLogFilter",
    "ShutdownPhase",
    "ShutdownReport",
    "TaskMetrics",
    "Worker",
    "WorkerOptions",
    "WorkerStats",
    "arun_until_signal",
    "current_job",
    "run_until_signal",
]
