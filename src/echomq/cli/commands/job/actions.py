"""The `echomq job` commands that change jobs."""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Annotated, Any, Final, assert_never

import typer

from echomq._utils.text import pluralize
from echomq.cli.base import command
from echomq.cli.commands.job.common import find_job, get_state, group, has_completed, resolve_target
from echomq.cli.commands.job.filters import (
    ErrorOption,
    GroupOption,
    LaneFilterOption,
    MaxAgeOption,
    MinAgeOption,
    TaskOption,
    parse_filters,
)
from echomq.cli.exit_codes import CommandError
from echomq.cli.lookup import job_not_found, open_app
from echomq.cli.options import (
    JobArgument,
    JsonOption,
    NamespaceOption,
    UrlOption,
    YesOption,
)
from echomq.cli.output import (
    Record,
    confirm,
    notice,
    print_record,
    progress_bar,
)
from echomq.client._sync.queue.jobs import Jobs
from echomq.errors import CANCELLED, EXPIRED, InvalidIdError, ValidationError, parse_dead_reason
from echomq.protocol import (
    AlreadyDead,
    BrowsedJob,
    Cancelled,
    CancelRequested,
    Finished,
    Gone,
    JobSummary,
    Locked,
    NotDead,
)
from echomq.protocol.ids import JobId
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.protocol.states import JobState, SetName
from echomq.tasks.serialization.celery_calls import is_celery_id

__all__ = ["cancel", "remove", "retry"]

_REASON_PREFIX_BYTES: Final = 32  # Enough to recognize the "cancelled:" and "expired:" prefixes.

_DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Only count the matching jobs.")]


@command(
    group,
    examples=["echomq job cancel JOB0NgWefAEJfs", "echomq job cancel mail JOB0NgWefAEJfs --reason 'sold out'"],
)
def cancel(
    target: JobArgument,
    *,
    reason: Annotated[str, typer.Option(help="Reason to record in the job's error.", show_default=False)] = "",
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Cancel a job.

    A waiting job is deleted. An active job is stopped by its worker and then marked dead.
    """
    with open_app(url, namespace) as app:
        queue, job_id = resolve_target(app, target)
        queue = queue or find_job(app, None, job_id).record.queue
        jobs = app.jobs(queue)
        match verdict := jobs.cancel(job_id, reason=reason):
            case Cancelled():
                status, detail = "cancelled", "the job was deleted and will not run"
            case CancelRequested():
                status, detail = "requested", "the job is active; it will be marked dead once its worker stops it"
            case AlreadyDead():
                raise CommandError(f"job {job_id} is already dead")
            case Gone() if has_completed(jobs, job_id):
                raise CommandError(f"job {job_id} has already completed")
            case Gone():
                raise job_not_found(app, queue, job_id)
            case Locked():
                raise _job_locked(job_id)
            case _:
                assert_never(verdict)
    print_record({"queue": queue, "job_id": str(job_id), "status": status}, json=json)
    notice(detail)


@command(group, examples=["echomq job remove JOB0NgWefAEJfs", "echomq job remove mail --min-age 7d --yes"])
def remove(
    target: Annotated[list[str], typer.Argument(metavar="[QUEUE] [ID]", help="The id of a job, its queue, or both.")],
    *,
    all_dead: Annotated[bool, typer.Option("--all-dead", help="Delete all dead jobs.")] = False,
    task: TaskOption = None,
    lane: LaneFilterOption = None,
    error: ErrorOption = None,
    group_key: GroupOption = None,
    min_age: MinAgeOption = None,
    max_age: MaxAgeOption = None,
    dry_run: _DryRunOption = False,
    yes: YesOption = False,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Delete one job in any state, or the dead jobs of a queue, with their logs and results.

    To stop an active job promptly, use `echomq job cancel` instead. A completed job stays in the history.
    """
    filters = parse_filters(task, lane, error, group_key, min_age, max_age)
    if _names_one_job(target, filters, "--all-dead", select_all=all_dead, dry_run=dry_run):
        _remove_one(target, yes=yes, url=url, namespace=namespace, json=json)
        return
    with open_app(url, namespace) as app:
        delete = partial(app.history().delete_dead, target[0], **filters)
        matched, removed = _update_dead("delete", delete, target[0], limit=None, dry_run=dry_run, yes=yes)
    print_record({"queue": target[0], "matched": matched, "removed": removed}, json=json)


def _names_one_job(
    target: Sequence[str], filters: dict[str, Any], flag: str, *, select_all: bool, dry_run: bool
) -> bool:
    has_id = len(target) > 1 or _is_job_id(target[0]) or (is_celery_id(target[0]) and not select_all)
    if has_id == (select_all or any(value is not None for value in filters.values())) or (has_id and dry_run):
        raise ValidationError(f"specify either a job id, or a queue with {flag} or a filter such as --task")
    return has_id


def _update_dead(
    verb: str, update: Callable[..., int], queue: str, *, limit: int | None, dry_run: bool, yes: bool
) -> tuple[int, int]:
    """Count the matching dead jobs, confirm, and update at most that many. Returns both numbers."""
    with progress_bar("Counting") as report:
        matched = update(limit=limit, dry_run=True, on_progress=lambda done: report(done.scanned, done.total))
    if dry_run or not matched:
        return matched, 0
    confirm(f"{verb} {pluralize(matched, 'dead job')} in queue {queue}", yes=yes)
    with progress_bar(verb.capitalize()) as report:
        return matched, update(limit=matched, on_progress=lambda done: report(done.affected, matched))


def _remove_one(target: Sequence[str], *, yes: bool, url: str | None, namespace: str | None, json: bool) -> None:
    with open_app(url, namespace) as app:
        queue, job_id = resolve_target(app, target)
        queue = queue or find_job(app, None, job_id).record.queue
        jobs = app.jobs(queue)
        job_state = get_state(jobs, job_id)
        if job_state == JobState.ABSENT:
            raise job_not_found(app, queue, job_id)
        if job_state == JobState.COMPLETED and not _has_stored_result(jobs, job_id):
            raise CommandError(f"job {job_id} has completed; its record stays in the history until it expires")
        confirm(f"delete {job_state} job {job_id} from queue {queue}", yes=yes)
        verdict = jobs.remove(job_id)
        if isinstance(verdict, Gone):
            raise job_not_found(app, queue, job_id)
        if isinstance(verdict, Locked):
            raise _job_locked(job_id)
    print_record({"queue": queue, "job_id": str(job_id), "removed": True}, json=json)
    if job_state == JobState.ACTIVE:
        notice(
            "the job was active. An async task is cancelled at the next lease renewal; a sync task runs to completion"
            " and its result is discarded"
        )


@command(group, examples=["echomq job retry JOB0NgWefAEJfs", "echomq job retry mail --error TimeoutError --max-age 2h"])
def retry(
    target: Annotated[
        list[str], typer.Argument(metavar="[QUEUE] [ID]", help="The id of a dead job, its queue, or both.")
    ],
    *,
    all_jobs: Annotated[
        bool, typer.Option("--all", help="Retry all dead jobs except cancelled and expired ones.")
    ] = False,
    task: TaskOption = None,
    lane: LaneFilterOption = None,
    error: ErrorOption = None,
    group_key: GroupOption = None,
    min_age: MinAgeOption = None,
    max_age: MaxAgeOption = None,
    limit: Annotated[int | None, typer.Option(min=1, help="Retry at most this many jobs, oldest first.")] = None,
    cancelled: Annotated[bool, typer.Option("--cancelled", help="Also retry cancelled jobs.")] = False,
    reset_attempts: Annotated[
        bool,
        typer.Option("--reset-attempts", help="Restore the full number of attempts."),
    ] = False,
    dry_run: _DryRunOption = False,
    yes: YesOption = False,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Retry one dead job, or the dead jobs of a queue.

    Without --reset-attempts, a job that has exhausted its attempts gets one more.
    """
    filters = parse_filters(task, lane, error, group_key, min_age, max_age)
    if _names_one_job(target, filters, "--all", select_all=all_jobs, dry_run=dry_run):
        _retry_one(target, reset_attempts=reset_attempts, url=url, namespace=namespace, json=json)
        return
    queue = target[0]
    with open_app(url, namespace) as app:
        if not (dry_run or limit or any(value is not None for value in filters.values())):
            skip_reasons = (EXPIRED,) if cancelled else (CANCELLED, EXPIRED)
            _retry_all(app.jobs(queue), skip_reasons, reset_attempts=reset_attempts, yes=yes, json=json)
            return
        revive = partial(app.history().retry_dead, cancelled=cancelled, reset_attempts=reset_attempts, **filters)
        matched, retried = _update_dead("retry", partial(revive, queue), queue, limit=limit, dry_run=dry_run, yes=yes)
    print_record({"queue": queue, "matched": matched, "retried": retried}, json=json)


def _retry_one(
    target: Sequence[str], *, reset_attempts: bool, url: str | None, namespace: str | None, json: bool
) -> None:
    with open_app(url, namespace) as app:
        queue, job_id = resolve_target(app, target)
        queue = queue or find_job(app, None, job_id).record.queue
        jobs = app.jobs(queue)
        verdict = jobs.reprocess(job_id, reset_attempts=reset_attempts)
        if isinstance(verdict, NotDead) or (isinstance(verdict, Gone) and has_completed(jobs, job_id)):
            raise CommandError(f"job {job_id} is {get_state(jobs, job_id)}; only dead jobs can be retried")
        if isinstance(verdict, Gone):
            raise job_not_found(app, queue, job_id)
    print_record({"queue": queue, "job_id": str(job_id), "retried": True}, json=json)


def _retry_all(jobs: Jobs, skip_reasons: Sequence[str], *, reset_attempts: bool, yes: bool, json: bool) -> None:
    eligible = _count_dead_by_reason(jobs)
    skipped = {reason: eligible.pop(reason, 0) for reason in skip_reasons}
    retried = 0
    if eligible:
        action = f"retry {pluralize(eligible.total(), 'dead job')} in queue {jobs.queue}"
        if eligible[CANCELLED]:
            action += f", including {eligible[CANCELLED]:,} cancelled"
        if exclusions := [f"{count:,} {reason}" for reason, count in skipped.items() if count]:
            action += f" (skipping {' and '.join(exclusions)})"
        confirm(action, yes=yes)

        # The server applies `skip_reasons`, so jobs cancelled since the prompt stay dead too.
        with progress_bar("Retry") as report:
            for shard in jobs.shards():
                cursor: JobId | None = None
                while True:
                    batch = shard.reprocess_many(
                        limit=MAX_BATCH_SIZE, after=cursor, reset_attempts=reset_attempts, skip_reasons=skip_reasons
                    )
                    retried += batch.count
                    report(retried, eligible.total())
                    if (cursor := batch.after) is None:
                        break

    record: Record = {"queue": jobs.queue, "retried": retried}
    record |= {f"skipped_{reason}": count for reason, count in skipped.items() if count or json}
    print_record(record, json=json)
    if skipped.get(CANCELLED):
        notice("pass --cancelled to retry cancelled jobs too")


def _count_dead_by_reason(jobs: Jobs) -> Counter[str]:
    counts = Counter[str]()
    cursor: BrowsedJob | None = None
    while True:
        page = jobs.browse(SetName.DEAD, limit=MAX_BATCH_SIZE, newest_first=False, after=cursor)
        for summary in jobs.get_summaries([entry.job_id for entry in page.jobs], error_bytes=_REASON_PREFIX_BYTES):
            if isinstance(summary, JobSummary):
                reason = parse_dead_reason(summary.error or "")
                counts["failed" if reason is None else reason.kind] += 1
        if (cursor := page.after) is None:
            return counts


def _has_stored_result(jobs: Jobs, job_id: JobId) -> bool:
    result = jobs.get_result(job_id)
    return isinstance(result, Finished) and result.completed_at_ms > 0


def _is_job_id(text: str) -> bool:
    try:
        JobId.parse(text)
    except InvalidIdError:
        return False
    return True


def _job_locked(job_id: JobId) -> CommandError:
    return CommandError(f"job {job_id} is locked by a worker; try again after the lock expires")
