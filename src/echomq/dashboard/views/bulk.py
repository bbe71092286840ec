"""The preview and the progress of bulk actions, and the actions on the jobs that are ticked in a list.

A bulk action, such as retrying every job that matches a filter, has three stages in the dashboard. The operator sees a
preview, confirms it, and then watches the action run in the background. The parameter `before` is the time of the
preview, from which the filter's ages count. The form's field `previewed` stands for the jobs that were counted.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Collection, Mapping
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from starlette.datastructures import FormData
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, RedirectResponse, Response
from starlette.routing import Route

from echomq.dashboard.web import (
    CANCEL_REASON,
    SELECTABLE_STATES,
    ActionResult,
    action,
    choice_param,
    get_app,
    get_clients,
    int_param,
    render,
    text_param,
    url,
)
from echomq.engine.tasks.states import JobState
from echomq.features.admin.bulk.selection import (
    BulkAction,
    BulkProgress,
    BulkRequest,
    SeenJob,
    parse_selection,
)
from echomq.features.admin.search.filters import JobFilter, fix_window
from echomq.features.history.lookup_aio import find_job
from echomq.features.history.record import summarize_error
from echomq.protocol.ids import JobId
from echomq.protocol.keys import check_queue
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.protocol.validation import MAX_TIMESTAMP_MS

# Two pages of jobs, because a job stays ticked when newer jobs push it off the page.
_MAX_SELECTED: Final = 100
_PREVIEW_PARAMS: Final = ("action", "q", "to", "from_step", "allow_ambiguous", "force")
_SEEN: Final = re.compile(r"(?P<state>[a-z_]+):(?P<finished_at_ms>[0-9]{1,15}):(?P<queue>.+)")


class _Preview(NamedTuple):
    progress: BulkProgress
    fingerprints: bytes | None

    @property
    def is_complete(self) -> bool:
        return self.fingerprints is not None


async def _preview_page(request: Request) -> Response:
    """Show which jobs an action would change, and ask for confirmation."""
    params = request.query_params
    bulk = _parse_request(request, params)
    # The search of an erasure also matches hidden values. Its count would let a read-only user test a guess of a
    # secret.
    if bulk.action is BulkAction.ERASE and request.state.read_only:
        raise HTTPException(HTTPStatus.FORBIDDEN, "You have read-only access to this dashboard.")
    if bulk.filter is not None:
        await request.state.registry.check_queues(request, *bulk.filter.queues)
    # Redirect to a URL that contains the current time, which is part of the preview's cache key. A new visit then
    # counts the jobs again, while the page's own refreshes reuse the count.
    if not (before := text_param(params, "before")):
        given = {name: params.get(name) for name in _PREVIEW_PARAMS}
        target = url(request, "bulk_preview", **given, before=await request.state.bulk_runs.now_ms())
        return RedirectResponse(target, HTTPStatus.SEE_OTHER)

    async def scan() -> AsyncIterator[_Preview]:
        async for progress, fingerprints in get_clients(request).bulk_runner().preview(bulk):
            preview = _Preview(progress, fingerprints)
            # Skip the first partial results, so that a small preview is complete within the first request.
            if preview.is_complete or progress.scanned >= MAX_BATCH_SIZE:
                yield preview

    run, is_move = await request.state.bulk_runs.latest(), bulk.action is BulkAction.MOVE
    key = ("bulk", bulk.action, str(bulk.jobs), bulk.to, bulk.from_step, bulk.allow_ambiguous, bulk.force, before)
    preview, may_act = None, not request.state.read_only
    if not is_move or bulk.to is not None:
        preview = await request.state.scans.latest(key, scan, is_urgent=may_act)
    queues = await request.state.registry.queues(request) if is_move else []
    previewed, count = None, preview.progress.selected if preview else 0
    if preview and preview.fingerprints and may_act and not (run and run.is_running):
        previewed, count = await request.state.bulk_runs.save_preview(preview.fingerprints)
    return render(
        request,
        "bulk_preview.html",
        bulk=bulk,
        preview=preview,
        previewed=previewed,
        count=count,
        run=run,
        queues=queues,
        summarize_error=partial(summarize_error, redactor=request.state.redact),
    )


async def _run_page(request: Request) -> Response:
    """Show the progress or the result of the latest action."""
    return render(request, "bulk.html", run=await request.state.bulk_runs.latest())


async def _start(request: Request, form: FormData) -> ActionResult:
    """Start the action that a preview has shown."""
    bulk = _parse_request(request, form)
    if not form.get("previewed") or (bulk.action is BulkAction.MOVE and bulk.to is None):
        raise HTTPException(HTTPStatus.BAD_REQUEST, "The form is incomplete. Start bulk actions from their preview.")
    if (previewed := await request.state.bulk_runs.load_preview(str(form["previewed"]))) is None:
        again = url(request, "bulk_preview", **{name: form.get(name) for name in _PREVIEW_PARAMS})
        return ActionResult("Nothing was changed: the preview has expired. Check this new preview.", again, ok=False)
    if await request.state.bulk_runs.start(replace(bulk, previewed=previewed)):
        return ActionResult("Started the bulk action. It continues if you leave this page.", url(request, "bulk"))
    return ActionResult("Another bulk action is running. Wait for it, or stop it.", url(request, "bulk"), ok=False)


async def _stop(request: Request, form: FormData) -> ActionResult:
    """Ask the running action to stop."""
    if await request.state.bulk_runs.stop(text_param(form, "run") or ""):
        return ActionResult("Stopping the bulk action.", url(request, "bulk"))
    return ActionResult("Nothing was changed: the bulk action has already ended.", url(request, "bulk"), ok=False)


async def _change_selected(request: Request, form: FormData) -> ActionResult:
    """Retry, cancel or delete the ticked jobs. They are few, so this does not run in the background."""
    chosen = BulkAction(choice_param(form, "action", SELECTABLE_STATES))
    seen = _parse_selected(form, SELECTABLE_STATES[chosen])
    bulk = BulkRequest(action=chosen, jobs=tuple(seen), seen=seen, reason=CANCEL_REASON)
    try:
        result = await get_clients(request).bulk_runner().apply(bulk)
    finally:
        request.state.scans.invalidate(("jobs",))
    message = f"{result.summary}."
    if result.skipped:
        message += f" Skipped {sum(result.skipped.values())} of {len(seen)}: {'; '.join(result.describe_skipped())}."
    return ActionResult(message, url(request, "jobs"), ok=result.changed > 0)


async def _list_gone(request: Request) -> Response:
    """List the ticked jobs that are no longer as they were seen. The page asks about those that it does not show."""
    seen = _parse_selected(request.query_params, list(JobState))

    async def is_gone(job_id: JobId) -> bool:
        job = await find_job(get_app(request).ajobs(seen[job_id].queue), job_id)
        return job is None or SeenJob.from_record(job) != seen[job_id]

    verdicts = await asyncio.gather(*map(is_gone, seen))
    return JSONResponse([str(job_id) for job_id, gone in zip(seen, verdicts, strict=True) if gone])


def _parse_selected(form: Mapping[str, Any], states: Collection[JobState]) -> dict[JobId, SeenJob]:
    """Return the ticked jobs, each as the operator saw it in the list.

    The field `jobs` lists the ids. The field `seen` has one word for each id, such as `pending:0:mail`: the job's
    state, its finish time in Unix milliseconds, and its queue.
    """
    job_ids, words = str(form.get("jobs", "")).split(), str(form.get("seen", "")).split()
    if not 1 <= len(job_ids) <= _MAX_SELECTED:
        message = f"Select 1 to {_MAX_SELECTED} jobs. To change more, search for them and use a button above the list."
        raise HTTPException(HTTPStatus.BAD_REQUEST, message)
    matches = [match for match in map(_SEEN.fullmatch, words) if match and match["state"] in states]
    if not len(job_ids) == len(words) == len(matches):
        raise HTTPException(HTTPStatus.BAD_REQUEST, "The action does not suit these jobs. Select them again.")
    return {
        JobId.parse(job_id): SeenJob(check_queue(seen["queue"]), JobState(seen["state"]), int(seen["finished_at_ms"]))
        for job_id, seen in zip(job_ids, matches, strict=True)
    }


def _parse_request(request: Request, params: Mapping[str, Any]) -> BulkRequest:
    chosen = BulkAction(choice_param(params, "action", list(BulkAction)))
    from_step = text_param(params, "from_step") if chosen is BulkAction.RERUN else None
    jobs = parse_selection(chosen, text_param(params, "q") or "", from_step)
    before_ms = int_param(params, "before", minimum=0, maximum=MAX_TIMESTAMP_MS)
    if isinstance(jobs, JobFilter) and before_ms is not None:  # Ages count from the preview, not from the confirmation.
        jobs = fix_window(jobs, before_ms)
    return BulkRequest(
        action=chosen,
        jobs=jobs,
        to=text_param(params, "to") if chosen is BulkAction.MOVE else None,
        reason=CANCEL_REASON if chosen is BulkAction.CANCEL else "",
        reset_attempts=text_param(params, "reset_attempts") is not None,
        force=chosen is BulkAction.REMOVE and text_param(params, "force") is not None,
        from_step=from_step,
        allow_ambiguous=text_param(params, "allow_ambiguous") is not None,
        redactor=request.state.redact,
    )


routes = [
    Route("/bulk", _run_page, name="bulk"),
    Route("/bulk/preview", _preview_page, name="bulk_preview"),
    Route("/bulk/gone", _list_gone, name="gone_jobs"),
    action("/bulk/start", _start, name="start_bulk"),
    action("/bulk/stop", _stop, name="stop_bulk"),
    action("/bulk/selected", _change_selected, name="change_selected_jobs"),
]
