"""`echomq job …`: one job, or some of a queue's jobs. Each verb returns the exit code."""

from collections.abc import Mapping
from typing import Final, assert_never

from echomq.batches import MAX_BATCH_SIZE
from echomq.blocking_jobs import SyncJobs
from echomq.cli.exits import ExitCode
from echomq.cli.hints import say_how_to_repeat
from echomq.cli.names import Asker
from echomq.cli.places import instant_of
from echomq.cli.render import Plain, View, as_json_bytes, created_at, instant
from echomq.errors import OutcomeUnknownError
from echomq.ids import JobId
from echomq.records import (
    Absent,
    Duplicate,
    Enqueued,
    Failed,
    Finished,
    Gone,
    Locked,
    Logs,
    Removed,
    Scheduled,
    StoredJob,
    Waiting,
)
from echomq.states import JobState

__all__ = ["add", "logs", "no_such", "remove", "say_locked", "show", "state"]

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
            view.record({**_head(jobs, jid, where), **place, **_row(row)}, texts=["last_error"])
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


def _row(row: StoredJob) -> Mapping[str, Plain]:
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
