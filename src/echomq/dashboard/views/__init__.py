"""The dashboard's pages. Each module exports its `routes`."""

from echomq.dashboard.views import (
    audit,
    bulk,
    jobs,
    keys,
    lanes,
    memory,
    overview,
    queues,
    schedules,
    search,
    suggestions,
    tasks,
    workers,
    workflows,
)

__all__ = ["routes"]

routes = [
    *overview.routes,
    *tasks.routes,
    *memory.routes,
    *workers.routes,
    *schedules.routes,
    *workflows.routes,
    *audit.routes,
    *bulk.routes,
    *queues.routes,
    *lanes.routes,
    *keys.routes,
    *jobs.routes,
    *search.routes,
    *suggestions.routes,
]
