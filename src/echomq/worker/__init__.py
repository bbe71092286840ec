"""The worker: claims jobs, runs them, keeps their leases and reports how they ended. See `docs/operating.md`."""

from echomq.tasks.retry import Backoff
from echomq.worker.execution.executor import RawHandler
from echomq.worker.job import RawContext, current_job
from echomq.worker.log import JobLogFilter
from echomq.worker.options import WorkerOptions
from echomq.worker.shutdown import ShutdownReport
from echomq.worker.stats import WorkerStats
from echomq.worker.worker import RawWorker, Worker, run_until_signal

__all__ = [
    "Backoff",
    "JobLogFilter",
    "RawContext",
    "RawHandler",
    "RawWorker",
    "ShutdownReport",
    "Worker",
    "WorkerOptions",
    "WorkerStats",
    "current_job",
    "run_until_signal",
]
