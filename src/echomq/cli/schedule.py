"""`echomq schedule …`: what a queue has to run by itself, and when. Each verb returns the exit code."""

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Final, assert_never

from echomq.blocking_jobs import SyncJobs
from echomq.blocking_scheduling import SyncSchedules
from echomq.cli.exits import ExitCode
from echomq.cli.hints import nothing_in, say_how_to_repeat
from echomq.cli.names import Asker, near
from echomq.cli.render import Plain, View, as_json_bytes, instant
from echomq.cli.timings import policies, run_rows, timing_text
from echomq.errors import OutcomeUnknownError
from echomq.ids import JobId
from echomq.records import (
    Duplicate,
    NewSchedule,
    Occurrence,
    ScheduleGone,
    SchedulePaused,
    ScheduleRemoved,
    ScheduleResumed,
    StoredSchedule,
)
from echomq.tasks.envelope import peek_task_name

__all__ = ["add", "list_schedules", "next_runs", "pause", "remove", "resume", "run", "show"]

_READ_MAX: Final = 1000
_RUNS_SHOWN: Final = 5

_LATE_MS: Final = 60_000
_ONE_START_MS: Final = 60_000
"""Within this one start of a worker declares all that its code does."""


def list_schedules(schedules: SyncSchedules, client: Asker, view: View, *, most: int) -> int:
    """List the schedules, the soonest first: when each runs next, and what it has done so far."""
    now_ms = schedules.list(limit=1).now_ms
    read = list(islice(schedules.list_all(limit=min(most + 1, _READ_MAX)), most + 1))
    last_at = _last_declared(read)
    rows = [_row(view, one, now_ms, last_at) for one in read[:most]]
    view.rows({"queue": schedules.queue, "is_complete": len(read) <= most}, "schedules", rows)
    if not read:
        view.say(f"echomq: {schedules.queue} has no schedules on {client.server}")
        if about_queue := nothing_in(schedules.queue, client):
            view.say(f"echomq: {about_queue}")
    if gone := [one.name for one in read[:most] if _is_gone(one, last_at)]:
        view.say(
            f"echomq: their code was started since and declares them no more: {', '.join(gone)}; they go on until"
            f" `echomq schedule remove {schedules.queue} NAME`"
        )
    if late := [one.name for one in read[:most] if _is_late(one, now_ms)]:
        view.say(f"echomq: due for more than a minute: {', '.join(late)}; does a worker serve {schedules.queue}?")
    if len(read) > most:
        view.say(f"echomq: there are more; these are {most:,} (--limit)")
    return ExitCode.OK


def show(schedules: SyncSchedules, client: Asker, view: View, name: str) -> int:
    """Show all that is stored of a schedule."""
    found = schedules.get(name)
    if isinstance(found, ScheduleGone):
        return _none_such(schedules, client, view, name)
    now_ms = schedules.list(limit=1).now_ms
    view.record(
        {
            "queue": schedules.queue,
            **_row(view, found, now_ms, {}),
            **policies(found.trigger, found.misfire, overlaps=found.overlaps),
            "max_attempts": found.max_attempts,
            **as_json_bytes("payload", found.payload),
            "fault": found.error,
        }
    )
    return ExitCode.OK


def next_runs(
    schedules: SyncSchedules, client: Asker, view: View, name: str, *, count: int, after_ms: int | None
) -> int:
    """Show when a schedule runs next, also on the clock of its zone, and what becomes of ticks that a jump moves."""
    found = schedules.get(name)
    if isinstance(found, ScheduleGone):
        return _none_such(schedules, client, view, name)
    now_ms = schedules.list(limit=1).now_ms
    runs = found.next_runs(count, after_ms=after_ms)
    head = {
        "queue": schedules.queue,
        "schedule": name,
        "timing": timing_text(found.trigger),
        "state": _state(found, now_ms),
        **policies(found.trigger, found.misfire, overlaps=found.overlaps),
    }
    rows = [] if found.trigger is None else run_rows(found.trigger, runs, now_ms if after_ms is None else after_ms)
    view.rows(head, "runs", rows if view.is_json else [_short(row) for row in rows])
    if not rows:
        view.say(f"echomq: {name} has no next run: it is {_state(found, now_ms)}")
    for what, then in policies(found.trigger, found.misfire, overlaps=found.overlaps).items():
        view.say(f"echomq: {what.replace('_', ' ')}: {then}")
    return ExitCode.OK


def add(schedules: SyncSchedules, view: View, new: NewSchedule) -> int:
    """Declare a schedule, or change the one of this name; its next run stays where the timing is the same."""
    done = schedules.register_many([new])[0]
    view.record(
        {
            "queue": schedules.queue,
            "schedule": new.name,
            "answer": str(done.change),
            "next_at": instant(done.next_at_ms),
        }
    )
    if done.next_at_ms is None:
        view.say(f"echomq: {new.name} is paused: `echomq schedule resume {schedules.queue} {new.name}` ends that")
    return ExitCode.OK


def pause(schedules: SyncSchedules, client: Asker, view: View, name: str) -> int:
    """Keep a schedule from running until it is resumed."""
    answer = schedules.pause(name)
    match answer:
        case SchedulePaused():
            view.record({"queue": schedules.queue, "schedule": name, "paused": True})
            return ExitCode.OK
        case ScheduleGone():
            return _none_such(schedules, client, view, name)
        case _:
            assert_never(answer)


def resume(schedules: SyncSchedules, client: Asker, view: View, name: str) -> int:
    """End a pause."""
    answer = schedules.resume(name)
    match answer:
        case ScheduleResumed(next_at_ms=next_at_ms):
            view.record({"queue": schedules.queue, "schedule": name, "paused": False, "next_at": instant(next_at_ms)})
            return ExitCode.OK
        case ScheduleGone():
            return _none_such(schedules, client, view, name)
        case _:
            assert_never(answer)


def run(schedules: SyncSchedules, jobs: SyncJobs, client: Asker, view: View, name: str, *, job: str | None) -> int:
    """Insert a job as the schedule declares it, now; its runs go on as they are.

    The id is known before anything is sent, as in `job.add`; `jobs` are those of the same queue, which mint it.
    """
    jid = jobs.mint() if job is None else JobId.parse(job)
    try:
        answer = schedules.run_now(name, job_id=jid)
    except OutcomeUnknownError as error:
        say_how_to_repeat(error, jid, view)
        return ExitCode.FAILED
    match answer:
        case Occurrence(job_id=inserted):
            view.record({"queue": schedules.queue, "schedule": name, "job": str(inserted), "answer": "enqueued"})
            return ExitCode.OK
        case Duplicate(job_id=inserted):
            view.record({"queue": schedules.queue, "schedule": name, "job": str(inserted), "answer": "duplicate"})
            return ExitCode.OK
        case ScheduleGone():
            return _none_such(schedules, client, view, name)
        case _:
            assert_never(answer)


def remove(schedules: SyncSchedules, client: Asker, view: View, name: str, *, yes: bool) -> int:
    """Delete a schedule. Jobs that it has made stay."""
    if isinstance(schedules.get(name), ScheduleGone):
        return _none_such(schedules, client, view, name)
    if not view.may(f"delete the schedule {name} of {schedules.queue}", yes=yes):
        return ExitCode.NOT_CONFIRMED
    answer = schedules.remove(name)
    match answer:
        case ScheduleRemoved():
            view.record({"queue": schedules.queue, "schedule": name, "removed": True})
            return ExitCode.OK
        case ScheduleGone():
            return _none_such(schedules, client, view, name)
        case _:
            assert_never(answer)


# --- parts ------------------------------------------------------------------------------------------------------------


def _row(view: View, stored: StoredSchedule, now_ms: int, last_at: Mapping[str, int]) -> dict[str, Plain]:
    row: dict[str, Plain] = {
        "schedule": stored.name,
        "timing": timing_text(stored.trigger),
        "next_at": instant(stored.next_at_ms),
        "state": _state(stored, now_ms),
        "task": peek_task_name(stored.payload),
        "lane": stored.lane,
        "fires": stored.fires,
        "dropped": stored.dropped,
        "last_at": instant(stored.last_at_ms),
        "last_job": None if stored.last_job_id is None else str(stored.last_job_id),
        "declared_by": stored.source,
    }
    if view.is_json:
        runs = stored.next_runs(_RUNS_SHOWN)
        row |= {"next_runs": [instant(at) for at in runs], "last_tick": instant(stored.last_tick_ms)}
        row |= {"declared_at": instant(stored.declared_at_ms), "is_gone_from_code": _is_gone(stored, last_at)}
    elif _is_gone(stored, last_at):
        row["declared_by"] = f"{stored.source} (no more)"
    return row


def _last_declared(read: Sequence[StoredSchedule]) -> dict[str, int]:
    """Return when each source of code has declared anything last."""
    last_at: dict[str, int] = {}
    for one in read:
        if one.source is not None and one.declared_at_ms is not None:
            last_at[one.source] = max(last_at.get(one.source, 0), one.declared_at_ms)
    return last_at


def _is_late(stored: StoredSchedule, now_ms: int) -> bool:
    return stored.next_at_ms is not None and now_ms - stored.next_at_ms > _LATE_MS


def _is_gone(stored: StoredSchedule, last_at: Mapping[str, int]) -> bool:
    """Whether the code that declared it has declared others since, and not this one."""
    if stored.source is None or stored.declared_at_ms is None:
        return False
    return last_at.get(stored.source, 0) - stored.declared_at_ms > _ONE_START_MS


def _state(stored: StoredSchedule, now_ms: int) -> str:
    if stored.error is not None:
        return "broken"
    if stored.paused:
        return "paused"
    if stored.next_at_ms is None:
        return "set aside"
    return "due" if stored.next_at_ms <= now_ms else "waits"


def _short(row: dict[str, Plain]) -> dict[str, Plain]:
    return {name: value for name, value in row.items() if name != "at_ms"}


def _none_such(schedules: SyncSchedules, client: Asker, view: View, name: str) -> int:
    """Say that there is no such schedule, and which one may have been meant."""
    names = [one.name for one in islice(schedules.list_all(limit=_READ_MAX), _READ_MAX)]
    guess = near(name, names)
    view.say(
        f"echomq: {schedules.queue} has no schedule {name} on {client.server}"
        + (f"; did you mean {guess}?" if guess else "")
    )
    if not names and (about_queue := nothing_in(schedules.queue, client)):
        view.say(f"echomq: {about_queue}")
    return ExitCode.PRECONDITION_FAILED
