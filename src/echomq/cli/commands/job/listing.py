"""The `echomq job` commands that list and group jobs."""

from typing import Annotated, Final

import typer

from echomq._utils.text import pluralize
from echomq.cli.base import command
from echomq.cli.commands.job.common import duration_s, group
from echomq.cli.commands.job.filters import (
    ErrorOption,
    GroupOption,
    LaneFilterOption,
    MaxAgeOption,
    MinAgeOption,
    TaskOption,
    parse_filters,
)
from echomq.cli.lookup import open_app, suggestion, warn_if_lane_unknown, warn_if_queue_unknown
from echomq.cli.options import (
    JsonOption,
    LimitOption,
    NamespaceOption,
    QueueArgument,
    UrlOption,
)
from echomq.cli.output import (
    Record,
    format_created_at,
    format_datetime,
    notice,
    notice_truncated,
    print_table,
    progress_bar,
)
from echomq.client import ListedJob
from echomq.errors import ValidationError
from echomq.protocol.states import JobState

__all__ = ["errors", "list_jobs"]

_STATES: Final = {
    **{name: JobState(name) for name in ("pending", "active", "scheduled", "dead", "completed")},
    "schedule": JobState.SCHEDULED,
    "waiting": JobState.PENDING,
    "running": JobState.ACTIVE,
}
_MAX_PAGE_SIZE: Final = 2_000  # Bounds memory, because pages include payloads.


@command(group, "list", examples=["echomq job list mail --lane acme", "echomq job list mail dead --max-age 1h --json"])
def list_jobs(
    queue: QueueArgument,
    job_state: Annotated[
        str,
        typer.Argument(metavar="STATE", help="pending, active, scheduled, dead or completed."),
    ] = "pending",
    *,
    task: TaskOption = None,
    lane: LaneFilterOption = None,
    error: ErrorOption = None,
    group_key: GroupOption = None,
    min_age: MinAgeOption = None,
    max_age: MaxAgeOption = None,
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
    filters = parse_filters(task, lane, error, group_key, min_age, max_age)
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
        row |= {"completed_at": format_datetime(job.finished_at), "seconds": duration_s(job.attempts[-1])}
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
