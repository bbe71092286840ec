"""The dashboard's page on the server memory that finished work takes, and the action that frees it.

Each queue keeps several kinds of record about finished jobs, such as results and the history. `_LABELS` lists them.
"""

from typing import Final, cast

from starlette.datastructures import FormData
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from echomq.dashboard.web import ActionResult, action, choice_param, get_app, paginate, read_each, render, url
from echomq.protocol.retention.records import RetainedKind

_QUEUES_PER_PAGE: Final = 50
_LABELS: Final = {
    "history": "History",
    "charts": "Charts",
    "workflows": "Completed workflows",
    "output": "Job output",
    "results": "Results",
    "dead": "Dead jobs and failed workflows",
}


async def _memory(request: Request) -> Response:
    """List each queue's kinds of record, largest first."""
    queues, next_page = paginate(request.query_params, await request.state.registry.queues(request), _QUEUES_PER_PAGE)
    by_queue, unreachable = await read_each(queues, get_app(request).ainspector().memory)
    rows = [
        (size, queue, kind)
        for queue, memory in by_queue.items()
        for kind, size in memory.sizes.items()
        if size or (kind == "dead" and memory.failed_ms)
    ]
    return render(
        request,
        "memory.html",
        rows=sorted(rows, reverse=True),
        by_queue=by_queue,
        budget=max((memory.budget or 0 for memory in by_queue.values()), default=0),
        labels=_LABELS,
        unreachable=unreachable,
        next_page=next_page,
    )


async def _free(request: Request, form: FormData) -> ActionResult:
    """Drop one kind of record from a queue."""
    queue, kind = request.path_params["queue"], choice_param(form, "kind", _LABELS)
    await get_app(request).ajobs(queue).free_memory(cast("RetainedKind", kind))
    return ActionResult(f"Deleted the {_LABELS[kind].lower()} of queue {queue}.", url(request, "memory"))


routes = [Route("/memory", _memory, name="memory"), action("/queues/{queue}/free", _free, name="free_memory")]
