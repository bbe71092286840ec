"""Low-level clients for jobs, lanes and schedules.

Get instances from the application, for example with `app.ajobs(queue)` or `app.jobs(queue)`.
"""

from echomq.client._async.history import AsyncHistory
from echomq.client._async.inspector import AsyncInspector
from echomq.client._async.jobs import AsyncJobs
from echomq.client._async.lanes import AsyncLanes
from echomq.client._async.schedules import AsyncSchedules
from echomq.client._async.workflows import AsyncWorkflows
from echomq.client._sync.history import SyncHistory
from echomq.client._sync.inspector import SyncInspector
from echomq.client._sync.jobs import SyncJobs
from echomq.client._sync.lanes import SyncLanes
from echomq.client._sync.schedules import SyncSchedules
from echomq.client._sync.workflows import SyncWorkflows
from echomq.client.activity import MinuteStats, RunningJob, TaskStats, Timing, WorkerInfo
from echomq.client.events import AsyncSubscription, EventGap, SyncSubscription
from echomq.client.inspection import (
    Backlog,
    BulkProgress,
    DeadGroup,
    DeadSummary,
    JobDetails,
    JobListing,
    LaneStats,
    LaneStatsPage,
    ListedJob,
    QueueInfo,
    WaitReason,
)
from echomq.client.limits import LaneLimitInfo, QueueLimitInfo
from echomq.client.outline import Stage, WorkflowOutline
from echomq.protocol.events import EventType, QueueEvent

__all__ = [
    "AsyncHistory",
    "AsyncInspector",
    "AsyncJobs",
    "AsyncLanes",
    "AsyncSchedules",
    "AsyncSubscription",
    "AsyncWorkflows",
    "Backlog",
    "BulkProgress",
    "DeadGroup",
    "DeadSummary",
    "EventGap",
    "EventType",
    "JobDetails",
    "JobListing",
    "LaneLimitInfo",
    "LaneStats",
    "LaneStatsPage",
    "ListedJob",
    "MinuteStats",
    "QueueEvent",
    "QueueInfo",
    "QueueLimitInfo",
    "RunningJob",
    "Stage",
    "SyncHistory",
    "SyncInspector",
    "SyncJobs",
    "SyncLanes",
    "SyncSchedules",
    "SyncSubscription",
    "SyncWorkflows",
    "TaskStats",
    "Timing",
    "WaitReason",
    "WorkerInfo",
    "WorkflowOutline",
]
