"""Task definitions, serialization and retry policies.

This package does no I/O. Tasks and job handles reach the server through `TaskBackend` and `HandleBackend`, which
`echomq.client` implements.
"""

from typing import TYPE_CHECKING

from echomq._utils.lazy import lazy_exports
from echomq.protocol.notices.records import DiscardReason
from echomq.tasks.batch import BatchItem
from echomq.tasks.context import Context, Depends, Signal
from echomq.tasks.decorator import BatchTaskDecorator, TaskDecorator
from echomq.tasks.definition import TaskDefaults, TaskDefinition, TaskKind, TaskOptions
from echomq.tasks.handle import CancelResult, HandleBackend, JobHandle, unwrap_result
from echomq.tasks.limits import LaneLimitOptions, Limit, LimitOptions, Rate, TaskLimitOptions
from echomq.tasks.message import EnqueueOptions, Message, ResolvedOptions
from echomq.tasks.middleware import DiscardedJob, EnqueueRequest, Middleware
from echomq.tasks.output import Chunk
from echomq.tasks.periodic import PeriodicRegistry, PeriodicTask, ScheduleDecorator, ScheduleOptions, TriggerOptions
from echomq.tasks.registry import TaskRegistry, TaskRequest
from echomq.tasks.retry import Backoff, ControlFlow, Fail, RateLimited, Retry, RetryPolicy, Snooze, decide_retry
from echomq.tasks.task import Task, TaskBackend, TaskFunction
from echomq.tasks.unique import Unique

if TYPE_CHECKING:
    from echomq.tasks.filters import JobFilter, ListedState
    from echomq.tasks.history import Attempt, HistoryOptions, JobRecord
    from echomq.tasks.status import JobChanged, JobEvent, JobProgressed, JobStatus
else:
    __getattr__, __dir__ = lazy_exports(
        __name__,
        {
            "echomq.tasks.filters": ["JobFilter", "ListedState"],
            "echomq.tasks.history": ["Attempt", "HistoryOptions", "JobRecord"],
            "echomq.tasks.status": ["JobChanged", "JobEvent", "JobProgressed", "JobStatus"],
        },
    )

__all__ = [
    "Attempt",
    "Backoff",
    "BatchItem",
    "BatchTaskDecorator",
    "CancelResult",
    "Chunk",
    "Context",
    "ControlFlow",
    "Depends",
    "DiscardReason",
    "DiscardedJob",
    "EnqueueOptions",
    "EnqueueRequest",
    "Fail",
    "HandleBackend",
    "HistoryOptions",
    "JobChanged",
    "JobEvent",
    "JobFilter",
    "JobHandle",
    "JobProgressed",
    "JobRecord",
    "JobStatus",
    "LaneLimitOptions",
    "Limit",
    "LimitOptions",
    "ListedState",
    "Message",
    "Middleware",
    "PeriodicRegistry",
    "PeriodicTask",
    "Rate",
    "RateLimited",
    "ResolvedOptions",
    "Retry",
    "RetryPolicy",
    "ScheduleDecorator",
    "ScheduleOptions",
    "Signal",
    "Snooze",
    "Task",
    "TaskBackend",
    "TaskDecorator",
    "TaskDefaults",
    "TaskDefinition",
    "TaskFunction",
    "TaskKind",
    "TaskLimitOptions",
    "TaskOptions",
    "TaskRegistry",
    "TaskRequest",
    "TriggerOptions",
    "Unique",
    "decide_retry",
    "unwrap_result",
]
