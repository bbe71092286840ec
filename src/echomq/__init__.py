"""A job queue for Python, backed by Valkey.

Create an `EchoMQ` application, define tasks with `@app.task`, and run them with `echomq worker` or a `Worker`.

Less common names live in subpackages: `echomq.workflows` (chains and groups), `echomq.errors` (all exceptions),
`echomq.testing` (test helpers), `echomq.client` (the low-level queue API) and `echomq.protocol` (its return types).
"""

from echomq.app import EchoMQ
from echomq.connector.durability import Durability
from echomq.connector.options import ConnectionOptions
from echomq.errors import (
    ConnectionFailedError,
    EchoMQError,
    InvalidArgumentsError,
    JobFailedError,
    JobTimeoutError,
    OutcomeUnknownError,
    PartialEnqueueError,
    ResultNotFoundError,
    ResultTimeoutError,
)
from echomq.protocol.ids import JobId
from echomq.protocol.states import JobState
from echomq.protocol.timing.misfire import MisfirePolicy
from echomq.protocol.timing.triggers import Cron, Every
from echomq.tasks import (
    Backoff,
    BatchItem,
    Context,
    Depends,
    EnqueueRequest,
    Fail,
    JobHandle,
    JobStatus,
    Message,
    Middleware,
    RateLimited,
    Retry,
    Snooze,
    Task,
    Unique,
)
from echomq.tasks.history import HistoryOptions, JobRecord
from echomq.tasks.limits import Rate
from echomq.worker import ShutdownReport, Worker, WorkerOptions, current_job

__all__ = [
    "Backoff",
    "BatchItem",
    "ConnectionFailedError",
    "ConnectionOptions",
    "Context",
    "Cron",
    "Depends",
    "Durability",
    "EchoMQ",
    "EchoMQError",
    "EnqueueRequest",
    "Every",
    "Fail",
    "HistoryOptions",
    "InvalidArgumentsError",
    "JobFailedError",
    "JobHandle",
    "JobId",
    "JobRecord",
    "JobState",
    "JobStatus",
    "JobTimeoutError",
    "Message",
    "Middleware",
    "MisfirePolicy",
    "OutcomeUnknownError",
    "PartialEnqueueError",
    "Rate",
    "RateLimited",
    "ResultNotFoundError",
    "ResultTimeoutError",
    "Retry",
    "ShutdownReport",
    "Snooze",
    "Task",
    "Unique",
    "Worker",
    "WorkerOptions",
    "current_job",
]
