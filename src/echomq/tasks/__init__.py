"""Tasks: functions with a name, whose jobs are enqueued with checked arguments. Nothing here does I/O.

`docs/wire.md`, "The envelope", says what a job's payload is.
"""

from echomq.tasks.backoff import Backoff
from echomq.tasks.context import Context, Depends
from echomq.tasks.decorator import TaskDecorator
from echomq.tasks.definition import TaskDefinition, TaskKind, TaskOptions
from echomq.tasks.event import JobChanged, JobEvent, JobLogged, JobProgressed
from echomq.tasks.handle import CancelResult, HandleBackend, JobHandle
from echomq.tasks.middleware import Middleware
from echomq.tasks.outcome import unwrap_result
from echomq.tasks.policy import Again, GiveUp, RetryPolicy, decide_retry
from echomq.tasks.registry import TaskRegistry
from echomq.tasks.request import TaskRequest
from echomq.tasks.sending import EnqueueOptions, Message, ResolvedOptions, TaskBackend
from echomq.tasks.signals import ControlFlow, Fail, Retry, Snooze
from echomq.tasks.status import JobStage, JobStatus
from echomq.tasks.task import PositionalTask, Task, TaskFunction
from echomq.tasks.timetable import PeriodicRegistry, PeriodicTask, ScheduleDecorator, ScheduleOptions, TriggerOptions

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
