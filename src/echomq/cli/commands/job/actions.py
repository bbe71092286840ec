"""The `echomq job` commands that change one job, several, or all that match a filter.

Most command lines go through `_apply`, which finds the jobs, asks for confirmation and then changes them. When `retry`,
`cancel` or `remove` is given a single job id, a `_*_one` function handles it instead, and explains exactly why the job
could not be changed.

A *durable step* is a part of a task whose result is recorded so that a retry skips it, and an *undo* reverses such a
step.
"""

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Annotated, Any, Final, assert_never

import typer

from echomq._redaction import Redactor
from echomq._utils.errors import InvalidIdError
from echomq._utils.text import pluralize
from echomq.app import EchoMQ, state_of
from echomq.cli.base import command
from echomq.cli.commands.job.common import find_job, get_state, group, has_completed, locate, resolve_target
from echomq.cli.exit_codes import CommandError
from echomq.cli.filters import is_condition, parse_filter
from echomq.cli.lookup import job_not_found, open_app, warn_if_queue_unknown
from echomq.cli.options import JsonOption, NamespaceOption, UrlOption, YesOption
from echomq.cli.output import Record, confirm, notice, print_record, progress_bar
from echomq.engine.tasks.states import JobState
from echomq.errors import ValidationError
from echomq.features.admin.bulk.selection import BulkAction, BulkPhase, BulkProgress, BulkRequest, parse_selection
from echomq.features.admin.inspection.queues import redact_errors
from echomq.features.admin.search.filters import JobFilter
from echomq.features.queue_clients.advance_sync import apply_change
from echomq.features.queue_clients.base_sync import router_of
from echomq.features.queue_clients.jobs_sync import Jobs
from echomq.protocol import (
    AlreadyDead,
    Cancelled,
    CancelRequested,
    Compensated,
    Duplicate,
    Finished,
    Gone,
    Locked,
    NotInLane,
)
from echomq.protocol.ids import JobId
from echomq.protocol.jobs.records import Promoted, Reprocessed
from echomq.protocol.lanes.records import Reassigned
from echomq.serialization.celery_calls import is_celery_id

_Selection = Annotated[
    list[str],
    typer.Argument(metavar="JOBS...", help="Job ids, or a filter as in `echomq job list`, such as `mail retrying`."),
]
_LimitOption = Annotated[int | None, typer.Option(min=1, help="Change at most this many jobs, oldest first.")]
_DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Only count the jobs.")]

_PROMPTS: Final = {
    BulkAction.RUN: "run {jobs} now",
    BulkAction.RETRY: "retry {jobs}",
    BulkAction.RERUN: "run {jobs} again",
    BulkAction.CANCEL: "cancel {jobs}",
    BulkAction.REMOVE: "delete {jobs}",
    BulkAction.ERASE: "erase {jobs}",
    BulkAction.MOVE: "move {jobs} to queue {to}",
}


@command(group, examples=["echomq job run JOB0NgWefAEJfs", "echomq job run mail retrying error:TimeoutError"])
def run(
    jobs: _Selection,
    *,
    limit: _LimitOption = None,
    dry_run: _DryRunOption = False,
    yes: YesOption = False,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Run waiting jobs now, or send them to the front of their lane.

    A filter only selects pending jobs if it names that state. Pauses, limits and ordered keys still apply.
    """
    with open_app(url, namespace) as app:
        _apply(app, BulkAction.RUN, jobs, limit=limit, dry_run=dry_run, yes=yes, json=json)


@command(group, examples=["echomq job retry JOB0NgWefAEJfs", "echomq job retry mail dead error:Timeout max_age:2h"])
def retry(
    jobs: _Selection,
    *,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Also retry jobs that have cleaned up after themselves, and expired ones if the filter has an error.",
        ),
    ] = False,
    reset_attempts: Annotated[
        bool, typer.Option("--reset-attempts", help="Restore the full number of attempts of dead jobs.")
    ] = False,
    limit: _LimitOption = None,
    dry_run: _DryRunOption = False,
    yes: YesOption = False,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Retry dead jobs, and run retrying ones now.

    Without --reset-attempts, a job that has exhausted its attempts gets one more. A filter skips expired jobs, and
    cancelled ones unless it names the state `cancelled`.
    """
    with open_app(url, namespace) as app:
        if _is_one_job(jobs) and not dry_run:
            print_record(_retry_one(app, *locate(app, jobs), reset_attempts=reset_attempts, force=force), json=json)
        else:
            options = {"force": force, "reset_attempts": reset_attempts}
            _apply(app, BulkAction.RETRY, jobs, limit=limit, dry_run=dry_run, yes=yes, json=json, **options)


@command(
    group,
    examples=[
        "echomq job rerun mail release:v42 --dry-run",
        "echomq job rerun JOB0NgWefAEJfs --from-step quote",
    ],
)
def rerun(
    jobs: _Selection,
    *,
    from_step: Annotated[
        str | None, typer.Option(metavar="NAME", help="Keep the durable steps before this one, and run the rest.")
    ] = None,
    allow_ambiguous: Annotated[
        bool,
        typer.Option(
            "--allow-ambiguous", help="Also run jobs with a crash, a checkpoint, or concurrent or renamed steps."
        ),
    ] = False,
    force: Annotated[bool, typer.Option("--force", help="Also run the jobs whose copies have completed.")] = False,
    limit: Annotated[int | None, typer.Option(min=1, help="Run at most this many jobs, newest first.")] = None,
    dry_run: _DryRunOption = False,
    yes: YesOption = False,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Run completed jobs again as copies, or durable jobs from one of their steps.

    With --from-step, the command first lists the steps that will run again, and a filter selects dead jobs unless it
    names a state. A job that already has a copy is skipped, so you can repeat the command.
    """
    with open_app(url, namespace) as app:
        options = {"from_step": from_step, "allow_ambiguous": allow_ambiguous, "force": force}
        _apply(app, BulkAction.RERUN, jobs, limit=limit, dry_run=dry_run, yes=yes, json=json, **options)


@command(group, examples=["echomq job cancel JOB0NgWefAEJfs", "echomq job cancel tag:order:7 --reason 'sold out'"])
def cancel(
    jobs: _Selection,
    *,
    reason: Annotated[str, typer.Option(help="Reason to record in the job's error.", show_default=False)] = "",
    limit: _LimitOption = None,
    dry_run: _DryRunOption = False,
    yes: YesOption = False,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Cancel jobs.

    A waiting job is cancelled at once, and an active one when its worker has stopped it. An active job that
    finishes anyway is completed. A job with durable steps is cancelled after a worker has run its undos.
    """
    with open_app(url, namespace) as app:
        if _is_one_job(jobs) and not dry_run:
            _cancel_one(app, *locate(app, jobs), reason=reason, json=json)
        else:
            _apply(app, BulkAction.CANCEL, jobs, limit=limit, dry_run=dry_run, yes=yes, json=json, reason=reason)


@command(group, examples=["echomq job remove JOB0NgWefAEJfs", "echomq job remove mail dead min_age:7d --yes"])
def remove(
    jobs: _Selection,
    *,
    force: Annotated[bool, typer.Option("--force", help="Also delete jobs that still have undos to run.")] = False,
    limit: _LimitOption = None,
    dry_run: _DryRunOption = False,
    yes: YesOption = False,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Delete jobs with their output.

    A filter that names no state only selects dead jobs. To stop an active job promptly, use `echomq job cancel`
    instead. A completed job stays in the history, unless you use `echomq job erase`.
    """
    with open_app(url, namespace) as app:
        if _is_one_job(jobs) and not dry_run:
            _remove_one(app, *locate(app, jobs), force=force, yes=yes, json=json)
        else:
            _apply(app, BulkAction.REMOVE, jobs, limit=limit, dry_run=dry_run, yes=yes, json=json, force=force)


@command(group, examples=["echomq job erase lane:acme", "echomq job erase contains:ada@example.com --dry-run"])
def erase(
    jobs: _Selection,
    *,
    dry_run: _DryRunOption = False,
    yes: YesOption = False,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Delete jobs in any state, and their data wherever it is stored.

    That includes results, output, the history, tags and workflows. The command reports what it cannot reach, and fails
    if it has to leave a matching job, such as one that is running. You can repeat it at any time.
    """
    with open_app(url, namespace) as app:
        _apply(app, BulkAction.ERASE, jobs, dry_run=dry_run, yes=yes, json=json)


@command(group, examples=["echomq job move JOB0NgWefAEJfs --to-lane acme", "echomq job move mail lane:acme --to slow"])
def move(
    jobs: _Selection,
    *,
    to: Annotated[str | None, typer.Option(metavar="QUEUE", help="The queue that receives the jobs.")] = None,
    to_lane: Annotated[str | None, typer.Option(metavar="LANE", help="The new lane of one pending job.")] = None,
    limit: _LimitOption = None,
    dry_run: _DryRunOption = False,
    yes: YesOption = False,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Move waiting and dead jobs to another queue, or one pending job from its lane to another.

    In another queue, they get new ids and keep their state, lane, attempts and output. If the command is interrupted,
    run it again: until then, some of the jobs may be dead.

    Jobs that have begun durable steps are skipped, as are those with a workflow, schedule, limit or unique key. Keep a
    worker on the old queue until they have finished, and retry the dead ones there.
    """
    with open_app(url, namespace) as app:
        if to is not None and to_lane is None:
            warn_if_queue_unknown(app, to)
            _apply(app, BulkAction.MOVE, jobs, limit=limit, dry_run=dry_run, yes=yes, json=json, to=to)
        elif to is None and to_lane is not None and _is_one_job(jobs) and not dry_run:
            _move_to_lane(app, *locate(app, jobs), to_lane, json=json)
        else:
            raise ValidationError("specify either --to, or --to-lane with one job id and without --dry-run")


def _is_id(text: str) -> bool:
    try:
        JobId.parse(text)
    except InvalidIdError:
        return is_celery_id(text)
    return True


def _is_one_job(arguments: Sequence[str]) -> bool:
    """Return whether the arguments are `ID` or `QUEUE ID`."""
    return [*map(_is_id, arguments)] in ([True], [False, True]) and not is_condition(arguments[0])


def _select(
    app: EchoMQ, action: BulkAction, arguments: Sequence[str], from_step: str | None
) -> JobFilter | tuple[JobId, ...]:
    """Parse `[QUEUE] ID...` or a filter."""
    ids = [text for text in arguments if _is_id(text)]
    if not ids:
        return parse_selection(action, parse_filter(arguments), from_step)
    queue = [] if _is_id(arguments[0]) or is_condition(arguments[0]) else [arguments[0]]
    if [*queue, *ids] != list(arguments):
        raise ValidationError("specify either job ids or a filter, such as `mail dead task:shop.welcome`")
    # An erasure does not look the ids up, because a job that is already deleted can have left data behind.
    if action is BulkAction.ERASE:
        # Each retry of a Celery task is another job with the same Celery id, so use a filter that finds them all.
        if len(ids) == 1 and is_celery_id(ids[0]):
            return JobFilter(queues=queue, external_id=ids[0])
        return parse_selection(action, ids)
    found = [find_job(app, *resolve_target(app, [*queue, text])) for text in ids]
    return parse_selection(action, [details.record.job_id for details in found])


def _apply(
    app: EchoMQ, action: BulkAction, arguments: Sequence[str], *, dry_run: bool, yes: bool, json: bool, **options: Any
) -> None:
    """Count the jobs, confirm, change them and print the result."""
    request = BulkRequest(action=action, jobs=_select(app, action, arguments, options.get("from_step")), **options)
    with ExitStack() as bar:
        report = bar.enter_context(progress_bar("Finding jobs"))

        def show(progress: BulkProgress) -> None:
            nonlocal report
            if progress.phase is BulkPhase.FOUND:
                bar.close()
                for note in progress.notes:
                    notice(note)
                report = bar.enter_context(progress_bar("Changing jobs"))
                return
            is_changing = progress.phase is BulkPhase.CHANGING
            report(*((progress.processed, progress.selected) if is_changing else (progress.scanned, progress.total)))

        def ask(found: BulkProgress) -> bool:
            nonlocal report
            # Changing one job by its id needs no prompt, unless it is an erasure or there are notes to read first.
            is_routine = _is_one_job(arguments) and action is not BulkAction.ERASE and not found.notes
            bar.close()
            confirm(_describe(request, found), yes=is_routine)
            report = bar.enter_context(progress_bar("Checking jobs"))
            return True

        # With --yes, nobody keeps the action waiting, so the jobs need not be checked again.
        runner = state_of(app).backend.sync.bulk_runner()
        result = runner.apply(request, dry_run=dry_run, confirm=None if yes else ask, on_progress=show)
    _print_result(app, request, result, dry_run=dry_run, json=json)
    if action is BulkAction.RUN and result.changed and _is_one_job(arguments):
        job = result.samples[0].record
        # A pause or a limit may still keep the job from running. If so, tell the user why.
        if details := app.inspector().job(job.job_id, queue=job.queue):
            for reason in redact_errors(details, Redactor()).reasons:
                notice(reason.message)


def _to_record(request: BulkRequest, result: BulkProgress, *, dry_run: bool, json: bool) -> Record:
    record: Record = {"selected": result.selected, "changed": None if dry_run else result.changed}
    if result.stop_requested:
        record = record | {"stop_requested": result.stop_requested}
    if (request.action is BulkAction.ERASE or request.from_step) and json:
        record = record | {"notes": list(result.notes)}
    if request.from_step and json:
        record = record | {"copies": {str(job_id): str(copy_id) for job_id, copy_id in result.copies.items()}}
    elif not json and len(result.copies) == 1:
        record = record | {"copy": str(*result.copies.values())}
    if result.window:
        record = record | {"window": result.window}
    return record


def _print_result(app: EchoMQ, request: BulkRequest, result: BulkProgress, *, dry_run: bool, json: bool) -> None:
    erases = request.action is BulkAction.ERASE
    skipped = ", ".join(result.describe_skipped())
    record = _to_record(request, result, dry_run=dry_run, json=json)
    print_record(record | {"skipped": result.skipped if json else skipped or None}, json=json)
    if result.stop_requested:
        jobs = pluralize(result.stop_requested, "job")
        notice(f"requested a stop of {jobs}; each is cancelled once it has stopped, unless it finishes first")
    if result.window:
        notice(f"ages move with the clock; to act on the period that was counted, replace them with `{result.window}`")
    # If the user named jobs by id, a skipped job fails the command. With a filter, skipped jobs are expected. The
    # exceptions are any job that an erasure has left, and a job that this command could not decrypt.
    is_incomplete = bool(result.skipped) if erases else "encrypted" in result.skipped
    if not isinstance(request.jobs, JobFilter) or (is_incomplete and not dry_run):
        # A job that is already in the target queue of a move is not a failure.
        if result.skipped.keys() - {"same_queue"}:
            raise CommandError(f"not every job could be changed: {skipped}")
    elif not result.selected:
        for queue in request.jobs.queues:
            warn_if_queue_unknown(app, queue)


def _describe(request: BulkRequest, found: BulkProgress) -> str:
    jobs = pluralize(found.selected, "job")
    if isinstance(request.jobs, JobFilter):
        jobs += f" matching `{request.jobs}`"
    step = f" from step {request.from_step}" if request.from_step else ""
    skipping = f" (skipping {', '.join(found.describe_skipped())})" if found.skipped else ""
    return _PROMPTS[request.action].format(jobs=jobs, to=request.to) + step + skipping


def _retry_one(app: EchoMQ, jobs: Jobs, job_id: JobId, *, reset_attempts: bool, force: bool) -> Record:
    is_retrying = get_state(jobs, job_id) is JobState.RETRYING
    verdict = (
        jobs.promote_now(job_id) if is_retrying else jobs.reprocess(job_id, reset_attempts=reset_attempts, force=force)
    )
    if isinstance(verdict, Gone) and get_state(jobs, job_id) is JobState.CANCELLED:
        raise CommandError(f"job {job_id} was cancelled while waiting, which deleted its arguments; enqueue it again")
    if isinstance(verdict, Gone) and not has_completed(jobs, job_id):
        raise job_not_found(app, jobs.queue, job_id)
    if isinstance(verdict, Compensated):
        raise CommandError(
            f"job {job_id} has cleaned up, and a retry would not repeat the undone steps, such as a refunded charge;"
            " enqueue the task again to start over, or pass --force to continue without them"
        )
    if isinstance(verdict, Duplicate):
        raise CommandError(
            f"job {job_id} was replaced by a rerun, or by a job with the same unique key; see `echomq job why {job_id}`"
        )
    if isinstance(verdict, Locked):
        raise CommandError(f"job {job_id} is being moved; if its queue has no worker, repeat `echomq job move`")
    if not isinstance(verdict, Promoted | Reprocessed):
        raise CommandError(f"job {job_id} is {get_state(jobs, job_id)}; only dead and retrying jobs can be retried")
    return {"queue": jobs.queue, "job_id": str(job_id), "retried": True}


def _cancel_one(app: EchoMQ, jobs: Jobs, job_id: JobId, *, reason: str, json: bool) -> None:
    match verdict := jobs.cancel(job_id, reason=reason):
        case Cancelled():
            status, detail = "cancelled", "the job will not run"
        case CancelRequested():
            detail = "the job has started; unless it finishes, it is cancelled once it has stopped and run any undos"
            status = "requested"
        case AlreadyDead() | Gone() if get_state(jobs, job_id) is JobState.CANCELLED:
            raise CommandError(f"job {job_id} is already cancelled")
        case AlreadyDead():
            raise CommandError(f"job {job_id} is already dead")
        case Gone() if has_completed(jobs, job_id):
            raise CommandError(f"job {job_id} has already completed")
        case Gone():
            raise job_not_found(app, jobs.queue, job_id)
        case Locked():
            raise _job_locked(job_id)
        case _:
            assert_never(verdict)
    print_record({"queue": jobs.queue, "job_id": str(verdict.job_id), "status": status}, json=json)
    notice(detail)


def _remove_one(app: EchoMQ, jobs: Jobs, job_id: JobId, *, force: bool, yes: bool, json: bool) -> None:
    job_state = get_state(jobs, job_id)
    if job_state == JobState.ABSENT:
        raise job_not_found(app, jobs.queue, job_id)
    if job_state == JobState.COMPLETED and not _has_stored_result(jobs, job_id):
        raise CommandError(f"job {job_id} has completed; `echomq job erase` deletes its record in the history")
    confirm(f"delete {job_state} job {job_id} from queue {jobs.queue}", yes=yes)
    if not yes and (current := get_state(jobs, job_id)) not in (job_state, JobState.ABSENT):
        raise CommandError(f"job {job_id} was not deleted, because it is now {current}")
    keys = router_of(jobs).locate_job(job_id)
    verdict = jobs.remove(job_id, force=force)
    if isinstance(verdict, Gone):
        raise job_not_found(app, jobs.queue, job_id)
    if isinstance(verdict, Locked) and not force and find_job(app, jobs.queue, job_id).status.journal.outstanding:
        action = "retry" if job_state in (JobState.DEAD, JobState.CANCELLED) else "cancel"
        raise CommandError(
            f"job {job_id} has undos to run, such as a refund; run them with `echomq job {action} {job_id}`, or pass"
            " --force to delete the job without them"
        )
    if isinstance(verdict, Locked) and get_state(jobs, job_id) == JobState.ACTIVE:
        raise CommandError(f"job {job_id} is running and is locked by its worker; stop it with `echomq job cancel`")
    if isinstance(verdict, Locked):
        raise _job_locked(job_id)
    # If the job was part of a workflow, let that workflow react to the removal now.
    apply_change(state_of(app).backend.sync.runner, keys, 1)
    print_record({"queue": jobs.queue, "job_id": str(job_id), "removed": True}, json=json)
    if job_state == JobState.ACTIVE:
        notice(
            "the job was active. Its task is interrupted at the next lease renewal; a thread that is not interruptible"
            " runs to its end, and its result is discarded"
        )


def _move_to_lane(app: EchoMQ, jobs: Jobs, job_id: JobId, lane: str, *, json: bool) -> None:
    verdict = app.lanes(jobs.queue).reassign(job_id, lane)
    if isinstance(verdict, NotInLane | Gone):
        if (state := get_state(jobs, job_id)) in (JobState.ABSENT, JobState.COMPLETED):
            raise job_not_found(app, jobs.queue, job_id)
        problem = f"is {state}" if isinstance(verdict, NotInLane) else "has no lane"
        raise CommandError(f"job {job_id} {problem}; only jobs that are pending in a lane can be moved")
    moved = isinstance(verdict, Reassigned)
    print_record({"queue": jobs.queue, "job_id": str(job_id), "lane": verdict.lane, "moved": moved}, json=json)


def _has_stored_result(jobs: Jobs, job_id: JobId) -> bool:
    """Return whether a completed job has a result to delete. Without one, `Finished.completed_at_ms` is 0."""
    result = jobs.get_result(job_id)
    return isinstance(result, Finished) and result.completed_at_ms > 0


def _job_locked(job_id: JobId) -> CommandError:
    return CommandError(
        f"job {job_id} is locked, is being moved, or is needed by the copy from a rerun; try again later"
    )
