"""The worker: claims jobs, runs them, keeps their leases and reports how they ended. See `docs/operating.md`."""

from echomq.tasks.backoff import Backoff
from echomq.worker.context import RawContext, current_job
from echomq.worker.counts import WorkerStats
from echomq.worker.log_filter import JobLogFilter
from echomq.worker.options import WorkerOptions
from echomq.worker.report import ShutdownReport
from echomq.worker.run import RawHandler
from echomq.worker.signals import run_until_signal
from echomq.worker.task_worker import Worker
from echomq.worker.worker import RawWorker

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
