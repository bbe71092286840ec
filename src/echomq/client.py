"""Low-level clients for jobs, lanes and schedules.

Get instances from the application, for example with `app.jobs(queue)` or `app.ajobs(queue)`.
"""

from echomq.admin.bulk.aio import AsyncBulk
from echomq.admin.bulk.sync import Bulk
from echomq.admin.inspection.inspector_aio import AsyncInspector
from echomq.admin.inspection.inspector_sync import Inspector
from echomq.admin.search.results import ListedJob
from echomq.admin.workers.control_aio import AsyncWorkers
from echomq.admin.workers.control_sync import Workers
from echomq.audit.aio import AsyncAuditLog
from echomq.audit.sync import AuditLog
from echomq.protocol.events import EventType
from echomq.queues.consumer_aio import AsyncConsumerClient
from echomq.queues.consumer_sync import ConsumerClient
from echomq.queues.jobs_aio import AsyncJobs
from echomq.queues.jobs_sync import Jobs
from echomq.queues.lanes_aio import AsyncLanes
from echomq.queues.lanes_sync import Lanes
from echomq.schedules.aio import AsyncSchedules
from echomq.schedules.sync import Schedules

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
