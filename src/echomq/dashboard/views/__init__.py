"""The dashboard's pages. Each module exports its `routes`."""

from echomq.dashboard.views import (
    audit,
    bulk,
    jobs,
    lanes,
    overview,
    queues,
    schedules,
    search,
    tasks,
    workers,
    workflows,
)

__all__ = ["routes"]

routes = [
    *overview.routes,
    *tasks.routes,
    *workers.routes,
    *schedules.routes,
    *workflows.routes,
    *audit.routes,
    *bulk.routes,
    *queues.routes,
    *lanes.routes,
    *jobs.routes,
    *search.routes,
]
