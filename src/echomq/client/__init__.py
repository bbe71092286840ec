"""Low-level clients for jobs, lanes and schedules.

Get instances from the application, for example with `app.jobs(queue)` or `app.ajobs(queue)`.
"""

from echomq._utils.blocking import blocking_client
from echomq.client._async.audit import AsyncAuditLog
from echomq.client._async.bulk import AsyncBulk
from echomq.client._async.inspection.history import AsyncHistory
from echomq.client._async.inspection.inspector import AsyncInspector
from echomq.client._async.queue.consumer import AsyncConsumerClient
from echomq.client._async.queue.jobs import AsyncJobs
from echomq.client._async.queue.lanes import AsyncLanes
from echomq.client._async.queue.schedules import AsyncSchedules
from echomq.client._async.queue.workflows import AsyncWorkflows
from echomq.client._async.shared import AsyncSharedState
from echomq.client._async.workers import AsyncWorkers
from echomq.client._sync.audit import AuditLog
from echomq.client._sync.bulk import Bulk
from echomq.client._sync.inspection.history import History
from echomq.client._sync.inspection.inspector import Inspector
from echomq.client._sync.queue.consumer import ConsumerClient
from echomq.client._sync.queue.jobs import Jobs
from echomq.client._sync.queue.lanes import Lanes
from echomq.client._sync.queue.schedules import Schedules
from echomq.client._sync.queue.workflows import Workflows
from echomq.client._sync.shared import SharedState
from echomq.client._sync.workers import Workers
from echomq.client.events import AsyncSubscription, Subscription
from echomq.client.records.inspection.search import ListedJob
from echomq.protocol.events import EventType

__all__ = [
    "AsyncAuditLog",
    "AsyncBulk",
    "AsyncConsumerClient",
    "AsyncInspector",
    "AsyncJobs",
    "AsyncLanes",
    "AsyncSchedules",
    "AsyncWorkers",
    "AuditLog",
    "Bulk",
    "ConsumerClient",
    "EventType",
    "Inspector",
    "Jobs",
    "Lanes",
    "ListedJob",
    "Schedules",
    "Workers",
]

blocking_client(AuditLog, AsyncAuditLog, "aaudit_log")
blocking_client(Bulk, AsyncBulk, "abulk")
blocking_client(ConsumerClient, AsyncConsumerClient, "ajobs")
blocking_client(History, AsyncHistory, "ahistory")
blocking_client(Inspector, AsyncInspector, "ainspector")
blocking_client(Jobs, AsyncJobs, "ajobs")
blocking_client(Lanes, AsyncLanes, "alanes")
blocking_client(Schedules, AsyncSchedules, "aschedules")
blocking_client(SharedState, AsyncSharedState, "ashared")
blocking_client(Workers, AsyncWorkers, "aworkers")
blocking_client(Workflows, AsyncWorkflows, "aworkflows")
blocking_client(Subscription, AsyncSubscription, "aevents", runs=False)
