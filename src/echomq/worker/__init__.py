"""The worker: fetches jobs, runs them, renews their leases and acknowledges the results."""

from echomq.worker.job import current_job
from echomq.worker.log import JobLogFilter, RedactLogFilter
from echomq.worker.options import WorkerOptions
from echomq.worker.shutdown import ShutdownReport
from echomq.worker.worker import Worker, arun_until_signal, run_until_signal

__all__ = [
    "JobLogFilter",
    "RedactLogFilter",
    "ShutdownReport",
    "Worker",
    "WorkerOptions",
    "arun_until_signal",
    "current_job",
    "run_until_signal",
]
