"""The dashboard's page of one job, and the actions on that job.

Each action sends a request to the server and gets a verdict. The action turns the verdict into a message for the
operator. The job may have changed since its page was shown, so every action also handles the verdicts that mean that
nothing was done.
"""

from collections.abc import Sequence
from http import HTTPStatus
from typing import Final, NamedTuple

from starlette.concurrency import run_in_threadpool
from starlette.datastructures import FormData
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from echomq._utils.clock import from_unix_ms
from echomq.app import state_of
from echomq.client import AsyncJobs
from echomq.dashboard.formatting import split_error
from echomq.dashboard.forms import checking_fields
from echomq.dashboard.job_data import format_value, job_data, output_data
from echomq.dashboard.web import CANCEL_REASON, ActionResult, action, get_app, int_param, render, text_param, url
from echomq.engine.tasks.progress import decode_progress_data
from echomq.engine.tasks.states import JobState
from echomq.engine.tasks.status import parse_progress
from echomq.errors import COMPENSATED, ServerError, ending_detail, is_expiry
from echomq.features.admin.inspection.queues import JobDetails, redact_errors
from echomq.features.history.record import error_group, has_due_time, is_tombstone, list_attempts, summarize_error
from echomq.features.output.snapshot import StoredOutput
from echomq.features.queue_clients.base_aio import router_of
from echomq.features.steps.rerun import list_starts
from echomq.features.steps.timeline import describe_journal
from echomq.protocol import (
    AlreadyDead,
    Cancelled,
    CancelRequested,
    Compensated,
    Duplicate,
    Gone,
    JournalFull,
    Locked,
    NotDead,
    NotScheduled,
)
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.calls import move_to_front, remove_in_state
from echomq.protocol.jobs.records import (
    BehindBlocked,
    BehindOrdered,
    HasUndos,
    MovedToFront,
    Promoted,
    Removed,
    Reprocessed,
    StateChanged,
)
from echomq.protocol.states import StoredState
from echomq.protocol.steps.records import SignalSent
from echomq.protocol.validation import check_signal_name
from echomq.serialization.durable import signal_from_json
from echomq.serialization.envelope import find_undecrypted
from echomq.serialization.secrets import find_withheld, redactor_for
from echomq.serialization.tags import TypeRegistry

_LOG_PAGE_SIZE: Final = 100
_MAX_LOG_START: Final = 10**9

# Each text completes the sentence "Nothing was changed: job <id> ...".
_NO_EFFECT: Final[dict[type, str]] = {
    Gone: "has completed or was deleted",
    NotDead: "is not dead; it may have been retried already",
    StateChanged: "is not dead; it may have been retried already",
    NotScheduled: "is not delayed or retrying; it may have started already",
    BehindOrdered: "is behind an earlier job with the same ordered key, which has to finish or be cancelled first",
    BehindBlocked: "is behind jobs that already wait for a limit or pause of its task; raise the limit, or resume it",
    HasUndos: "has undos to run; retry it to run those",
    JournalFull: "cannot store more signals",
    AlreadyDead: "is already dead or cancelled",
    Locked: "is locked, is being moved, or is needed by its copy; cancel it if it is running, or try again later",
}


class _LogPage(NamedTuple):
    lines: Sequence[str] = ()
    start: int = 0
    total: int = 0
    size: int = _LOG_PAGE_SIZE


async def _job_page(request: Request) -> Response:
    """Show everything that is known about a job."""
    app, params = get_app(request), request.query_params
    log_start = int_param(params, "log", minimum=0, maximum=_MAX_LOG_START)
    details = await find_job(request, request.path_params["job_id"], text_param(params, "queue"))
    try:
        output, output_error = (
            await state_of(app).backend.aio.stored_output(details.record.queue, details.record.job_id),
            None,
        )
    except ServerError as error:
        output, output_error = StoredOutput(), str(error)
    now = from_unix_ms(await state_of(app).backend.sessions.anow_ms())
    # Decoding and redacting a large job takes too long for the event loop.
    return await run_in_threadpool(_render_job, request, details, output, log_start, now=now, output_error=output_error)


def _render_job(
    request: Request, details: JobDetails, output: StoredOutput, log_start: int | None, **context: object
) -> Response:
    log = _select_log_page(output.log_lines(), log_start)
    redact = redactor_for(details.record.payload, request.state.redact)
    # The error's group and the expiry are derived from the stored error, before `redact_errors` changes it.
    group = error_group(details.record.task, summarize_error(details.record, redact))
    has_expired = is_expiry(details.record.error or "")
    details = redact_errors(details, redact)
    job, progress = details.record, parse_progress(details.status.progress)
    # Leave registered types undecoded, because the redactor cannot look inside the application's objects.
    data = decode_progress_data(details.status.progress, TypeRegistry())
    shows_error = job.state not in (JobState.COMPLETED, JobState.CANCELLED)
    steps, earlier_steps = describe_journal(details.status, redact)
    return render(
        request,
        "job.html",
        status_code=HTTPStatus.OK,
        details=details,
        job=job,
        has_due_time=has_due_time(job),
        is_undecrypted=bool(find_undecrypted(job.payload)),
        has_cleaned_up=details.status.journal.stage == COMPENSATED and not details.status.journal.outstanding,
        group=group,
        error=split_error(job.error) if job.error is not None and shows_error else None,
        attempts=[
            (number, each, each and each.error and split_error(each.error)) for number, each in list_attempts(job)
        ],
        steps=steps,
        # The steps from which the job can be rerun. Leave out any step whose name contains a secret.
        rerun_steps=[
            name
            for name in list_starts(details.status.journal)
            if redact.text(job.task, "step", name) == name and not find_withheld(job.payload)
        ],
        earlier_steps=earlier_steps,
        format_value=format_value,
        has_expired=has_expired,
        is_tombstone=is_tombstone(job),
        cancel_reason=ending_detail(job.error or ""),
        data=[] if is_tombstone(job) else job_data(job, redact),
        fraction=None if progress.fraction is None else min(max(progress.fraction, 0), 1),
        progress_message=redact.text(job.task, "progress", progress.message),
        progress_data=data is not None and format_value(redact.value(job.task, "progress", data)),
        emitted=output_data(job, output, redact),
        has_gap=output.has_gap,
        log=log,
        log_lines=[redact.text(job.task, "log", line) for line in log.lines],
        **context,
    )


async def _retry_job(request: Request, form: FormData) -> ActionResult:
    """Make a dead job pending again."""
    jobs, job_id = _target(request, form)
    verdict = await jobs.reprocess(job_id, force=form.get("force") == "1")
    if isinstance(verdict, Compensated):
        return _no_effect(request, jobs, verdict, "has cleaned up; retry it from its page to go on regardless")
    if isinstance(verdict, Reprocessed):
        return _changed(request, jobs, f"Job {job_id} is queued to run again.")
    if isinstance(verdict, Duplicate):
        return _no_effect(request, jobs, verdict, "was replaced by a rerun, or by a job with the same unique key")
    return _no_effect(request, jobs, verdict)


async def _run_job(request: Request, form: FormData) -> ActionResult:
    """Send a job to the front of its lane. A scheduled job becomes pending first."""
    jobs, job_id = _target(request, form)
    if form.get("state") == JobState.PENDING:
        return await _move_to_front(request, jobs, job_id, text_param(form, "task"))
    verdict = await jobs.promote_now(job_id)
    if isinstance(verdict, Promoted):
        # Ignore this result. The job is now pending, which is a success even if it cannot overtake other jobs.
        await _move_to_front(request, jobs, job_id, task=None)
        return _changed(request, jobs, f"Job {job_id} is queued to run now.")
    return _no_effect(request, jobs, verdict)


async def _move_to_front(request: Request, jobs: AsyncJobs, job_id: JobId, task: str | None) -> ActionResult:
    call = move_to_front(await router_of(jobs).locate_job(job_id), job_id, task=task)
    verdict = await state_of(get_app(request)).backend.aio.runner.run(call)
    if isinstance(verdict, MovedToFront):
        return _changed(request, jobs, f"Sent job {job_id} to the front. Pauses and limits still apply.")
    if isinstance(verdict, StateChanged):
        return _no_effect(request, jobs, verdict, "is no longer pending; it may have started already")
    return _no_effect(request, jobs, verdict)


async def _cancel_job(request: Request, form: FormData) -> ActionResult:
    """Delete a waiting job, or ask the worker to stop an active one."""
    jobs, job_id = _target(request, form)
    verdict = await jobs.cancel(job_id, reason=CANCEL_REASON)
    if isinstance(verdict, Cancelled):
        return _changed(request, jobs, f"Cancelled job {job_id}. It will not run.", state="pending")
    if isinstance(verdict, CancelRequested):
        return _changed(request, jobs, f"Asked the worker to stop job {job_id}. It may still finish and complete.")
    return _no_effect(request, jobs, verdict)


async def _signal_job(request: Request, form: FormData) -> ActionResult:
    """Send a signal whose value is given as JSON."""
    jobs, job_id = _target(request, form)
    with checking_fields() as fields:
        with fields.check("signal", "Signal"):
            name = check_signal_name(text_param(form, "signal") or "")
        with fields.check("signal_value", "Value"):
            value = signal_from_json(str(form.get("signal_value", "")))
    verdict = await jobs.signal(job_id, name, value)
    if isinstance(verdict, SignalSent):
        awaited = " or ".join(verdict.awaited_instead)
        warning = awaited and f" It is waiting for {awaited}, so this one is only kept for a later wait."
        return _changed(request, jobs, f"Sent the signal {name} to job {job_id}.{warning}")
    return _no_effect(request, jobs, verdict)


async def _delete_job(request: Request, form: FormData) -> ActionResult:
    """Delete a dead job. One that was retried since its page was shown is kept."""
    jobs, job_id = _target(request, form)
    keys = await router_of(jobs).locate_job(job_id)
    call = remove_in_state(keys, job_id, StoredState.DEAD, force=form.get("force") == "1")
    verdict = await state_of(get_app(request)).backend.aio.runner.run(call)
    if isinstance(verdict, Removed):
        return _changed(request, jobs, f"Deleted job {job_id}.", state="dead")
    return _no_effect(request, jobs, verdict)


async def find_job(request: Request, job_id: str, queue: str | None) -> JobDetails:
    """Return a job, or answer with a page that says where it has gone."""
    if (details := await get_app(request).ainspector().job(job_id, queue=queue)) is None:
        await request.state.registry.check_queues(request, queue)
        where = "any queue" if queue is None else f"queue {queue}"
        message = f"There is no job {job_id} in {where}. It was deleted, or it completed and is not in the history."
        move = await state_of(get_app(request)).backend.aio.describe_move(JobId.parse(job_id), queue)
        raise HTTPException(HTTPStatus.NOT_FOUND, f"Job {move}." if move else message)
    return details


def _select_log_page(lines: Sequence[str], start: int | None) -> _LogPage:
    """Return the page that begins at `start`, or else the most recent lines."""
    if start is None or start >= len(lines):
        start = max(len(lines) - _LOG_PAGE_SIZE, 0)
    return _LogPage(lines[start : start + _LOG_PAGE_SIZE], start, len(lines))


def _target(request: Request, form: FormData) -> tuple[AsyncJobs, JobId]:
    return get_app(request).ajobs(text_param(form, "queue") or ""), JobId.parse(request.path_params["job_id"])


def _changed(request: Request, jobs: AsyncJobs, message: str, *, state: str | None = None) -> ActionResult:
    """Return to the job's page or, if the job was deleted, to the queue's jobs in `state`."""
    request.state.scans.invalidate(("jobs",))
    if state is not None:
        return ActionResult(message, url(request, "queue", queue=jobs.queue, state=state))
    return ActionResult(message, url(request, "job", job_id=request.path_params["job_id"], queue=jobs.queue))


def _no_effect(request: Request, jobs: AsyncJobs, verdict: object, reason: str = "") -> ActionResult:
    message = f"Nothing was changed: job {request.path_params['job_id']} {reason or _NO_EFFECT[type(verdict)]}."
    return ActionResult(message, _changed(request, jobs, message).next_url, ok=False)


routes = [
    Route("/jobs/{job_id}", _job_page, name="job"),
    action("/jobs/{job_id}/retry", _retry_job, name="retry_job"),
    action("/jobs/{job_id}/run", _run_job, name="run_job"),
    action("/jobs/{job_id}/cancel", _cancel_job, name="cancel_job"),
    action("/jobs/{job_id}/signal", _signal_job, name="signal_job"),
    action("/jobs/{job_id}/delete", _delete_job, name="delete_job"),
]
