"""The arguments of `echomq schedule`.

`echomq schedule …`: what a queue has to run by itself, and when. Each verb returns the exit code.
"""

import sys
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Annotated, Final, assert_never

import msgspec
import typer

from echomq.cli.exit_codes import ExitCode
from echomq.cli.lookup import Asker, near, nothing_in, say_how_to_repeat
from echomq.cli.options import Json, Limit, Queue, Url, Yes, examples, noun, on_app, on_schedules
from echomq.cli.output import Plain, View, as_json_bytes, instant
from echomq.cli.timing import instant_ms, policies, run_rows, span_ms, timing_of, timing_text
from echomq.client._sync.jobs import SyncJobs
from echomq.client._sync.schedules import SyncSchedules
from echomq.errors import DecodeError, InvalidOptionError, OutcomeUnknownError
from echomq.protocol.ids import JobId
from echomq.protocol.limits import MAX_PAYLOAD_BYTES
from echomq.protocol.records import (
    Duplicate,
    NewSchedule,
    Occurrence,
    ScheduleGone,
    SchedulePaused,
    ScheduleRemoved,
    ScheduleResumed,
    StoredSchedule,
)
from echomq.protocol.timing import DstFoldPolicy, DstGapPolicy, MisfireMode, MisfirePolicy
from echomq.tasks.serialization.envelope import decode_envelope, peek_task_name

__all__ = ["add", "list_schedules", "next_runs", "pause", "remove", "resume", "run", "schedule_app", "show"]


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


schedule_app = noun("schedule", "What a queue has to run by itself: once a period, or when a cron text says so.")

Name = Annotated[str, typer.Argument(metavar="NAME", help="The schedule's name.", show_default=False)]


@schedule_app.command("list", epilog=examples("echomq schedule list mail", "echomq schedule list mail --json"))
def list_(queue: Queue, *, limit: Limit = 100, url: Url = None, json: Json = False) -> None:
    """List the schedules of a queue, the soonest first. With --json each has its next five runs."""
    view = View.of_terminal(is_json=json)
    on_schedules(url, queue, lambda schedules, client: list_schedules(schedules, client, view, most=limit))


@schedule_app.command(
    "show", epilog=examples("echomq schedule show mail nightly", "echomq schedule show mail nightly --json")
)
def show_command(queue: Queue, name: Name, *, url: Url = None, json: Json = False) -> None:
    """Show all that is stored of a schedule."""
    view = View.of_terminal(is_json=json)
    on_schedules(url, queue, lambda schedules, client: show(schedules, client, view, name))


@schedule_app.command(
    "next",
    epilog=examples(
        "echomq schedule next mail nightly", "echomq schedule next mail nightly --after 2027-03-26 --count 4"
    ),
)
def next_(
    queue: Queue,
    name: Name,
    *,
    count: Annotated[int, typer.Option(min=1, max=1000, envvar="ECHOMQ_COUNT", help="How many runs.")] = 5,
    after: Annotated[
        str | None,
        typer.Option(
            envvar="ECHOMQ_AFTER",
            metavar="TIME",
            help="Those after this date and time, such as the night of a change of the clock.",
            show_default=False,
        ),
    ] = None,
    url: Url = None,
    json: Json = False,
) -> None:
    """Show when a schedule runs next, also on the clock of its zone, and what becomes of runs that this moves."""
    view = View.of_terminal(is_json=json)
    on_schedules(
        url,
        queue,
        lambda schedules, client: next_runs(
            schedules,
            client,
            view,
            name,
            count=count,
            after_ms=None if after is None else instant_ms("after", after),
        ),
    )


@schedule_app.command(
    epilog=examples(
        "echomq schedule add mail digest --every 1h --task digest --args '{\"user\": 7}'",
        "echomq schedule add mail nightly --cron '30 2 * * *' --zone Europe/Berlin --task nightly",
    )
)
def add_command(
    queue: Queue,
    name: Name,
    *,
    every: Annotated[
        str | None, typer.Option(envvar="ECHOMQ_EVERY", help="A period, as 30s, 5m or 1h30m.", show_default=False)
    ] = None,
    cron: Annotated[
        str | None,
        typer.Option(
            envvar="ECHOMQ_CRON",
            help="Five fields: minute, hour, day of month, month, day of week; or @daily and the like.",
            show_default=False,
        ),
    ] = None,
    zone: Annotated[
        str, typer.Option("--zone", "--tz", envvar="ECHOMQ_ZONE", help="Whose clock --cron reads.")
    ] = "UTC",
    skipped: Annotated[
        DstGapPolicy,
        typer.Option(envvar="ECHOMQ_SKIPPED", help="What becomes of times that the zone's clock leaves out."),
    ] = DstGapPolicy.CRON,
    repeated: Annotated[
        DstFoldPolicy, typer.Option(envvar="ECHOMQ_REPEATED", help="And of those that it shows twice.")
    ] = DstFoldPolicy.CRON,
    missed: Annotated[
        MisfireMode, typer.Option(envvar="ECHOMQ_MISSED", help="What becomes of runs that came while no worker ran.")
    ] = MisfireMode.ONCE,
    grace: Annotated[
        str, typer.Option(envvar="ECHOMQ_GRACE", help="With --missed skip: how late one may still run_command.")
    ] = "1m",
    most: Annotated[
        int, typer.Option(min=1, max=1000, envvar="ECHOMQ_MOST", help="With --missed all: how many at most.")
    ] = 100,
    no_overlap: Annotated[
        bool,
        typer.Option(
            "--no-overlap", envvar="ECHOMQ_NO_OVERLAP", help="No job while that of the last run_command is there."
        ),
    ] = False,
    task: Annotated[
        str | None, typer.Option(envvar="ECHOMQ_TASK", help="The task that the jobs are of.", show_default=False)
    ] = None,
    args: Annotated[
        str | None,
        typer.Option(envvar="ECHOMQ_ARGS", help="Its arguments by name, a JSON object.", show_default=False),
    ] = None,
    payload: Annotated[
        str | None,
        typer.Option(
            envvar="ECHOMQ_PAYLOAD",
            help="The payload as text, for jobs of no task; - reads it from standard input.",
            show_default=False,
        ),
    ] = None,
    lane: Annotated[
        str | None, typer.Option(envvar="ECHOMQ_LANE", help="Whose lane the jobs wait in; without it, in none.")
    ] = None,
    max_attempts: Annotated[
        int | None, typer.Option(min=1, envvar="ECHOMQ_MAX_ATTEMPTS", help="A cap of the jobs' own.")
    ] = None,
    url: Url = None,
    json: Json = False,
) -> None:
    """Declare a schedule, or change the one of this name: its next run stays where the timing is the same."""
    view = View.of_terminal(is_json=json)

    def new() -> NewSchedule:
        return NewSchedule(
            name=name,
            trigger=timing_of(every, cron, zone, skipped, repeated),
            payload=_payload(task, args, payload),
            lane=lane,
            max_attempts=max_attempts,
            misfire=MisfirePolicy(missed, span_ms("grace", grace), most),
            overlaps=not no_overlap,
        )

    on_schedules(url, queue, lambda schedules, _client: add(schedules, view, new()))


@schedule_app.command(
    epilog=examples("echomq schedule pause mail nightly", "echomq schedule pause mail nightly --json")
)
def pause_command(queue: Queue, name: Name, *, url: Url = None, json: Json = False) -> None:
    """Keep a schedule from running until it is resumed, however often it is declared. Nothing is made up for."""
    view = View.of_terminal(is_json=json)
    on_schedules(url, queue, lambda schedules, client: pause(schedules, client, view, name))


@schedule_app.command(
    epilog=examples("echomq schedule resume mail nightly", "echomq schedule resume mail nightly --json")
)
def resume_command(queue: Queue, name: Name, *, url: Url = None, json: Json = False) -> None:
    """End a pause: it goes on with its first run after now."""
    view = View.of_terminal(is_json=json)
    on_schedules(url, queue, lambda schedules, client: resume(schedules, client, view, name))


@schedule_app.command(
    "run", epilog=examples("echomq schedule run mail nightly", "echomq schedule run mail nightly --json")
)
def run_command(
    queue: Queue,
    name: Name,
    *,
    job: Annotated[
        str | None,
        typer.Option("--id", envvar="ECHOMQ_ID", help="An id of yours: a second time changes nothing."),
    ] = None,
    url: Url = None,
    json: Json = False,
) -> None:
    """Add a job as the schedule makes it, now. Its runs go on as they are."""
    view = View.of_terminal(is_json=json)
    on_app(
        url,
        lambda app, client: run(app.schedules_sync(queue), app.jobs_sync(queue), client, view, name, job=job),
    )


@schedule_app.command(
    epilog=examples("echomq schedule remove mail nightly", "echomq schedule remove mail nightly --yes")
)
def remove_command(queue: Queue, name: Name, *, yes: Yes = False, url: Url = None, json: Json = False) -> None:
    """Delete a schedule. Jobs that it has made stay. A program that declares it brings it back: pause it instead."""
    view = View.of_terminal(is_json=json)
    on_schedules(url, queue, lambda schedules, client: remove(schedules, client, view, name, yes=yes))


def _payload(task: str | None, args: str | None, payload: str | None) -> bytes:
    """Return what was given as the payload, or an envelope for a task. Raises `InvalidOptionError`."""
    if task is None:
        if args is not None:
            raise InvalidOptionError("args", args, "given together with --task")
        if payload == "-":
            return sys.stdin.buffer.read(MAX_PAYLOAD_BYTES + 1)
        return (payload or "").encode()
    if payload is not None:
        raise InvalidOptionError("payload", payload, "for jobs of no task: give --task and --args, or --payload")
    try:
        arguments = msgspec.json.decode(args or "{}", type=dict[str, msgspec.Raw])
        written = msgspec.json.encode({"task": task, "args": arguments})
    except (msgspec.DecodeError, UnicodeError):
        raise InvalidOptionError("args", args, 'a JSON object of arguments by name, as {"user": 7}') from None
    try:
        decode_envelope(written)
    except DecodeError:
        raise InvalidOptionError("task", task, "a task's name, 1 to 128 characters") from None
    return written
