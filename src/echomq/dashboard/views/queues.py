"""The page of one queue: its jobs by state, and its settings."""

import asyncio
from collections.abc import AsyncIterator
from datetime import datetime
from itertools import count
from typing import Final, NamedTuple

from starlette.datastructures import FormData
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from echomq._utils.clock import from_unix_ms
from echomq._utils.redaction import Redactor
from echomq.client import AsyncInspector, ListedJob
from echomq.dashboard.formatting import clip
from echomq.dashboard.job_data import summarize_arguments
from echomq.dashboard.limits import LIMIT_LABELS, describe_limits, limit_params
from echomq.dashboard.web import (
    ActionResult,
    action,
    choice_param,
    get_app,
    read_backlog,
    render,
    text_param,
    url,
)
from echomq.protocol.ids import JobId
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.protocol.states import JobState
from echomq.tasks import JobFilter, LimitOptions

__all__ = ["routes"]

_STATES: Final = ("pending", "active", "scheduled", "dead", "completed")
_PAGE_SIZE: Final = 50


class _Row(NamedTuple):
    """What a listing shows of a job. Searches are cached, so this leaves out the payload and the tracebacks."""

    job_id: JobId
    task: str | None
    lane: str | None
    priority: int | None
    arguments: str
    error: str
    attempts: int
    time: datetime | None
    run_time: float | None


class _Search(NamedTuple):
    rows: tuple[_Row, ...]
    cursor: str | None
    examined: int  # An estimate, valid while the search is incomplete.
    is_complete: bool


async def _queue_page(request: Request) -> Response:
    """List the jobs in one state."""
    queue, params, scans = request.path_params["queue"], request.query_params, request.state.scans
    state, cursor = JobState(choice_param(params, "state", _STATES)), text_param(params, "cursor")
    filters = JobFilter(
        task=text_param(params, "task"),
        lane=text_param(params, "lane"),
        error=text_param(params, "error"),
        group=text_param(params, "group"),
    )
    inspector, jobs = get_app(request).ainspector(), get_app(request).ajobs(queue)
    info, limits, backlog, workers, search = await asyncio.gather(
        inspector.queue_info(queue),
        jobs.get_limits(),
        read_backlog(request, queue),
        request.state.registry.workers(request, queue),
        scans.latest(
            ("jobs", queue, state, cursor, *filters.values()),
            lambda: _search(inspector, request.state.redact, queue, state, cursor=cursor, filters=filters),
        ),
    )
    return render(
        request,
        "queue.html",
        now=info.now,
        queue=queue,
        info=info,
        limits=limits,
        limit_labels=LIMIT_LABELS,
        paused_until=limits.paused_until_ms and from_unix_ms(limits.paused_until_ms),
        backlog=backlog,
        workers=workers,
        state=state,
        filters=filters,
        search=search,
        task_names=sorted({task for worker in workers or () for task in worker.tasks})[:200],
    )


async def _pause_queue(request: Request, _: FormData) -> ActionResult:
    """Stop workers from claiming the queue's jobs."""
    queue = request.path_params["queue"]
    await get_app(request).ajobs(queue).pause()
    return _changed(request, queue, f"Paused queue {queue}. Active jobs keep running.")


async def _resume_queue(request: Request, _: FormData) -> ActionResult:
    """Resume a paused queue."""
    queue = request.path_params["queue"]
    await get_app(request).ajobs(queue).resume()
    return _changed(request, queue, f"Resumed queue {queue}.")


async def _limit_queue(request: Request, form: FormData) -> ActionResult:
    """Set the queue's limits. An empty field removes one."""
    queue, limits = request.path_params["queue"], limit_params(form, LimitOptions.__annotations__)
    await get_app(request).ajobs(queue).set_limits(**limits)
    return _changed(request, queue, f"Queue {queue} now has {describe_limits(limits, otherwise='no limits')}.")


def _changed(request: Request, queue: str, message: str) -> ActionResult:
    return ActionResult(message, url(request, "queue", queue=queue))


async def _search(
    inspector: AsyncInspector, redact: Redactor, queue: str, state: JobState, *, cursor: str | None, filters: JobFilter
) -> AsyncIterator[_Search]:
    """Fill one page. With a filter that few jobs match, that takes many batches."""
    rows: list[_Row] = []
    for batches in count(1):
        listing = await inspector.jobs(queue, state, cursor=cursor, limit=_PAGE_SIZE - len(rows), **filters)
        rows += (_row(job, redact) for job in listing.jobs)
        cursor = listing.cursor
        is_complete = cursor is None or len(rows) >= _PAGE_SIZE
        yield _Search(tuple(rows), cursor, batches * MAX_BATCH_SIZE, is_complete)
        if is_complete:
            return


def _row(listed: ListedJob, redact: Redactor) -> _Row:
    job = listed.record
    last = job.attempts[-1] if job.attempts else None
    has_finished = job.state in (JobState.DEAD, JobState.COMPLETED)
    return _Row(
        job_id=job.job_id,
        task=job.task,
        lane=job.lane and clip(job.lane, 128),
        priority=job.priority,
        arguments=summarize_arguments(job, redact),
        error=clip((job.error or "").strip().partition("\n")[0], 160),
        attempts=job.attempt_count,
        time=job.finished_at if has_finished else listed.due_at or listed.lease_expires_at or job.enqueued_at,
        run_time=None if last is None else (last.finished_at - last.started_at).total_seconds(),
    )


routes = [
    Route("/queues/{queue}", _queue_page, name="queue"),
    action("/queues/{queue}/pause", _pause_queue, name="pause_queue"),
    action("/queues/{queue}/resume", _resume_queue, name="resume_queue"),
    action("/queues/{queue}/limit", _limit_queue, name="limit_queue"),
]
