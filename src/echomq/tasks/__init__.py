"""Tasks: functions with a name, whose jobs are enqueued with checked arguments. Nothing here does I/O.

`docs/wire.md`, "The envelope", says what a job's payload is.
"""

from echomq.tasks.context import Context, Depends
from echomq.tasks.decorator import TaskDecorator
from echomq.tasks.definition import TaskDefinition, TaskKind, TaskOptions
from echomq.tasks.handle import CancelResult, HandleBackend, JobHandle, unwrap_result
from echomq.tasks.message import EnqueueOptions, Message, ResolvedOptions, TaskBackend
from echomq.tasks.middleware import Middleware
from echomq.tasks.periodic import PeriodicRegistry, PeriodicTask, ScheduleDecorator, ScheduleOptions, TriggerOptions
from echomq.tasks.registry import TaskRegistry, TaskRequest
from echomq.tasks.retry import Again, Backoff, ControlFlow, Fail, GiveUp, Retry, RetryPolicy, Snooze, decide_retry
from echomq.tasks.status import JobChanged, JobEvent, JobLogged, JobProgressed, JobStage, JobStatus
from echomq.tasks.task import PositionalTask, Task, TaskFunction

__all__ = [
    "Again",
    "Backoff",
    "CancelResult",
    "Context",
    "ControlFlow",
    "Depends",
    "EnqueueOptions",
    "Fail",
    "GiveUp",
    "HandleBackend",
    "JobChanged",
    "JobEvent",
    "JobHandle",
    "JobLogged",
    "JobProgressed",
    "JobStage",
    "JobStatus",
    "Message",
    "Middleware",
    "PeriodicRegistry",
    "PeriodicTask",
    "PositionalTask",
    "ResolvedOptions",
    "Retry",
    "RetryPolicy",
    "ScheduleDecorator",
    "ScheduleOptions",
    "Snooze",
    "Task",
    "TaskBackend",
    "TaskDecorator",
    "TaskDefinition",
    "TaskFunction",
    "TaskKind",
    "TaskOptions",
    "TaskRegistry",
    "TaskRequest",
    "TriggerOptions",
    "decide_retry",
    "unwrap_result",
]
