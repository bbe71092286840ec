"""The public names for defining tasks, their options and their retry policies."""

from typing import TYPE_CHECKING

from echomq._utils.lazy import lazy_exports
from echomq.engine.tasks.batch import BatchItem
from echomq.engine.tasks.context import Context, Depends, Signal
from echomq.engine.tasks.definition import TaskDefaults, TaskOptions
from echomq.engine.tasks.handle import JobHandle
from echomq.engine.tasks.message import EnqueueOptions, Message
from echomq.engine.tasks.middleware import DiscardedJob, EnqueueRequest, Middleware
from echomq.engine.tasks.options.limit import Limit, Rate
from echomq.engine.tasks.options.unique import Unique
from echomq.engine.tasks.retry import Backoff, Fail, RateLimited, Retry, Snooze
from echomq.features.history.policy import RetentionOptions
from echomq.features.task_api.task import Task
from echomq.protocol.notices.records import DiscardReason

if TYPE_CHECKING:
    from echomq.engine.tasks.status import JobChanged, JobProgressed, JobStatus
    from echomq.features.admin.search.filters import JobFilter
    from echomq.features.history.record import JobRecord
else:
    __getattr__, __dir__ = lazy_exports(
        __name__,
        {
            "echomq.features.admin.search.filters": ["JobFilter"],
            "echomq.features.history.record": ["JobRecord"],
            "echomq.engine.tasks.status": ["JobChanged", "JobProgressed", "JobStatus"],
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
    "RetentionOptions",
    "Retry",
    "Signal",
    "Snooze",
    "Task",
    "TaskDefaults",
    "TaskOptions",
    "Unique",
]
