"""Task definitions, serialization and retry policies.

This package does no I/O. Tasks and job handles reach the server through `TaskBackend` and `HandleBackend`, which
`echomq.client` implements.
"""

from typing import TYPE_CHECKING

from echomq._utils.lazy import lazy_exports
from echomq.protocol.notices.records import DiscardReason
from echomq.tasks.batch import BatchItem
from echomq.tasks.context import Context, Depends, Signal
from echomq.tasks.definition import TaskDefaults, TaskOptions
from echomq.tasks.handle import JobHandle
from echomq.tasks.message import EnqueueOptions, Message
from echomq.tasks.middleware import DiscardedJob, EnqueueRequest, Middleware
from echomq.tasks.options.limits import Limit, Rate
from echomq.tasks.options.unique import Unique
from echomq.tasks.retry import Backoff, Fail, RateLimited, Retry, Snooze
from echomq.tasks.task import Task

if TYPE_CHECKING:
    from echomq.tasks.jobs.filters import JobFilter
    from echomq.tasks.jobs.history import HistoryOptions, JobRecord
    from echomq.tasks.jobs.status import JobChanged, JobProgressed, JobStatus
else:
    __getattr__, __dir__ = lazy_exports(
        __name__,
        {
            "echomq.tasks.jobs.filters": ["JobFilter"],
            "echomq.tasks.jobs.history": ["HistoryOptions", "JobRecord"],
            "echomq.tasks.jobs.status": ["JobChanged", "JobProgressed", "JobStatus"],
        },
    )

__all__ = [
    "Backoff",
    "BatchItem",
    "Context",
    "Depends",
    "DiscardReason",
    "DiscardedJob",
    "EnqueueOptions",
    "EnqueueRequest",
    "Fail",
    "HistoryOptions",
    "JobChanged",
    "JobFilter",
    "JobHandle",
    "JobProgressed",
    "JobRecord",
    "JobStatus",
    "Limit",
    "Message",
    "Middleware",
    "Rate",
    "RateLimited",
    "Retry",
    "Signal",
    "Snooze",
    "Task",
    "TaskDefaults",
    "TaskOptions",
    "Unique",
]
