"""The arguments of `echomq job`.

`echomq job …`: one job, or some of a queue's jobs. Each verb returns the exit code.

`echomq job cancel`: a job is taken back, as `JobHandle.cancel` does it. The verb returns the exit code.

`echomq job list`: the jobs of one state, with what a person looks for in them. Returns the exit code.

What waits in lanes is pending too, so it follows what waits in none, one lane after the other. Many rows are read at a
time, and no long payload travels, since it tells only the task's name here.

`echomq job retry`: dead jobs run again, one or all that failed. Each verb returns the exit code.

A job that somebody cancelled is dead as well, and whoever repeats what failed does not mean it. For one that expired it
is too late. So all means those that failed, unless told otherwise.
"""

import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Annotated, Final, assert_never

import typer

from echomq._utils.text import pluralize
from echomq.cli.exit_codes import ExitCode
from echomq.cli.lookup import (
    Asker,
    hint,
    hint_at_lanes,
    instant_of,
    is_known,
    say_how_to_repeat,
    say_unknown_lane,
    set_of,
)
from echomq.cli.options import Json, Limit, Queue, Url, Yes, end_with, examples, noun, on_queue, variable_of
from echomq.cli.output import Plain, View, as_json_bytes, created_at, instant
from echomq.client._sync.jobs import SyncJobs
from echomq.errors import (
    CANCELLED,
    EXPIRED,
    EchoMQError,
    InvalidNameError,
    OutcomeUnknownError,
    ValidationError,
    parse_dead_reason,
)
from echomq.protocol.ids import JobId
from echomq.protocol.keys import check_lane
from echomq.protocol.limits import MAX_BATCH_SIZE, MAX_PAYLOAD_BYTES
from echomq.protocol.records import (
    Absent,
    AlreadyDead,
    BrowsedJob,
    Cancelled,
    CancelRequested,
    Corrupt,
    Duplicate,
    Enqueued,
    Failed,
    Finished,
    Gone,
    JobSummary,
    LaneInfo,
    Locked,
    Logs,
    NotDead,
    Removed,
    Reprocessed,
    Scheduled,
    StoredJob,
    Waiting,
)
from echomq.protocol.states import JobState, SetName
from echomq.protocol.transitions.lanes import get_lane, lanes
from echomq.protocol.transitions.queries import browse
from echomq.tasks.serialization.envelope import peek_task_name

__all__ = [
    "add",
    "cancel",
    "job_app",
    "list_jobs",
    "logs",
    "no_such",
    "remove",
    "retry",
    "retry_all",
    "say_locked",
    "show",
    "state",
]


_RUNS_ON: Final = (
    "echomq: it was running: its worker finds out as it renews the lease, and cancels a coroutine then, while a plain"
    " function runs to its end; the result is refused (`echomq job cancel` tells its handler at once)"
)


def add(
    jobs: SyncJobs,
    view: View,
    payload: bytes,
    *,
    job: str | None = None,
    delay_ms: int | None = None,
    lane: str | None = None,
    max_attempts: int | None = None,
) -> int:
    """Add a job, in a lane or in none: ready at once, or after a delay. With an id of yours twice is once.

    The id is known before anything is sent. So who was not told what became of it can repeat it with that id.
    """
    jid = jobs.mint() if job is None else JobId.parse(job)
    answer: Enqueued | Scheduled | Duplicate
    try:
        if delay_ms is None:
            answer = jobs.enqueue(payload, job_id=jid, lane=lane, max_attempts=max_attempts)
        else:
            answer = jobs.enqueue_in(payload, job_id=jid, delay_ms=delay_ms, lane=lane, max_attempts=max_attempts)
    except OutcomeUnknownError as error:
        say_how_to_repeat(error, jid, view)
        return ExitCode.FAILED
    match answer:
        case Enqueued():
            word = "enqueued"
        case Scheduled():
            word = "scheduled"
        case Duplicate():
            word = "duplicate"
        case _:
            assert_never(answer)
    view.record({"queue": jobs.queue, "job": str(jid), "answer": word})
    return ExitCode.OK


def show(jobs: SyncJobs, client: Asker, view: View, job: str) -> int:
    """Show all that is stored about a job: its row, or its kept result once it has ended."""
    jid = JobId.parse(job)
    row = jobs.get_job(jid)
    match row:
        case StoredJob():
            where = jobs.get_state(jid)
            place = instant_of(client, jobs.keys, jid, where)
            view.record({**_head(jobs, jid, where), **place, **_row_job(row)}, texts=["last_error"])
            return ExitCode.OK
        case Absent():
            return _show_ending(jobs, client, view, jid)
        case _:
            assert_never(row)


def state(jobs: SyncJobs, client: Asker, view: View, job: str) -> int:
    """Show where a job is: one word."""
    jid = JobId.parse(job)
    word = str(jobs.get_state(jid))
    if word == JobState.ABSENT and isinstance(jobs.get_result(jid), Finished):
        word = "completed"
    if view.is_json:
        view.record({"queue": jobs.queue, "job": str(jid), "state": word})
    else:
        view.lines({}, "", [word])
    return ExitCode.PRECONDITION_FAILED if word == JobState.ABSENT else ExitCode.OK


def logs(jobs: SyncJobs, client: Asker, view: View, job: str, *, limit: int) -> int:
    """Show a job's last log lines, oldest first."""
    jid = JobId.parse(job)
    answer = jobs.logs(jid, count=1)
    match answer:
        case Logs(total=total):
            found = jobs.logs(jid, start=max(total - limit, 0), count=min(limit, MAX_BATCH_SIZE))
            lines = found.lines if isinstance(found, Logs) else ()
            text = [line.decode("utf-8", "backslashreplace") for line in lines]
            view.lines({"queue": jobs.queue, "job": str(jid), "total": total}, "lines", text)
            if not total:
                view.say(f"echomq: job {jid} has logged nothing")
            return ExitCode.OK
        case Gone():
            if not isinstance(jobs.get_result(jid), Finished):
                return no_such(jobs, client, view, jid)
            view.lines({"queue": jobs.queue, "job": str(jid), "total": 0}, "lines", [])
            view.say(f"echomq: job {jid} is completed, and what a job has logged is deleted when it completes")
            return ExitCode.OK
        case _:
            assert_never(answer)


def remove(jobs: SyncJobs, client: Asker, view: View, job: str, *, yes: bool) -> int:
    """Delete a job from wherever it is, with its logs and result.

    The worker of one that runs is not told, and finds out as it renews the lease.
    """
    jid = JobId.parse(job)
    where = jobs.get_state(jid)
    if where is JobState.ABSENT and isinstance(jobs.get_result(jid), Gone):
        return no_such(jobs, client, view, jid)
    if not view.may(f"delete job {jid} of {jobs.queue}, which is {where}", yes=yes):
        return ExitCode.NOT_CONFIRMED
    answer = jobs.remove(jid)
    match answer:
        case Removed():
            view.record({"queue": jobs.queue, "job": str(jid), "removed": True})
            if where is JobState.ACTIVE:
                view.say(_RUNS_ON)
            return ExitCode.OK
        case Gone():
            return no_such(jobs, client, view, jid)
        case Locked():
            return say_locked(view, jid)
        case _:
            assert_never(answer)


def _head(jobs: SyncJobs, job: JobId, where: str) -> dict[str, Plain]:
    return {"queue": jobs.queue, "job": str(job), "state": str(where), "created_at": created_at(job)}


def _row_job(row: StoredJob) -> Mapping[str, Plain]:
    return {
        "attempts": row.attempts,
        "max_attempts": row.max_attempts,
        "unspent": row.uncounted or None,
        "lane": row.lane,
        "last_error": row.last_error,
        "died_at": instant(row.died_at_ms),
        **as_json_bytes("progress", row.progress),
        **as_json_bytes("payload", row.payload),
    }


def _show_ending(jobs: SyncJobs, client: Asker, view: View, job: JobId) -> int:
    ending = jobs.get_result(job)
    match ending:
        case Finished():
            view.record(
                {
                    **_head(jobs, job, "completed"),
                    "attempts": ending.attempts,
                    "completed_at": instant(ending.completed_at_ms),
                    **as_json_bytes("result", ending.result),
                }
            )
            return ExitCode.OK
        case Gone() | Failed() | Waiting():  # the latter two came and went between two questions
            return no_such(jobs, client, view, job)
        case _:
            assert_never(ending)


def no_such(jobs: SyncJobs, client: Asker, view: View, job: JobId) -> int:
    """Say that there is no job of an id, and return the exit code of that."""
    view.say(f"echomq: {jobs.queue} has no job {job}, and no kept result of it, on {client.server}")
    return ExitCode.PRECONDITION_FAILED


def say_locked(view: View, job: JobId) -> int:
    """Say that a worker of another speaker holds a job, and return the exit code of that."""
    view.say(f"echomq: a worker holds the lock of job {job}, so it stays: try again when that has expired")
    return ExitCode.PRECONDITION_FAILED


def cancel(jobs: SyncJobs, client: Asker, view: View, job: str, *, reason: str) -> int:
    """Delete a job that waits, and have the worker of one that runs end it. What has ended is left as it is."""
    jid = JobId.parse(job)
    answer = jobs.cancel(jid, reason=reason)
    match answer:
        case Cancelled():
            view.record({"queue": jobs.queue, "job": str(jid), "answer": "cancelled"})
            view.say("echomq: it waited, and is deleted: it will not run")
            return ExitCode.OK
        case CancelRequested():
            view.record({"queue": jobs.queue, "job": str(jid), "answer": "asked"})
            view.say(
                "echomq: it runs, and its worker is told to end it: then it is dead, as cancelled (`echomq job state`)"
            )
            return ExitCode.OK
        case AlreadyDead():
            view.say(f"echomq: job {jid} is dead already, and is left as it is")
            return ExitCode.PRECONDITION_FAILED
        case Gone():
            if isinstance(jobs.get_result(jid), Finished):
                view.say(f"echomq: job {jid} is completed already, and is left as it is")
                return ExitCode.PRECONDITION_FAILED
            return no_such(jobs, client, view, jid)
        case Locked():
            return say_locked(view, jid)
        case _:
            assert_never(answer)


_LANES_MAX: Final = 100
"""How many lanes are asked for their jobs in one round trip."""

_PAYLOAD_BYTES_MAX: Final = 64 * 1024
"""The longest payload that is read for the name of its task."""

_ERROR_BYTES_MAX: Final = 1024 * 1024


def list_jobs(
    jobs: SyncJobs,
    client: Asker,
    view: View,
    word: str,
    *,
    limit: int,
    newest_first: bool | None,
    lane: str | None = None,
    lane_from: str = "",
) -> int:
    """List jobs of one set: pending and dead newest first, active and schedule soonest first, unless told otherwise.

    With a lane: those that wait in it, which goes with pending alone; `lane_from` is the variable that named it, if one
    did. Without one, pending are those in no lane, and then those in lanes, by the lanes' names.
    """
    name = set_of(word)
    if lane is not None and lane_from and name is not SetName.PENDING:
        raise ValidationError(
            f"{lane_from} names the lane {lane}, and a lane goes with what is pending only: take {lane_from} out of the"
            f" environment to list what is {word}"
        )
    most = limit + 1  # the one too many tells that there are more
    found = _in_set(jobs, name, lane, most, newest_first=newest_first)
    has_lanes = name is SetName.PENDING and lane is None
    if has_lanes:
        found += _in_lanes(jobs, client, most - len(found), newest_first=newest_first)
    is_complete = len(found) <= limit
    of_lane: dict[str, Plain] = {} if lane is None else {"lane": lane}
    head: dict[str, Plain] = {"queue": jobs.queue, "state": str(name), **of_lane, "is_complete": is_complete}
    view.rows(head, "jobs", _rows(jobs, view, name, found[:limit]), ends_in_text=name is SetName.DEAD)
    if not found and lane is not None:
        if is_known(client.run(get_lane(jobs.keys, lane))):
            view.say(f"echomq: no job of {jobs.queue} waits in lane {lane}")
        else:
            say_unknown_lane(jobs.keys, lane, client, view)
    elif not found:
        view.say(f"echomq: no job of {jobs.queue} is in {name}")
        hint(jobs.queue, client, view)
    elif not is_complete:
        view.say(f"echomq: there are more; these are {limit:,} (--limit)")
        if has_lanes:
            hint_at_lanes(jobs.keys, "what waits in lanes is listed last", client, view)
    return ExitCode.OK


def _in_set(
    jobs: SyncJobs,
    name: SetName,
    lane: str | None,
    most: int,
    *,
    newest_first: bool | None,
    after: BrowsedJob | None = None,
) -> list[BrowsedJob]:
    """Return up to `most` jobs of a set or a lane, page by page."""
    found: list[BrowsedJob] = []
    while len(found) < most:
        size = min(most - len(found), MAX_BATCH_SIZE)
        page = jobs.browse(name, lane=lane, limit=size, newest_first=newest_first, after=after)
        found += page.jobs
        after = page.after
        if after is None:
            break
    return found


def _in_lanes(jobs: SyncJobs, client: Asker, most: int, *, newest_first: bool | None) -> list[BrowsedJob]:
    """Return up to `most` jobs that wait in lanes, one lane after the other. Many lanes are asked in one round trip."""
    found: list[BrowsedJob] = []
    cursor: str | None = None
    while len(found) < most:
        page = client.run(lanes(jobs.keys, cursor=cursor, limit=_LANES_MAX))
        found += _in_these(jobs, client, page.lanes, most - len(found), newest_first=newest_first)
        cursor = page.cursor
        if cursor is None or not any(info.depth or info.in_flight for info in page.lanes):
            break  # lanes that have settings only come last
    return found


def _in_these(
    jobs: SyncJobs, client: Asker, infos: Sequence[LaneInfo], most: int, *, newest_first: bool | None
) -> list[BrowsedJob]:
    wanted: dict[str, int] = {}
    for info in infos:
        if info.depth and most > 0 and _can_be_named(info.lane):
            wanted[info.lane] = min(info.depth, most)
            most -= wanted[info.lane]
    calls = [
        browse(jobs.keys, SetName.PENDING, lane=lane, limit=min(size, MAX_BATCH_SIZE), newest_first=newest_first)
        for lane, size in wanted.items()
    ]
    found: list[BrowsedJob] = []
    for (lane, size), page in zip(wanted.items(), client.run_all(calls) if calls else (), strict=True):
        if isinstance(page, EchoMQError):
            raise page
        found += page.jobs
        if page.after is not None:
            rest = size - len(page.jobs)
            found += _in_set(jobs, SetName.PENDING, lane, rest, newest_first=newest_first, after=page.after)
    return found


def _can_be_named(lane: str) -> bool:
    """Say whether a lane can be asked for: other speakers may have others, which `lane list` shows."""
    try:
        check_lane(lane)
    except InvalidNameError:
        return False
    return True


def _rows(jobs: SyncJobs, view: View, name: SetName, found: Sequence[BrowsedJob]) -> list[dict[str, Plain]]:
    told = jobs.get_summaries(
        [one.job_id for one in found],
        error_bytes=_ERROR_BYTES_MAX if name is SetName.DEAD else 0,
        payload_bytes=_PAYLOAD_BYTES_MAX,
    )
    return [_row_job_list(view, name, one, about) for one, about in zip(found, told, strict=True)]


def _row_job_list(view: View, name: SetName, one: BrowsedJob, about: JobSummary | Gone | Corrupt) -> dict[str, Plain]:
    """Return what is told of a job: of a ghost, and of one whose row is damaged, only where it is."""
    known = about if isinstance(about, JobSummary) else JobSummary(one.job_id, 0)
    row: dict[str, Plain] = {
        "job": str(one.job_id),
        "task": peek_task_name(known.payload),
        "lane": known.lane,
        "created_at": created_at(one.job_id),
    }
    match name:
        case SetName.PENDING:
            pass
        case SetName.SCHEDULE:
            row["due_at"] = instant(one.at_ms)
        case SetName.ACTIVE:
            row["lease_ends_at"] = instant(one.at_ms)
        case SetName.DEAD:
            row["died_at"] = instant(known.died_at_ms)
            row["attempts"] = known.attempts if known is about else None
            row["error"] = known.error if view.is_json else _first_line(known.error)
        case _:
            assert_never(name)
    return row


def _first_line(error: str | None) -> str:
    """Return the line of an error that stands for all of it: workers write type and message there."""
    return next(iter((error or "").strip().splitlines()), "")


_WORD_BYTES: Final = 32
"""How much of an error is read to tell whether it is one: more than the longest word and a colon."""


def retry(jobs: SyncJobs, client: Asker, view: View, job: str, *, fresh: bool) -> int:
    """Make a dead job ready again, however it ended: it was named."""
    jid = JobId.parse(job)
    answer = jobs.reprocess(jid, reset_attempts=fresh)
    match answer:
        case Reprocessed():
            view.record({"queue": jobs.queue, "job": str(jid), "ready": True})
            return ExitCode.OK
        case NotDead():
            view.say(f"echomq: job {jid} is {jobs.get_state(jid)} and not dead, so there is nothing to retry")
            return ExitCode.PRECONDITION_FAILED
        case Gone():
            return no_such(jobs, client, view, jid)
        case _:
            assert_never(answer)


def retry_all(jobs: SyncJobs, view: View, *, fresh: bool, yes: bool, cancelled: bool = False) -> int:
    """Make all dead jobs ready again that failed, oldest first; with `cancelled` those too that somebody cancelled.

    What is cancelled between the question and the retry stays dead as well: the server judges each job as it moves it.
    """
    found = _count(jobs)
    due = found[""] + (found[CANCELLED] if cancelled else 0)
    spared = (EXPIRED,) if cancelled else (CANCELLED, EXPIRED)
    if due and not view.may(_question(jobs.queue, found, due, spared), yes=yes):
        return ExitCode.NOT_CONFIRMED
    count = 0
    after: JobId | None = None
    while due:
        step = jobs.reprocess_many(limit=MAX_BATCH_SIZE, after=after, reset_attempts=fresh, skip_reasons=spared)
        count += step.count
        after = step.after
        if after is None:
            break
    left: dict[str, Plain] = {f"{word}_left": found[word] for word in spared if found[word] or view.is_json}
    view.record({"queue": jobs.queue, "ready": count, **left})
    if CANCELLED in spared and found[CANCELLED]:
        view.say("echomq: what was cancelled stays dead: --cancelled runs that again too")
    return ExitCode.OK


def _count(jobs: SyncJobs) -> Counter[str]:
    """Count the dead jobs by how they ended, under the words of `deaths`, and those that failed under none."""
    found = Counter[str]()
    after: BrowsedJob | None = None
    while True:
        page = jobs.browse(SetName.DEAD, limit=MAX_BATCH_SIZE, newest_first=False, after=after)
        for told in jobs.get_summaries([one.job_id for one in page.jobs], error_bytes=_WORD_BYTES):
            if isinstance(told, JobSummary):
                death = parse_dead_reason(told.error or "")
                found["" if death is None else death.kind] += 1
        after = page.after
        if after is None:
            return found


def _question(queue: str, found: Counter[str], due: int, spared: Sequence[str]) -> str:
    again = f"run {pluralize(due, 'dead job')} of {queue} again"
    if CANCELLED not in spared and found[CANCELLED]:
        again += f", of which {found[CANCELLED]:,} {_was(found[CANCELLED])} cancelled"
    staying = [f"{found[word]:,} {word}" for word in spared if found[word]]
    if staying:
        again += f" (not the {' and '.join(staying)})"
    return again


def _was(count: int) -> str:
    return "was" if count == 1 else "were"


job_app = noun("job", "One job of a queue, or some of its jobs.")

Id = Annotated[str, typer.Argument(metavar="ID", help="The job's id, JOB and 11 characters.", show_default=False)]
Fresh = Annotated[
    bool,
    typer.Option("--fresh", envvar="ECHOMQ_FRESH", help="Give it all its attempts again, and not one more."),
]


@job_app.command("add", epilog=examples("echomq job add mail '{\"to\": 7}'", "echomq job add mail - < payload.bin"))
def add_command(
    queue: Queue,
    *,
    payload: Annotated[
        str, typer.Argument(metavar="PAYLOAD", help="The payload as text; - reads it from standard input.")
    ] = "",
    job: Annotated[
        str | None,
        typer.Option("--id", envvar="ECHOMQ_ID", help="An id of yours: a second time changes nothing."),
    ] = None,
    delay_ms: Annotated[
        int | None, typer.Option(min=0, envvar="ECHOMQ_DELAY_MS", help="Run it after so many milliseconds.")
    ] = None,
    lane: Annotated[
        str | None, typer.Option(envvar="ECHOMQ_LANE", help="Whose lane it waits in; without it, in none.")
    ] = None,
    max_attempts: Annotated[
        int | None, typer.Option(min=1, envvar="ECHOMQ_MAX_ATTEMPTS", help="A cap of its own.")
    ] = None,
    url: Url = None,
    json: Json = False,
) -> None:
    """Add a job to a queue."""
    view = View.of_terminal(is_json=json)
    on_queue(
        url,
        queue,
        lambda jobs, _client: add(
            jobs, view, _payload(payload), job=job, delay_ms=delay_ms, lane=lane, max_attempts=max_attempts
        ),
    )


@job_app.command(
    "show", epilog=examples("echomq job show mail JOB0NgWefAEJfs", "echomq job show mail JOB0NgWefAEJfs --json")
)
def show_command(queue: Queue, job: Id, *, url: Url = None, json: Json = False) -> None:
    """Show all that is stored about a job, or its kept result once it has ended."""
    view = View.of_terminal(is_json=json)
    on_queue(url, queue, lambda jobs, client: show(jobs, client, view, job))


@job_app.command(
    "state", epilog=examples("echomq job state mail JOB0NgWefAEJfs", "echomq job state mail JOB0NgWefAEJfs --json")
)
def state_command(queue: Queue, job: Id, *, url: Url = None, json: Json = False) -> None:
    """Show where a job is, in one word."""
    view = View.of_terminal(is_json=json)
    on_queue(url, queue, lambda jobs, client: state(jobs, client, view, job))


@job_app.command(
    epilog=examples("echomq job logs mail JOB0NgWefAEJfs", "echomq job logs mail JOB0NgWefAEJfs --limit 5")
)
def logs_command(queue: Queue, job: Id, *, limit: Limit = 100, url: Url = None, json: Json = False) -> None:
    """Show a job's last log lines, oldest first."""
    view = View.of_terminal(is_json=json)
    on_queue(url, queue, lambda jobs, client: logs(jobs, client, view, job, limit=limit))


@job_app.command(
    "list", epilog=examples("echomq job list mail --lane acme", "echomq job list mail dead --limit 1000 --json")
)
def list_(
    context: typer.Context,
    queue: Queue,
    *,
    in_state: Annotated[
        str, typer.Argument(metavar="STATE", help="pending, active, scheduled or dead.", envvar="ECHOMQ_STATE")
    ] = "pending",
    lane: Annotated[
        str | None, typer.Option(envvar="ECHOMQ_LANE", help="Those that wait in this lane; pending only.")
    ] = None,
    limit: Limit = 100,
    newest_first: Annotated[
        bool | None,
        typer.Option(
            "--newest-first/--oldest-first",
            envvar="ECHOMQ_NEWEST_FIRST",
            help="In which order. Left out: pending and dead newest first, active and scheduled soonest first.",
        ),
    ] = None,
    url: Url = None,
    json: Json = False,
) -> None:
    """List jobs of a queue that are in one state."""
    view = View.of_terminal(is_json=json)
    lane_from = variable_of(context, "lane", "ECHOMQ_LANE")
    on_queue(
        url,
        queue,
        lambda jobs, client: list_jobs(
            jobs, client, view, in_state, limit=limit, newest_first=newest_first, lane=lane, lane_from=lane_from
        ),
    )


@job_app.command(
    epilog=examples(
        "echomq job cancel mail JOB0NgWefAEJfs", "echomq job cancel mail JOB0NgWefAEJfs --reason 'sold out'"
    )
)
def cancel_command(
    queue: Queue,
    job: Id,
    *,
    reason: Annotated[
        str,
        typer.Option(envvar="ECHOMQ_REASON", help="Why: it stands in the error of the dead job.", show_default=False),
    ] = "",
    url: Url = None,
    json: Json = False,
) -> None:
    """Take a job back: one that waits is deleted, one that runs is ended by its worker and dead then."""
    view = View.of_terminal(is_json=json)
    on_queue(url, queue, lambda jobs, client: cancel(jobs, client, view, job, reason=reason))


@job_app.command(
    epilog=examples("echomq job remove mail JOB0NgWefAEJfs", "echomq job remove mail JOB0NgWefAEJfs --yes")
)
def remove_command(queue: Queue, job: Id, *, yes: Yes = False, url: Url = None, json: Json = False) -> None:
    """Delete a job from wherever it is, with its logs and its result. To end one that runs, cancel it."""
    view = View.of_terminal(is_json=json)
    on_queue(url, queue, lambda jobs, client: remove(jobs, client, view, job, yes=yes))


@job_app.command(
    "retry", epilog=examples("echomq job retry mail JOB0NgWefAEJfs", "echomq job retry mail --all --fresh")
)
def retry_command(
    queue: Queue,
    *,
    job: Annotated[str | None, typer.Argument(metavar="[ID]", help="The job's id.", show_default=False)] = None,
    every: Annotated[
        bool,
        typer.Option("--all", envvar="ECHOMQ_ALL", help="All that failed: no cancelled jobs, and no expired ones."),
    ] = False,
    cancelled: Annotated[
        bool, typer.Option("--cancelled", envvar="ECHOMQ_CANCELLED", help="With --all: the cancelled ones too.")
    ] = False,
    fresh: Fresh = False,
    yes: Yes = False,
    url: Url = None,
    json: Json = False,
) -> None:
    """Make a dead job ready again, or all that failed. Without --fresh, one that used up its attempts gets one more."""
    view = View.of_terminal(is_json=json)
    if job is not None and not every:
        on_queue(url, queue, lambda jobs, client: retry(jobs, client, view, job, fresh=fresh))
    if job is None and every:
        on_queue(url, queue, lambda jobs, _client: retry_all(jobs, view, fresh=fresh, cancelled=cancelled, yes=yes))
    end_with(_refuse_retry)


def _refuse_retry() -> int:
    raise ValidationError("give either the ID of a job or --all")


def _payload(text: str) -> bytes:
    if text != "-":
        return text.encode("utf-8", "surrogateescape")
    # One byte over the limit is enough to be refused for its size.
    return sys.stdin.buffer.read(MAX_PAYLOAD_BYTES + 1)
