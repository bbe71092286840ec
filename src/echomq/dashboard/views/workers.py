"""The workers page."""

from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from echomq._utils.clock import from_unix_ms
from echomq.dashboard.web import get_app, paginate, render, text_param

__all__ = ["routes"]

_WORKERS_PER_PAGE: Final = 50
_MAX_JOBS: Final = 100


async def _workers(request: Request) -> Response:
    """List the worker processes, and the jobs that have been running longest."""
    app, queue = get_app(request), text_param(request.query_params, "queue")
    inspector = app.ainspector()
    all_workers = await inspector.workers(queue)
    rows, next_page = paginate(request.query_params, all_workers, _WORKERS_PER_PAGE)
    jobs = [(job, worker) for worker in all_workers for job in worker.jobs if queue in (None, job.queue)]
    return render(
        request,
        "workers.html",
        now=from_unix_ms(await app.session_manager.anow_ms()),
        queue=queue,
        queues=await inspector.queues(),
        all_workers=all_workers,
        rows=rows,
        next_page=next_page,
        jobs=sorted(jobs, key=lambda pair: pair[0].started_at)[:_MAX_JOBS],
    )


routes = [Route("/workers", _workers, name="workers")]
