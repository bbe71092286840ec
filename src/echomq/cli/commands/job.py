"""The `echomq job` commands."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict
from functools import partial
from typing import Annotated, Final, assert_never

import typer

from echomq._utils.text import pluralize
from echomq.app import EchoMQ
from echomq.cli.base import command, command_group, suggest_idempotent_retry
from echomq.cli.exit_codes import CommandError, ExitCode
from echomq.cli.lookup import job_not_found, open_app, suggestion, warn_if_lane_unknown, warn_if_queue_unknown
from echomq.cli.options import (
    JobArgument,
    JobIdOption,
    JsonOption,
    LaneOption,
    LimitOption,
    MaxAttemptsOption,
    NamespaceOption,
    PriorityOption,
    QueueArgument,
    UrlOption,
    YesOption,
    read_payload,
)
from echomq.cli.output import (
    Record,
    bytes_fields,
    confirm,
    format_created_at,
    format_datetime,
    format_timestamp,
    notice,
    notice_truncated,
    print_json,
    print_lines,
    print_record,
    print_table,
    progress_bar,
)
from echomq.cli.timing import parse_duration_ms
from echomq.client import JobDetails, ListedJob
from echomq.client._sync.inspection.history import find_completed
from echomq.client._sync.queue.jobs import Jobs
from echomq.errors import CANCELLED, EXPIRED, InvalidIdError, ValidationError, parse_dead_reason
from echomq.protocol import (
    AlreadyDead,
    BrowsedJob,
    Cancelled,
    CancelRequested,
    Duplicate,
    Enqueued,
    Finished,
    Gone,
    JobSummary,
    Locked,
    Logs,
    NotDead,
    Scheduled,
    StoredJob,
)
from echomq.protocol.ids import JobId
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.protocol.states import JobState, SetName
from echomq.tasks import Attempt, JobFilter, JobRecord
from echomq.tasks.serialization.celery_calls import is_celery_id
from echomq.tasks.serialization.envelope import decompress_payload

__all__ = ["add", "cancel", "errors", "group", "list_jobs", "logs", "remove", "retry", "show", "state", "why"]


group = command_group("job", "Enqueue, inspect, cancel and retry jobs.")

_STATES: Final = {
    **{name: JobState(name) for name in ("pending", "active", "scheduled", "dead", "completed")},
    "schedule": JobState.SCHEDULED,
    "waiting": JobState.PENDING,
    "running": JobState.ACTIVE,
}
_MAX_PAGE_SIZE: Final = 2_000  # Bounds memory, because pages include payloads.
_REASON_PREFIX_BYTES: Final = 32  # Enough to recognize the "cancelled:" and "expired:" prefixes.

_TaskOption = Annotated[str | None, typer.Option(help="Only jobs of this task.")]
_LaneOption = Annotated[str | None, typer.Option(help="Only jobs in this lane.")]
_ErrorOption = Annotated[str | None, typer.Option(help="Only jobs whose last error contains this text.")]
_GroupOption = Annotated[
    str | None, typer.Option("--group", metavar="KEY", help="Only jobs in this group of `echomq job errors`.")
]
_DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Only count the matching jobs.")]
_MinAgeOption = Annotated[
    str | None,
    typer.Option(help="Only jobs that finished at least this long ago, such as 2d."),
]
_MaxAgeOption = Annotated[
    str | None,
    typer.Option(help="Only jobs that finished at most this long ago, such as 30m."),
]


@command(
    group,
    examples=[
        """echomq job add mail '{"task": "shop.welcome", "args": {"user_id": 7}}'""",
        "echomq job add mail - < payload.bin",
    ],
)
def add(
    queue: QueueArgument,
    payload: Annotated[str, typer.Argument(metavar="PAYLOAD", help="Raw payload, or - to read it from stdin.")] = "",
    *,
    raw_id: JobIdOption = None,
    delay: Annotated[str | None, typer.Option(help="Delay the job, for example by 30s, 5m or 1h30m.")] = None,
    lane: LaneOption = None,
    priority: PriorityOption = 0,
    max_attempts: MaxAttemptsOption = None,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Enqueue a job with a raw payload.

    To run a task, pass a JSON object with its name and arguments, as in the first example.
    """
    delay_ms = None if delay is None else parse_duration_ms("--delay", delay)
    with open_app(url, namespace) as app:
        jobs, data = app.jobs(queue), read_payload(payload)
        job_id = jobs.mint() if raw_id is None else JobId.parse(raw_id)
        verdict: Enqueued | Scheduled | Duplicate
        with suggest_idempotent_retry(job_id):
            if delay_ms is None:
                verdict = jobs.enqueue(data, job_id=job_id, lane=lane, max_attempts=max_attempts, priority=priority)
            else:
                verdict = jobs.enqueue_in(
                    data, job_id=job_id, delay_ms=delay_ms, lane=lane, max_attempts=max_attempts, priority=priority
                )
        status = {Enqueued: "enqueued", Scheduled: "scheduled", Duplicate: "duplicate"}[type(verdict)]
        print_record({"queue": queue, "job_id": str(job_id), "status": status}, json=json)


@command(group, examples=["echomq job show JOB0NgWefAEJfs", "echomq job show mail JOB0NgWefAEJfs --json"])
def show(
    target: JobArgument, *, url: UrlOption = None, namespace: NamespaceOption = None, json: JsonOption = False
) -> None:
    """Show a job in any state, with its attempts."""
    with open_app(url, namespace) as app:
        queue, job_id = _resolve_target(app, target)
        details = _find_job(app, queue, job_id)
        found, queue = details.record, details.record.queue
        record: Record = {"queue": queue, "job_id": str(job_id), "task": found.task}
        record |= {"created_at": format_created_at(job_id), "state": str(found.state)}
        record["workflow_id"] = found.workflow_id
        payload = bytes_fields("payload", decompress_payload(found.payload))
        if found.external_id is not None:  # Its payload may contain what `argsrepr` hides.
            record["celery_id"], payload = found.external_id, {"arguments": _format_arguments(found)}
        if found.state is JobState.COMPLETED:
            record |= {
                "attempts": found.attempt_count,
                "lane": found.lane,
                "completed_at": format_datetime(found.finished_at),
                **payload,
                **bytes_fields("result", found.result),
            }
        elif isinstance(job := app.jobs(queue).get_job(job_id), StoredJob):
            if found.state is JobState.SCHEDULED:
                record["due_at"] = format_datetime(details.due_at)
            elif found.state is JobState.ACTIVE:
                record["lease_expires_at"] = format_datetime(details.lease_expires_at)
            is_cancelling = details.status.cancel_reason is not None
            record |= {
                "attempts": job.started_attempts,
                "max_attempts": job.max_attempts,
                "uncounted_attempts": job.uncounted - job.unstarted_claims or None,
                "lane": job.lane,
                "priority": job.priority if json else job.priority or None,
                "unique": job.unique_rule,
                "dedup_id": job.dedup_id,
                "duplicates": job.duplicates if job.dedup_id else None,
                "cancel_requested": is_cancelling if json else is_cancelling or None,
                "cancel_reason": details.status.cancel_reason or None,
                "last_error": job.last_error,
                "died_at": format_timestamp(job.died_at_ms),
                **bytes_fields("progress", job.progress),
                **payload,
            }
    if json:
        print_json({**record, "attempt_log": [_attempt_fields(attempt) for attempt in found.attempts]})
        return
    if found.attempts and record.get("last_error") == found.attempts[-1].error:
        record["last_error"] = None  # It is printed with the attempt.
    print_record(record, json=False, multiline=["last_error"])
    print_lines(_describe_attempts(found.attempts))


def _format_arguments(job: JobRecord) -> str:
    return ", ".join(f"{name}={value!r}" for name, value in (job.display_arguments or {}).items())


def _attempt_fields(attempt: Attempt) -> Record:
    return {
        "number": attempt.number,
        "worker": attempt.worker,
        "started_at": format_datetime(attempt.started_at),
        "finished_at": format_datetime(attempt.finished_at),
        "error": attempt.error,
    }


def _describe_attempts(attempts: Sequence[Attempt]) -> Iterator[str]:
    previous_error = None
    for attempt in attempts:
        outcome = "completed" if attempt.error is None else "failed"
        yield ""
        yield (
            f"attempt {attempt.number} {outcome} after {_duration_s(attempt):g}s"
            f" (started {format_datetime(attempt.started_at)} on {attempt.worker})"
        )
        lines = (attempt.error or "").splitlines()
        if len(lines) > 1 and attempt.error == previous_error:
            lines = [lines[0], "  (same traceback)"]
        yield from (f"  {line}" for line in lines)
        previous_error = attempt.error


def _duration_s(attempt: Attempt) -> float:
    return round((attempt.finished_at - attempt.started_at).total_seconds(), 3)


@command(group, examples=["echomq job state JOB0NgWefAEJfs", "echomq job state mail JOB0NgWefAEJfs --json"])
def state(
    target: JobArgument, *, url: UrlOption = None, namespace: NamespaceOption = None, json: JsonOption = False
) -> ExitCode:
    """Print the state of a job."""
    with open_app(url, namespace) as app:
        queue, job_id = _resolve_target(app, target)
        if queue is None and (found := app.history().get(job_id)) is not None:
            queue = found.queue
        job_state = str(JobState.ABSENT) if queue is None else _get_state(app.jobs(queue), job_id)
    if json:
        print_json({"queue": queue, "job_id": str(job_id), "state": job_state})
    else:
        print_lines([job_state])
    return ExitCode.PRECONDITION_FAILED if job_state == JobState.ABSENT else ExitCode.OK


@command(group, examples=["echomq job why JOB0NgWefAEJfs", "echomq job why mail JOB0NgWefAEJfs --json"])
def why(
    target: JobArgument, *, url: UrlOption = None, namespace: NamespaceOption = None, json: JsonOption = False
) -> None:
    """Explain why a job is not running, and what to do about it."""
    with open_app(url, namespace) as app:
        queue, job_id = _resolve_target(app, target)
        details = _find_job(app, queue, job_id)
    job = details.record
    if json:
        reasons = [asdict(reason) for reason in details.reasons]
        print_json(
            {"queue": job.queue, "job_id": str(job_id), "task": job.task, "state": job.state, "reasons": reasons}
        )
        return
    if workflow := details.status.workflow:
        subject, state = f"workflow {job_id} ({workflow.name})", str(workflow.state)
    else:
        subject, state = f"job {job_id} ({job.task or 'raw payload'})", job.state.replace("_", " ")
    print_lines([f"{subject} in queue {job.queue} is {state}"])
    for reason in details.reasons:
        print_lines([f"- {reason.message}", *([f"  hint: {reason.hint}"] if reason.hint else [])])


@command(group, examples=["echomq job logs JOB0NgWefAEJfs", "echomq job logs mail JOB0NgWefAEJfs --limit 5"])
def logs(
    target: JobArgument,
    *,
    limit: LimitOption = 100,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Print a job's most recent log lines, oldest first."""
    with open_app(url, namespace) as app:
        queue, job_id = _resolve_target(app, target)
        queue = queue or _find_job(app, None, job_id).record.queue
        jobs = app.jobs(queue)
        page = jobs.logs(job_id, count=1)
        if isinstance(page, Logs):
            page = jobs.logs(job_id, start=max(page.total - limit, 0), count=min(limit, MAX_BATCH_SIZE))
        if isinstance(page, Logs):
            total, lines = page.total, [line.decode("utf-8", "backslashreplace") for line in page.lines]
            if not total:
                notice(f"job {job_id} has no log lines")
        elif _has_completed(jobs, job_id):
            total, lines = 0, []
            notice(f"the logs of job {job_id} were deleted when it completed")
        else:
            raise job_not_found(app, queue, job_id)
    if json:
        print_json({"queue": queue, "job_id": str(job_id), "total": total, "lines": lines})
    else:
        print_lines(lines)


@command(group, "list", examples=["echomq job list mail --lane acme", "echomq job list mail dead --max-age 1h --json"])
def list_jobs(
    queue: QueueArgument,
    job_state: Annotated[
        str,
        typer.Argument(metavar="STATE", help="pending, active, scheduled, dead or completed."),
    ] = "pending",
    *,
    task: _TaskOption = None,
    lane: _LaneOption = None,
    error: _ErrorOption = None,
    group_key: _GroupOption = None,
    min_age: _MinAgeOption = None,
    max_age: _MaxAgeOption = None,
    limit: LimitOption = 100,
    newest_first: Annotated[
        bool | None,
        typer.Option(
            "--newest-first/--oldest-first",
            help="Sort order. Defaults to soonest first for active and scheduled jobs, and newest first otherwise.",
        ),
    ] = None,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """List the jobs in a given state.

    Pending jobs without a lane come first, followed by those of each lane. Within each, --oldest-first is the
    order in which they run, by priority and then by age, and the default is its reverse.
    """
    listed_state = _parse_state(job_state)
    filters = _parse_filters(task, lane, error, group_key, min_age, max_age)
    if listed_state is JobState.COMPLETED and newest_first is False:
        raise ValidationError("completed jobs can only be listed newest first")
    with open_app(url, namespace) as app:
        inspector, cursor = app.inspector(), None
        rows: list[Record] = []
        while len(rows) < limit:
            size = min(limit - len(rows), _MAX_PAGE_SIZE)
            page = inspector.jobs(queue, listed_state, cursor=cursor, limit=size, newest_first=newest_first, **filters)
            rows += (_job_row(job, json=json) for job in page.jobs)
            if (cursor := page.cursor) is None:
                break
        optional = ["celery_id"] if json else ["celery_id", "priority"]
        unused = {name for name in optional if not any(row.get(name) for row in rows)}
        rows = [{name: value for name, value in row.items() if name not in unused} for row in rows]
        metadata: Record = {"queue": queue, "state": job_state, "lane": lane, "is_complete": cursor is None}
        print_table("jobs", rows, metadata, json=json, fit_last_column=listed_state is JobState.DEAD)

        used = {name for name, value in filters.items() if value is not None}
        if cursor is not None:
            notice_truncated(limit)
            if listed_state is JobState.PENDING and lane is None and (lanes := inspector.queue_info(queue).lanes):
                notice(f"jobs in {pluralize(lanes, 'lane')} are listed last; see `echomq lane list {queue}`")
        elif not rows and lane and used == {"lane"} and listed_state is JobState.PENDING:
            if not warn_if_lane_unknown(app, queue, app.lanes(queue).get(lane)):
                notice(f"no pending jobs in lane {lane} of queue {queue}")
        elif not rows:
            notice(f"no {'matching ' if used else ''}{job_state} jobs in queue {queue}")
            warn_if_queue_unknown(app, queue)


def _parse_filters(
    task: str | None,
    lane: str | None,
    error: str | None,
    group_key: str | None,
    min_age: str | None,
    max_age: str | None,
) -> JobFilter:
    return {
        "task": task,
        "lane": lane,
        "error": error,
        "group": group_key,
        "min_age": None if min_age is None else parse_duration_ms("--min-age", min_age) / 1000,
        "max_age": None if max_age is None else parse_duration_ms("--max-age", max_age) / 1000,
    }


def _parse_state(text: str) -> JobState:
    if text == "failed":
        raise ValidationError("there is no `failed` state; use `scheduled` (awaiting a retry) or `dead`")
    if text not in _STATES:
        hint = suggestion(text, _STATES)
        raise ValidationError(f"STATE must be pending, active, scheduled, dead or completed, got {text!r}{hint}")
    return _STATES[text]


def _job_row(listed: ListedJob, *, json: bool) -> Record:
    job = listed.record
    row: Record = {"job_id": str(job.job_id), "task": job.task, "lane": job.lane}
    row["celery_id"] = job.external_id
    if job.state is JobState.COMPLETED:
        row |= {"completed_at": format_datetime(job.finished_at), "seconds": _duration_s(job.attempts[-1])}
        return row | {"attempts": job.attempt_count, "worker": job.attempts[-1].worker}
    row["priority"] = job.priority
    row["created_at"] = format_created_at(job.job_id)
    if job.state is JobState.SCHEDULED:
        row["due_at"] = format_datetime(listed.due_at)
    elif job.state is JobState.ACTIVE:
        row["lease_expires_at"] = format_datetime(listed.lease_expires_at)
    elif job.state is JobState.DEAD:
        row["died_at"] = format_datetime(job.finished_at)
        row["attempts"] = None if job.payload is None else job.attempt_count  # A corrupt job has no details.
        # The first line holds the exception type and message.
        row["error"] = job.error if json else (job.error or "").strip().partition("\n")[0]
    return row


@command(group, examples=["echomq job errors mail", "echomq job errors mail --limit 3 --json"])
def errors(
    queue: QueueArgument,
    *,
    limit: LimitOption = 20,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Group the dead jobs of a queue by task and error.

    Errors that differ only in ids, numbers and quoted values are in one group. Pass its key as --group to `job list`,
    `job retry` or `job remove`.
    """
    with open_app(url, namespace) as app:
        with progress_bar("Reading dead jobs") as report:
            for summary in app.inspector().scan_dead(queue):
                report(summary.scanned, summary.total)
        rows: list[Record] = [
            {
                "group": found.key,
                "jobs": found.count,
                "task": found.task,
                # A table leaves the space to the error.
                **({"last_failed_at": format_datetime(found.last_failed_at)} if json else {}),
                **({"example": str(found.sample_ids[0])} if json else {}),
                "error": ": ".join(filter(None, (found.error_type, found.message))),
            }
            for found in summary.groups[:limit]
        ]
        print_table("groups", rows, {"queue": queue, "total": summary.total}, json=json, fit_last_column=True)
        if others := summary.total - sum(found.count for found in summary.groups[:limit]):
            notice(f"not shown: {pluralize(others, 'job')} in smaller groups")
        elif not rows:
            notice(f"no dead jobs in queue {queue}")
            warn_if_queue_unknown(app, queue)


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
        queue, job_id = _resolve_target(app, target)
        queue = queue or _find_job(app, None, job_id).record.queue
        jobs = app.jobs(queue)
        match verdict := jobs.cancel(job_id, reason=reason):
            case Cancelled():
                status, detail = "cancelled", "the job was deleted and will not run"
            case CancelRequested():
                status, detail = "requested", "the job is active; it will be marked dead once its worker stops it"
            case AlreadyDead():
                raise CommandError(f"job {job_id} is already dead")
            case Gone() if _has_completed(jobs, job_id):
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
    task: _TaskOption = None,
    lane: _LaneOption = None,
    error: _ErrorOption = None,
    group_key: _GroupOption = None,
    min_age: _MinAgeOption = None,
    max_age: _MaxAgeOption = None,
    dry_run: _DryRunOption = False,
    yes: YesOption = False,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Delete one job in any state, or the dead jobs of a queue, with their logs and results.

    To stop an active job promptly, use `echomq job cancel` instead. A completed job stays in the history.
    """
    filters = _parse_filters(task, lane, error, group_key, min_age, max_age)
    if _names_one_job(target, filters, "--all-dead", select_all=all_dead, dry_run=dry_run):
        _remove_one(target, yes=yes, url=url, namespace=namespace, json=json)
        return
    with open_app(url, namespace) as app:
        delete = partial(app.history().delete_dead, target[0], **filters)
        matched, removed = _update_dead("delete", delete, target[0], limit=None, dry_run=dry_run, yes=yes)
    print_record({"queue": target[0], "matched": matched, "removed": removed}, json=json)


def _names_one_job(target: Sequence[str], filters: JobFilter, flag: str, *, select_all: bool, dry_run: bool) -> bool:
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
        queue, job_id = _resolve_target(app, target)
        queue = queue or _find_job(app, None, job_id).record.queue
        jobs = app.jobs(queue)
        job_state = _get_state(jobs, job_id)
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
    task: _TaskOption = None,
    lane: _LaneOption = None,
    error: _ErrorOption = None,
    group_key: _GroupOption = None,
    min_age: _MinAgeOption = None,
    max_age: _MaxAgeOption = None,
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
    filters = _parse_filters(task, lane, error, group_key, min_age, max_age)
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
        queue, job_id = _resolve_target(app, target)
        queue = queue or _find_job(app, None, job_id).record.queue
        jobs = app.jobs(queue)
        verdict = jobs.reprocess(job_id, reset_attempts=reset_attempts)
        if isinstance(verdict, NotDead) or (isinstance(verdict, Gone) and _has_completed(jobs, job_id)):
            raise CommandError(f"job {job_id} is {_get_state(jobs, job_id)}; only dead jobs can be retried")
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


def _get_state(jobs: Jobs, job_id: JobId) -> str:
    job_state = jobs.get_state(job_id)
    return "completed" if job_state is JobState.ABSENT and _has_completed(jobs, job_id) else str(job_state)


def _has_completed(jobs: Jobs, job_id: JobId) -> bool:
    return isinstance(jobs.get_result(job_id), Finished) or find_completed(jobs, job_id) is not None


def _has_stored_result(jobs: Jobs, job_id: JobId) -> bool:
    result = jobs.get_result(job_id)
    return isinstance(result, Finished) and result.completed_at_ms > 0


def _resolve_target(app: EchoMQ, target: Sequence[str]) -> tuple[str | None, JobId]:
    """Return the queue, if it is known, and the id of the job that `[QUEUE] ID` names. ID may be a Celery id."""
    if len(target) > 2:
        raise ValidationError(f"expected one job id, optionally after its queue, got {len(target)} arguments")
    queue, text = target[0] if len(target) > 1 else None, target[-1]
    if not text.startswith("JOB"):
        *_, search = app.inspector().search(text, queue=queue)
        if search.job is not None:
            return search.job.queue, search.job.job_id
        if is_celery_id(text):
            raise job_not_found(app, queue, text)
    return queue, JobId.parse(text)


def _is_job_id(text: str) -> bool:
    try:
        JobId.parse(text)
    except InvalidIdError:
        return False
    return True


def _find_job(app: EchoMQ, queue: str | None, job_id: JobId) -> JobDetails:
    """Look up a job in one queue or in all of them."""
    found = app.inspector().job(job_id, queue=queue)
    if found is None:
        raise job_not_found(app, queue, job_id)
    return found


def _job_locked(job_id: JobId) -> CommandError:
    return CommandError(f"job {job_id} is locked by a worker; try again after the lock expires")
