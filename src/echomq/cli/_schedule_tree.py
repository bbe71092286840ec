"""The arguments of `echomq schedule`."""

import sys
from typing import Annotated

import msgspec
import typer

from echomq.cli import schedule as verbs
from echomq.cli.arguments import Json, Limit, Queue, Url, Yes, examples, noun, on_app, on_schedules
from echomq.cli.render import View
from echomq.cli.timings import instant_ms, span_ms, timing_of
from echomq.codec import MAX_PAYLOAD_BYTES
from echomq.errors import DecodeError, InvalidOptionError
from echomq.records import NewSchedule
from echomq.schedules import DstFoldPolicy, DstGapPolicy, MisfireMode, MisfirePolicy
from echomq.tasks.envelope import decode_envelope

__all__ = ["schedule_app"]

schedule_app = noun("schedule", "What a queue has to run by itself: once a period, or when a cron text says so.")

Name = Annotated[str, typer.Argument(metavar="NAME", help="The schedule's name.", show_default=False)]


@schedule_app.command("list", epilog=examples("echomq schedule list mail", "echomq schedule list mail --json"))
def list_(queue: Queue, *, limit: Limit = 100, url: Url = None, json: Json = False) -> None:
    """List the schedules of a queue, the soonest first. With --json each has its next five runs."""
    view = View.of_terminal(is_json=json)
    on_schedules(url, queue, lambda schedules, client: verbs.list_schedules(schedules, client, view, most=limit))


@schedule_app.command(epilog=examples("echomq schedule show mail nightly", "echomq schedule show mail nightly --json"))
def show(queue: Queue, name: Name, *, url: Url = None, json: Json = False) -> None:
    """Show all that is stored of a schedule."""
    view = View.of_terminal(is_json=json)
    on_schedules(url, queue, lambda schedules, client: verbs.show(schedules, client, view, name))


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
        lambda schedules, client: verbs.next_runs(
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
def add(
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
        str, typer.Option(envvar="ECHOMQ_GRACE", help="With --missed skip: how late one may still run.")
    ] = "1m",
    most: Annotated[
        int, typer.Option(min=1, max=1000, envvar="ECHOMQ_MOST", help="With --missed all: how many at most.")
    ] = 100,
    no_overlap: Annotated[
        bool,
        typer.Option("--no-overlap", envvar="ECHOMQ_NO_OVERLAP", help="No job while that of the last run is there."),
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

    on_schedules(url, queue, lambda schedules, _client: verbs.add(schedules, view, new()))


@schedule_app.command(
    epilog=examples("echomq schedule pause mail nightly", "echomq schedule pause mail nightly --json")
)
def pause(queue: Queue, name: Name, *, url: Url = None, json: Json = False) -> None:
    """Keep a schedule from running until it is resumed, however often it is declared. Nothing is made up for."""
    view = View.of_terminal(is_json=json)
    on_schedules(url, queue, lambda schedules, client: verbs.pause(schedules, client, view, name))


@schedule_app.command(
    epilog=examples("echomq schedule resume mail nightly", "echomq schedule resume mail nightly --json")
)
def resume(queue: Queue, name: Name, *, url: Url = None, json: Json = False) -> None:
    """End a pause: it goes on with its first run after now."""
    view = View.of_terminal(is_json=json)
    on_schedules(url, queue, lambda schedules, client: verbs.resume(schedules, client, view, name))


@schedule_app.command(epilog=examples("echomq schedule run mail nightly", "echomq schedule run mail nightly --json"))
def run(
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
        lambda app, client: verbs.run(app.schedules_sync(queue), app.jobs_sync(queue), client, view, name, job=job),
    )


@schedule_app.command(
    epilog=examples("echomq schedule remove mail nightly", "echomq schedule remove mail nightly --yes")
)
def remove(queue: Queue, name: Name, *, yes: Yes = False, url: Url = None, json: Json = False) -> None:
    """Delete a schedule. Jobs that it has made stay. A program that declares it brings it back: pause it instead."""
    view = View.of_terminal(is_json=json)
    on_schedules(url, queue, lambda schedules, client: verbs.remove(schedules, client, view, name, yes=yes))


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
