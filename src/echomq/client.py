"""Low-level clients for jobs, lanes and schedules.

Get instances from the application, for example with `app.jobs(queue)` or `app.ajobs(queue)`.
"""

from echomq.features.admin.bulk.aio import AsyncBulk
from echomq.features.admin.bulk.sync import Bulk
from echomq.features.admin.inspection.inspector_aio import AsyncInspector
from echomq.features.admin.inspection.inspector_sync import Inspector
from echomq.features.admin.search.results import ListedJob
from echomq.features.admin.workers.control_aio import AsyncWorkers
from echomq.features.admin.workers.control_sync import Workers
from echomq.features.audit.aio import AsyncAuditLog
from echomq.features.audit.sync import AuditLog
from echomq.features.queue_clients.consumer_aio import AsyncConsumerClient
from echomq.features.queue_clients.consumer_sync import ConsumerClient
from echomq.features.queue_clients.jobs_aio import AsyncJobs
from echomq.features.queue_clients.jobs_sync import Jobs
from echomq.features.queue_clients.lanes_aio import AsyncLanes
from echomq.features.queue_clients.lanes_sync import Lanes
from echomq.features.schedules.aio import AsyncSchedules
from echomq.features.schedules.sync import Schedules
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
