"""`echomq job list`: the jobs of one state, with what a person looks for in them. Returns the exit code.

What waits in lanes is pending too, so it follows what waits in none, one lane after the other. Many rows are read at a
time, and no long payload travels, since it tells only the task's name here.
"""

from collections.abc import Sequence
from typing import Final, assert_never

from echomq.batches import MAX_BATCH_SIZE
from echomq.blocking_jobs import SyncJobs
from echomq.cli.exits import ExitCode
from echomq.cli.hints import hint, hint_at_lanes, is_known, say_unknown_lane
from echomq.cli.names import Asker, set_of
from echomq.cli.render import Plain, View, created_at, instant
from echomq.errors import EchoMQError, InvalidNameError, ValidationError
from echomq.keys import check_lane
from echomq.records import BrowsedJob, Corrupt, Gone, JobSummary, LaneInfo
from echomq.states import SetName
from echomq.tasks.envelope import peek_task_name
from echomq.transitions.browse import browse
from echomq.transitions.lanes import get_lane, lanes

__all__ = ["list_jobs"]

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
    return [_row(view, name, one, about) for one, about in zip(found, told, strict=True)]


def _row(view: View, name: SetName, one: BrowsedJob, about: JobSummary | Gone | Corrupt) -> dict[str, Plain]:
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
