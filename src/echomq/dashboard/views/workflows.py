"""The list of workflows, the page of one workflow, and the actions on it."""

from http import HTTPStatus
from typing import Final

from starlette.datastructures import FormData
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from echomq._utils.clock import from_unix_ms
from echomq.app import state_of
from echomq.dashboard.formatting import split_error
from echomq.dashboard.graph import draw
from echomq.dashboard.web import (
    ActionResult,
    action,
    choice_param,
    get_app,
    paginate,
    read_each,
    render,
    text_param,
    url,
)
from echomq.features.admin.inspection.inspector_aio import scan_workflow
from echomq.features.workflows.handle import workflow_status
from echomq.features.workflows.queue_aio import AsyncWorkflows
from echomq.protocol.ids import JobId
from echomq.protocol.workflows.records import WorkflowPage, WorkflowState

_PAGE_SIZE: Final = 50
_MAX_QUEUES: Final = 100
_STATES: Final = ("all", *WorkflowState)
_CANCEL_REASON: Final = "requested in the dashboard"


async def _workflows(request: Request) -> Response:
    """List the workflows of all queues or of one, newest first."""
    app, params = get_app(request), request.query_params
    queue, queues = text_param(params, "queue"), await request.state.registry.queues(request)
    state, cursor = choice_param(params, "state", _STATES), text_param(params, "cursor")

    async def read_page(name: str) -> WorkflowPage:
        wanted = None if state == "all" else WorkflowState(state)
        return await app.aworkflows(name).list(state=wanted, cursor=cursor, limit=_PAGE_SIZE)

    pages, unreachable = await read_each(queues[:_MAX_QUEUES] if queue is None else [queue], read_page)
    found = [info for page in pages.values() for info in page.workflows]
    shown = sorted(found, key=lambda info: info.workflow_id, reverse=True)[:_PAGE_SIZE]
    has_more = len(found) > _PAGE_SIZE or any(page.cursor for page in pages.values())
    return render(
        request,
        "workflows.html",
        now=from_unix_ms(await state_of(app).backend.sessions.anow_ms()),
        queue=queue,
        queues=queues,
        is_partial=queue is None and len(queues) > _MAX_QUEUES,
        state=state,
        states=_STATES,
        workflows=[*map(workflow_status, shown)],
        unreachable=unreachable,
        cursor=str(shown[-1].workflow_id) if shown and has_more else None,
    )


async def _workflow(request: Request) -> Response:
    """Show a workflow's progress, its graph and a page of its nodes."""
    app, params, workflow_id = get_app(request), request.query_params, JobId.parse(request.path_params["workflow_id"])
    inspector = app.ainspector()
    if (info := await inspector.workflow(workflow_id, queue=text_param(params, "queue"))) is None:
        message = f"There is no workflow {workflow_id}. It was deleted, or its retention has passed."
        raise HTTPException(HTTPStatus.NOT_FOUND, message)
    client = app.aworkflows(info.queue)
    outline = await request.state.scans.latest(
        ("workflow", info.queue, workflow_id, info.state), lambda: scan_workflow(client, info)
    )
    indexes, next_page = paginate(params, range(info.size), _PAGE_SIZE)
    failed = await client.nodes(workflow_id, info.reported_failures)
    return render(
        request,
        "workflow.html",
        now=from_unix_ms(await state_of(app).backend.sessions.anow_ms()),
        workflow=workflow_status(info),
        cancel_reason=info.cancel_reason,
        failed=failed[0] if failed else None,
        outline=outline,
        drawings={"wide": draw(outline.stages, columns=5), "narrow": draw(outline.stages, columns=2)},
        nodes=[node for node in await client.nodes(workflow_id, indexes) if node.job_id is not None],
        next_page=next_page,
        split_error=split_error,
    )


async def _cancel(request: Request, form: FormData) -> ActionResult:
    """Cancel the unfinished nodes."""
    client, workflow_id = _target(request, form)
    is_done = await client.cancel(workflow_id, _CANCEL_REASON)
    return _result(request, client, "was cancelled" if is_done else "is no longer running", ok=is_done)


async def _retry(request: Request, form: FormData) -> ActionResult:
    """Continue from the failed nodes."""
    client, workflow_id = _target(request, form)
    is_done = await client.retry(workflow_id)
    return _result(request, client, "is running again" if is_done else "is not failed or cancelled", ok=is_done)


async def _delete(request: Request, form: FormData) -> ActionResult:
    """Delete a finished workflow. One that was retried since its page was shown is kept."""
    client, workflow_id = _target(request, form)
    info = await client.get(workflow_id)
    if info is not None and info.state is not WorkflowState.RUNNING and await client.delete(workflow_id):
        return ActionResult(f"Deleted workflow {workflow_id}.", url(request, "workflows"))
    message = f"Nothing was changed: workflow {workflow_id} is running or no longer exists."
    return ActionResult(message, url(request, "workflows"), ok=False)


def _target(request: Request, form: FormData) -> tuple[AsyncWorkflows, JobId]:
    return get_app(request).aworkflows(text_param(form, "queue") or ""), JobId.parse(request.path_params["workflow_id"])


def _result(request: Request, client: AsyncWorkflows, outcome: str, *, ok: bool) -> ActionResult:
    workflow_id = request.path_params["workflow_id"]
    message = f"Workflow {workflow_id} {outcome}." if ok else f"Nothing was changed: workflow {workflow_id} {outcome}."
    return ActionResult(message, url(request, "workflow", workflow_id=workflow_id, queue=client.queue), ok=ok)


routes = [
    Route("/workflows", _workflows, name="workflows"),
    Route("/workflows/{workflow_id}", _workflow, name="workflow"),
    action("/workflows/{workflow_id}/cancel", _cancel, name="cancel_workflow"),
    action("/workflows/{workflow_id}/retry", _retry, name="retry_workflow"),
    action("/workflows/{workflow_id}/delete", _delete, name="delete_workflow"),
]
