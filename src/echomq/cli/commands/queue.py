"""The arguments of `echomq queue`.

`echomq queue …`: what is in a queue, and what is done to it as a whole. Each verb returns the exit code.
"""

from collections.abc import Callable
from itertools import islice
from typing import Annotated, Final, assert_never

import typer

from echomq._utils.text import pluralize
from echomq.cli.exit_codes import ExitCode
from echomq.cli.lookup import Asker, ceiling, count_lanes, find_queues, hint, hint_at_lanes, nothing_in
from echomq.cli.options import (
    Json,
    NumberOrNone,
    Queue,
    Url,
    Yes,
    examples,
    noun,
    number_or_none,
    on_app,
    on_both,
    on_queue,
)
from echomq.cli.output import Plain, View, none_for_people
from echomq.client._sync.jobs import SyncJobs
from echomq.client._sync.lanes import SyncLanes
from echomq.protocol.keys import QueueKeys
from echomq.protocol.records import Counts, HasActiveJobs, MoreToObliterate, NotPaused, Obliterated
from echomq.protocol.states import COUNT_NAMES, CountName
from echomq.protocol.transitions.queues import is_paused

__all__ = ["concurrency", "counts", "drain", "list_queues", "obliterate", "pause", "queue_app", "resume"]


_SETS: Final = (CountName.PENDING, CountName.ACTIVE, CountName.SCHEDULE, CountName.DEAD)

_TITLES: Final = {"schedule": "delayed"}
"""The protocol's name of a set that has nothing to do with the command `schedule`, as a person is told it."""

_LANES_MAX: Final = 100_000
"""In how many lanes the jobs are counted before they are deleted."""


def list_queues(client: Asker, counts_of: Callable[[str], Counts], waiting_of: Callable[[str], int], view: View) -> int:
    """List the queues that have any key, with how many jobs are in each set and wait in lanes."""
    found = find_queues(client)
    rows = [
        {**_row(name, counts_of(name)), **_of_lanes(client, QueueKeys(name), waiting_of(name))} for name in found.names
    ]
    view.rows({"is_complete": found.is_complete}, "queues", rows, titles=_TITLES)
    if not found.is_complete:
        view.say("echomq: the server has more keys than were looked at, so there may be more queues")
    if not found.names:
        view.say(f"echomq: no queue on {client.server} has anything in it")
    return ExitCode.OK


def _row(queue: str, found: Counts) -> dict[str, Plain]:
    return {"queue": queue, **{str(name): found[name] for name in COUNT_NAMES}}


def counts(jobs: SyncJobs, lanes: SyncLanes, client: Asker, view: View) -> int:
    """Show how many jobs are in each set, how many completed and failed so far, and whether the queue is paused.

    `pending` are those without a lane; `lanes` is how many lanes have jobs that wait or run.
    """
    found = jobs.counts()
    view.record(
        {
            **_row(jobs.queue, found),
            **_of_lanes(client, jobs.keys, lanes.waiting()),
            "concurrency": none_for_people(view, ceiling(client, jobs.keys)),
            "paused": client.run(is_paused(jobs.keys)),
        },
        titles=_TITLES,
    )
    if not _has_any(jobs, client, found):
        hint(jobs.queue, client, view)
    return ExitCode.OK


def pause(jobs: SyncJobs, lanes: SyncLanes, client: Asker, view: View) -> int:
    """Pause the queue: no job starts until it is resumed, running ones go on."""
    unknown = _unknown(jobs, client, jobs.counts())
    jobs.pause()
    view.record({"queue": jobs.queue, "paused": True, **_load(jobs, lanes, client)})
    if unknown:
        view.say(f"echomq: {unknown}")
        view.say(
            f"echomq: it is paused all the same, for jobs that may come: `echomq queue resume {jobs.queue}` ends it"
        )
    return ExitCode.OK


def resume(jobs: SyncJobs, lanes: SyncLanes, client: Asker, view: View) -> int:
    """End a pause."""
    jobs.resume()
    view.record({"queue": jobs.queue, "paused": False, **_load(jobs, lanes, client)})
    if not _has_any(jobs, client, jobs.counts()):
        hint(jobs.queue, client, view)
    return ExitCode.OK


def concurrency(jobs: SyncJobs, client: Asker, view: View, most: int | None) -> int:
    """Set how many jobs of the queue may run at once, on all workers together, or take the ceiling away."""
    before = jobs.counts()
    unknown = _unknown(jobs, client, before)
    jobs.set_concurrency(most)
    view.record(
        {"queue": jobs.queue, "concurrency": none_for_people(view, most), "running": before["active"]},
    )
    if unknown:
        view.say(f"echomq: {unknown}")
    if unknown and most is not None:
        view.say(f"echomq: its ceiling is set all the same: `echomq queue concurrency {jobs.queue} none` takes it away")
    return ExitCode.OK


def drain(jobs: SyncJobs, client: Asker, view: View, *, scheduled: bool, yes: bool) -> int:
    """Delete the jobs that wait, and those that are scheduled if asked. Running and dead ones and the lanes stay."""
    before = jobs.counts()
    due = before["pending"] + (before["schedule"] if scheduled else 0)
    if not due:
        hint(jobs.queue, client, view)
    elif not view.may(
        f"delete {pluralize(due, 'job')} that wait{'' if due != 1 else 's'}{' or are scheduled' if scheduled else ''} in"
        f" {jobs.queue}",
        yes=yes,
    ):
        return ExitCode.NOT_CONFIRMED
    drained = 0
    while due:  # what is there; jobs that come faster than they are deleted are not chased for ever
        step = jobs.drain(schedule=scheduled)
        drained += step.count
        if not step.more or drained >= due:
            break
    view.record({"queue": jobs.queue, "drained": drained})
    hint_at_lanes(jobs.keys, "what waits in lanes stays", client, view)
    return ExitCode.OK


def obliterate(jobs: SyncJobs, lanes: SyncLanes, client: Asker, view: View, *, force: bool, yes: bool) -> int:
    """Delete the queue with every job, result and counter. Pauses it first; running jobs refuse it, unless forced."""
    before = jobs.counts()
    in_lanes = sum(info.depth for info in islice(lanes.list_all(), _LANES_MAX))
    inside = sum(before[name] for name in _SETS) + in_lanes
    if not _has_any(jobs, client, before):
        hint(jobs.queue, client, view)
    if before["active"] and not force:
        view.say(
            f"echomq: {pluralize(before['active'], 'job')} of {jobs.queue} still run: wait for them (`echomq queue"
            " pause` keeps others from starting), or give --force"
        )
        return ExitCode.PRECONDITION_FAILED
    of_lanes = f" ({in_lanes:,} waiting in lanes)" if in_lanes else ""
    if not view.may(
        f"delete the queue {jobs.queue} with {pluralize(inside, 'job')}{of_lanes}, all results and all counters",
        yes=yes,
    ):
        return ExitCode.NOT_CONFIRMED
    return _obliterate(jobs, view, inside, force=force)


def _obliterate(jobs: SyncJobs, view: View, inside: int, *, force: bool) -> int:
    jobs.pause()
    cursor: str | None = None
    while True:
        match jobs.obliterate(force=force, cursor=cursor):
            case MoreToObliterate(cursor=following):
                cursor = following
            case Obliterated():
                view.record({"queue": jobs.queue, "obliterated": True, "jobs": inside})
                return ExitCode.OK
            case HasActiveJobs():
                view.say(
                    f"echomq: jobs of {jobs.queue} started meanwhile; the queue is paused: wait for them, or give"
                    " --force"
                )
                return ExitCode.PRECONDITION_FAILED
            case NotPaused():
                view.say(f"echomq: somebody resumed {jobs.queue} meanwhile; what was deleted stays deleted")
                return ExitCode.PRECONDITION_FAILED
            case other:
                assert_never(other)


def _unknown(jobs: SyncJobs, client: Asker, found: Counts) -> str | None:
    """Return the sentence that a queue has nothing; ask before a setting is made, which then stands there."""
    return None if _has_any(jobs, client, found) else nothing_in(jobs.queue, client)


def _has_any(jobs: SyncJobs, client: Asker, found: Counts) -> bool:
    """Say whether a queue has or had jobs. Where it has, nobody needs to walk the server's keys for its name."""
    return any(found.by_name.values()) or count_lanes(client, jobs.keys) > 0


def _load(jobs: SyncJobs, lanes: SyncLanes, client: Asker) -> dict[str, Plain]:
    found, in_lanes = jobs.counts(), lanes.waiting()
    return {
        "waiting": found["pending"] + in_lanes,
        "running": found["active"],
        **_of_lanes(client, jobs.keys, in_lanes),
    }


def _of_lanes(client: Asker, keys: QueueKeys, waiting: int) -> dict[str, Plain]:
    return {"lanes": count_lanes(client, keys), "waiting_in_lanes": waiting}


queue_app = noun("queue", "What is in a queue, and what is done to it as a whole.")


@queue_app.command("list", epilog=examples("echomq queue list", "echomq queue list --json"))
def list_(*, url: Url = None, json: Json = False) -> None:
    """List the queues that have jobs, results, totals or settings. Walks the server's keys: not for a loop."""
    view = View.of_terminal(is_json=json)
    on_app(
        url,
        lambda app, client: list_queues(
            client,
            lambda name: app.jobs_sync(name).counts(),
            lambda name: app.lanes_sync(name).waiting(),
            view,
        ),
    )


@queue_app.command(
    "counts", epilog=examples("echomq queue counts mail", "echomq queue counts mail --json | jq .pending")
)
def counts_command(queue: Queue, *, url: Url = None, json: Json = False) -> None:
    """Show how many jobs are in each set, and how many completed and failed so far."""
    view = View.of_terminal(is_json=json)
    on_both(url, queue, lambda jobs, lanes, client: counts(jobs, lanes, client, view))


@queue_app.command(
    "pause", epilog=examples("echomq queue pause mail", "echomq queue pause mail --url valkey://10.0.0.5")
)
def pause_command(queue: Queue, *, url: Url = None, json: Json = False) -> None:
    """Pause a queue: no job starts until it is resumed, and those that run go on."""
    view = View.of_terminal(is_json=json)
    on_both(url, queue, lambda jobs, lanes, client: pause(jobs, lanes, client, view))


@queue_app.command("resume", epilog=examples("echomq queue resume mail", "echomq queue resume mail --json"))
def resume_command(queue: Queue, *, url: Url = None, json: Json = False) -> None:
    """End a pause."""
    view = View.of_terminal(is_json=json)
    on_both(url, queue, lambda jobs, lanes, client: resume(jobs, lanes, client, view))


@queue_app.command(
    "concurrency", epilog=examples("echomq queue concurrency mail 50", "echomq queue concurrency mail none")
)
def concurrency_command(queue: Queue, most: NumberOrNone, *, url: Url = None, json: Json = False) -> None:
    """Set how many jobs of a queue may run at once, on all workers together; none takes the ceiling away."""
    view = View.of_terminal(is_json=json)
    on_queue(
        url,
        queue,
        lambda jobs, client: concurrency(jobs, client, view, number_or_none("concurrency", most)),
    )


@queue_app.command("drain", epilog=examples("echomq queue drain mail", "echomq queue drain mail --scheduled --yes"))
def drain_command(
    queue: Queue,
    *,
    scheduled: Annotated[
        bool, typer.Option("--scheduled", envvar="ECHOMQ_SCHEDULED", help="Delete the scheduled jobs too.")
    ] = False,
    yes: Yes = False,
    url: Url = None,
    json: Json = False,
) -> None:
    """Delete the jobs that wait in no lane. Running and dead ones stay, and so do those in lanes."""
    view = View.of_terminal(is_json=json)
    on_queue(url, queue, lambda jobs, client: drain(jobs, client, view, scheduled=scheduled, yes=yes))


@queue_app.command(
    "obliterate", epilog=examples("echomq queue obliterate mail", "echomq queue obliterate mail --force --yes")
)
def obliterate_command(
    queue: Queue,
    *,
    force: Annotated[
        bool, typer.Option("--force", envvar="ECHOMQ_FORCE", help="Even while jobs run; their results are lost.")
    ] = False,
    yes: Yes = False,
    url: Url = None,
    json: Json = False,
) -> None:
    """Delete a queue with every job, result and counter. It is paused first."""
    view = View.of_terminal(is_json=json)
    on_both(
        url,
        queue,
        lambda jobs, lanes, client: obliterate(jobs, lanes, client, view, force=force, yes=yes),
    )
