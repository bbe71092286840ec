"""Dead jobs grouped by error, and bulk retry and deletion."""

from collections.abc import AsyncIterator
from datetime import datetime
from http import HTTPStatus
from typing import Final, Literal, NamedTuple

from starlette.datastructures import FormData
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from echomq.client import AsyncInspector, DeadGroup, DeadSummary
from echomq.dashboard.bulk import BulkRun
from echomq.dashboard.formatting import clip
from echomq.dashboard.web import (
    ActionResult,
    action,
    choice_param,
    get_app,
    int_param,
    paginate,
    read_each,
    render,
    text_param,
    url,
)
from echomq.errors import CANCELLED, EXPIRED, parse_dead_reason
from echomq.protocol.validation import MAX_TIMESTAMP_MS

__all__ = ["routes"]

_PAGE_SIZE: Final = 50
_MAX_PREVIEWED_GROUPS: Final = 10


class _DeadScan(NamedTuple):
    summary: DeadSummary
    started_at: datetime

    @property
    def is_complete(self) -> bool:
        return self.summary.is_complete


class _DeadQueue(NamedTuple):
    summary: DeadSummary
    counted_at: datetime
    run: BulkRun | None
    scheduled: int


async def _dead_page(request: Request) -> Response:
    """List the error groups of one or all queues, largest first."""
    selected = text_param(request.query_params, "queue")
    names = await request.state.registry.queues(request)
    shown = names if selected is None else [selected]
    queues, unreachable = await read_each(shown, lambda queue: _read(request, queue))
    groups = [(queue, group) for queue, found in queues.items() for group in found.summary.groups]
    groups.sort(key=lambda item: item[1].count, reverse=True)
    page, next_page = paginate(request.query_params, groups, _PAGE_SIZE)
    return render(
        request,
        "dead.html",
        queue_names=sorted({*names, *queues}),
        selected=selected,
        queues=queues,
        unreachable=unreachable,
        groups=page,
        next_page=next_page,
        total=sum(found.summary.total for found in queues.values()),
        scanned=sum(found.summary.scanned for found in queues.values()),
        grouped=sum(group.count for _, group in groups),
        is_complete=all(found.summary.is_complete for found in queues.values()),
        is_retryable=_is_retryable,
    )


async def _preview_page(request: Request) -> Response:
    """Show which jobs a bulk operation would change, and ask for confirmation."""
    queue, params = request.path_params["queue"], request.query_params
    operation, key = choice_param(params, "operation", ("retry", "delete")), text_param(params, "group")
    info = await get_app(request).ainspector().queue_info(queue)
    summary, counted_at, run, _ = await _read(request, queue)
    groups = [group for group in summary.groups if key in (None, group.key)]
    skipped = [group for group in groups if operation == "retry" and not _is_retryable(group, is_chosen=bool(key))]
    skipped_count = sum(group.count for group in skipped)
    return render(
        request,
        "bulk_preview.html",
        now=info.now,
        queue=queue,
        operation=operation,
        key=key,
        groups=[group for group in groups if group not in skipped][:_MAX_PREVIEWED_GROUPS],
        count=max((sum(group.count for group in groups) if key else info.dead) - skipped_count, 0),
        skipped=skipped_count,
        summary=summary,
        run=run,
        # A group's count may be cached, and jobs that died since then were not shown.
        before_ms=round((counted_at if key else info.now).timestamp() * 1000),
    )


async def _retry_dead(request: Request, form: FormData) -> ActionResult:
    """Start retrying a group, or all of a queue's dead jobs."""
    return await _start(request, form, "retry")


async def _delete_dead(request: Request, form: FormData) -> ActionResult:
    """Start deleting a group, or all of a queue's dead jobs."""
    return await _start(request, form, "delete")


async def _stop_bulk(request: Request, form: FormData) -> ActionResult:
    """Ask a bulk operation to stop."""
    queue = request.path_params["queue"]
    next_url = url(request, "dead", queue=queue)
    if await request.state.bulk_runs.stop(queue, text_param(form, "run") or ""):
        return ActionResult(f"Stopping the bulk operation in queue {queue}.", next_url)
    return ActionResult("Nothing was changed: the bulk operation has already ended.", next_url, ok=False)


async def _read(request: Request, queue: str) -> _DeadQueue:
    run = await request.state.bulk_runs.latest(queue)  # First, because the end of a run invalidates the summary.
    inspector = get_app(request).ainspector()
    scan = await request.state.scans.latest(("dead", queue), lambda: _scan(inspector, queue))
    return _DeadQueue(scan.summary, scan.started_at, run, (await inspector.queue_info(queue)).scheduled)


async def _scan(inspector: AsyncInspector, queue: str) -> AsyncIterator[_DeadScan]:
    started_at = (await inspector.queue_info(queue)).now
    async for summary in inspector.scan_dead(queue):
        yield _DeadScan(summary, started_at)


async def _start(request: Request, form: FormData, operation: Literal["retry", "delete"]) -> ActionResult:
    queue, key = request.path_params["queue"], text_param(form, "group")
    if (before_ms := int_param(form, "before", minimum=0, maximum=MAX_TIMESTAMP_MS)) is None:
        raise HTTPException(HTTPStatus.BAD_REQUEST, "before is required. Start bulk operations from their preview.")
    description = "All dead jobs"
    if key is not None:
        groups = (await _read(request, queue)).summary.groups
        description = next((_describe(group) for group in groups if group.key == key), "One error group")
    run = BulkRun(
        operation=operation,
        description=description,
        group=key,
        before_ms=before_ms,
        reset_attempts=text_param(form, "reset_attempts") is not None,
    )
    next_url = url(request, "dead", queue=queue)
    if await request.state.bulk_runs.start(queue, run):
        verb = "retrying" if operation == "retry" else "deleting"
        return ActionResult(f"Started {verb} dead jobs in queue {queue}. This continues if you leave.", next_url)
    return ActionResult(f"Queue {queue} already has a bulk operation. Wait for it, or stop it.", next_url, ok=False)


def _describe(group: DeadGroup) -> str:
    error = ": ".join(filter(None, (group.error_type, group.message))) or "No error message"
    return clip(error if group.task is None else f"{group.task} · {error}")


def _is_retryable(group: DeadGroup, *, is_chosen: bool = True) -> bool:
    """Expired jobs would only expire again, and cancelled ones are retried only if their group is chosen."""
    reason = None if group.error_type else parse_dead_reason(group.message)
    return reason is None or reason.kind not in ((EXPIRED,) if is_chosen else (EXPIRED, CANCELLED))


routes = [
    Route("/dead", _dead_page, name="dead"),
    Route("/queues/{queue}/dead/preview", _preview_page, name="bulk_preview"),
    action("/queues/{queue}/dead/retry", _retry_dead, name="retry_dead"),
    action("/queues/{queue}/dead/delete", _delete_dead, name="delete_dead"),
    action("/queues/{queue}/dead/stop", _stop_bulk, name="stop_bulk"),
]
