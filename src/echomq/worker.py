"""The worker: fetches jobs, runs them, renews their leases and acknowledges the results."""

from echomq.engine.worker.job import current_job
from echomq.engine.worker.log import JobLogFilter, RedactLogFilter
from echomq.engine.worker.options import WorkerOptions
from echomq.engine.worker.shutdown import ShutdownReport
from echomq.wiring.worker import Worker, arun_until_signal, run_until_signal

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
