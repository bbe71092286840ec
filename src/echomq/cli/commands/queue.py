"""The `echomq queue` commands.

With `--lane`, `--task` or `--key`, a command only validates its options here, and `lane.py`, `task.py` or `key.py` does
the work.

Queues are created implicitly, so a command on an unknown queue is not an error. It warns that the name may be mistyped,
and says how to undo a pause or limit that it has set.
"""

from collections.abc import Mapping
from itertools import islice
from typing import Annotated, Final

import typer

from echomq._utils.text import format_bytes, format_duration_ms, pluralize
from echomq.app import EchoMQ, state_of
from echomq.cli.base import command, command_group
from echomq.cli.commands import key as key_commands
from echomq.cli.commands import lane as lane_commands
from echomq.cli.commands import task as task_commands
from echomq.cli.exit_codes import CommandError
from echomq.cli.limits import PauseForOption, describe_limits, parse_limits, parse_pause_ms, to_options
from echomq.cli.lookup import open_app, warn_if_queue_unknown
from echomq.cli.options import (
    JsonOption,
    NamespaceOption,
    QueueArgument,
    UrlOption,
    YesOption,
)
from echomq.cli.output import (
    Record,
    confirm,
    format_limit,
    format_seconds,
    format_timestamp,
    notice,
    print_record,
    print_table,
)
from echomq.engine.tasks.states import SCHEDULED_STATES, SUSPENDED_STATES
from echomq.errors import InvalidOptionError, ValidationError
from echomq.features.admin.inspection.queues import Backlog, QueueInfo, count_by_state, sum_scheduled
from echomq.features.admin.search.filters import JobFilter
from echomq.features.audit.entries import set_outcome
from echomq.features.limits.options import check_queue_limits
from echomq.protocol import HasActiveJobs, MoreToObliterate, NotPaused
from echomq.protocol.monitoring.calls import register_queues
from echomq.protocol.retention.records import RETAINED_KINDS, QueueMemory
from echomq.protocol.states import CountName

group = command_group("queue", "Inspect, pause, limit, purge and delete queues, or one lane, task or key of a queue.")

_LaneOption = Annotated[str | None, typer.Option(metavar="NAME", help="Only this lane.")]
_TaskOption = Annotated[str | None, typer.Option(metavar="NAME", help="Only this task, such as shop.send_invoice.")]
_KeyOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="VALUE", help="With --task, only this key of its limit. Repeat it for a key with several parts."
    ),
]

_JOB_SETS: Final = (CountName.PENDING, CountName.ACTIVE, CountName.SCHEDULE, CountName.DEAD)
# `echomq queue list` hides each of these columns unless some queue has a value in it.
_RARE_COLUMNS: Final = ("paused", *SUSPENDED_STATES)
_MAX_COUNTED_LANES: Final = 100_000


@command(group, "list", examples=["echomq queue list", "echomq queue list --json"])
def list_queues(
    *,
    register: Annotated[
        str | None, typer.Option(metavar="QUEUE", help="First add a queue that only other implementations use.")
    ] = None,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """List the registered queues with their job counts, and show which are paused.

    Jobs, schedules, settings and workers register a queue. The dashboard and the exporter show the same queues.
    """
    with open_app(url, namespace, only_reads=True) as app:
        if register is not None:
            with app.audit_log().action("register_queue", queue=register) as action:
                added = state_of(app).backend.sync.runner.run(register_queues([app.jobs(register).keys]))
                set_outcome(action, bool(added))
        names = app.inspector().queues()
        queues = [_read_queue(app, name) for name in names]
        rows = [_queue_row(info, backlog) | {"paused": info.paused} for info, backlog in queues]
        hidden = [column for column in _RARE_COLUMNS if not json and not any(row[column] for row in rows)]
        print_table("queues", [{name: row[name] for name in row if name not in hidden} for row in rows], {}, json=json)
        if not names:
            namespaces = state_of(app).backend.sync.namespaces()
            hint = f"; use --namespace to list those of {', '.join(namespaces)}" if namespaces else ""
            notice(f"no queues found on {app.server}{hint}")


@command(group, examples=["echomq queue memory", "echomq queue memory mail --free results"])
def memory(
    queue: Annotated[str | None, typer.Argument(metavar="QUEUE", help="Queue name. Defaults to all queues.")] = None,
    *,
    free: Annotated[
        str | None,
        typer.Option(metavar="KIND", help="First delete the history, charts, workflows, output, results or dead."),
    ] = None,
    yes: YesOption = False,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Show or free the server's memory that finished work takes. The sizes are estimates."""
    if free is not None and free not in RETAINED_KINDS:
        raise InvalidOptionError("--free", free, f"one of {', '.join(RETAINED_KINDS)}")
    with open_app(url, namespace, only_reads=True) as app:
        inspector = app.inspector()
        names = inspector.queues() if queue is None else [queue]
        if queue is not None:
            warn_if_queue_unknown(app, queue)
        if free is not None:
            # What fails while the prompt waits has not been counted, and stays.
            asked_at = {name: inspector.queue_info(name).now for name in names if free == "dead" and not yes}
            total = sum(inspector.memory(name).sizes[free] for name in names)
            confirm(f"delete {format_bytes(total)} of {free} records in {queue or 'all queues'}", yes=yes)
            for name in names:
                try:
                    app.jobs(name).free_memory(free, failed_before=asked_at.get(name))
                except ValidationError as error:
                    # The queue's retention policy keeps these records. That is only fatal if the user named the queue.
                    if queue is not None:
                        raise
                    notice(str(error))
            left = sum(inspector.memory(name).sizes[free] for name in names)
            notice(f"deleted about {format_bytes(max(total - left, 0))} of {free} records")
        found = {name: inspector.memory(name) for name in names}
    # One entry for each queue and kind of record, except that results get one entry for each task.
    sizes = [
        (size, name, kind, task)
        for name, each in found.items()
        for kind, total_size in each.sizes.items()
        for task, size in (each.results if kind == "results" else {"": total_size}).items()
        if size
    ]
    rows: list[Record] = [
        {"queue": name, "kind": kind, "task": task or None, "size": size if json else format_bytes(size)}
        for size, name, kind, task in sorted(sizes, reverse=True)
    ]
    print_table("records", rows, {}, json=json)
    if not rows:
        notice("no finished work is stored")
    _print_policies(found)


def _print_policies(found: dict[str, QueueMemory]) -> None:
    for name, each in found.items():
        if each.failed_ms:
            period = "forever" if each.failed_ms == "forever" else f"for {format_duration_ms(each.failed_ms)}"
            notice(f"queue {name} keeps its failures {period}")
        if each.keeps_results:
            notice(f"queue {name} keeps its results until they expire")


@command(group, "counts", examples=["echomq queue counts mail", "echomq queue counts mail --json | jq .pending"])
def show_counts(
    queue: QueueArgument, *, url: UrlOption = None, namespace: NamespaceOption = None, json: JsonOption = False
) -> None:
    """Show a queue's job counts and settings.

    `pending` counts all jobs that are ready to run. `pending_in_lanes` is the part of them that has a lane.

    `runnable` counts the jobs that another worker could start, and leaves out those that a pause or a limit holds back.

    `completed` and `dead_lettered` are running totals. `dead` is the current number of dead jobs.
    """
    with open_app(url, namespace, only_reads=True) as app:
        info, backlog = _read_queue(app, queue)
        record = _queue_row(info, backlog)
        record["pending_in_paused_lanes"] = backlog.pending_in_paused_lanes
        record |= {"runnable": backlog.runnable, "oldest_wait": format_seconds(backlog.oldest_wait, json=json)}
        record |= {"concurrency": format_limit(info.concurrency, json=json), "paused": info.paused}
        limits = describe_limits(app.jobs(queue).get_limits(), json=True)
        record |= {name: value for name, value in limits.items() if value is not None}
        if info.shards > 1:
            record["shards"] = info.shards
        print_record(record, json=json)
        warn_if_queue_unknown(app, queue)


@command(
    group,
    examples=["echomq queue pause mail --lane acme --for 10m", "echomq queue pause hooks --task deliver --key 42"],
)
def pause(
    queue: QueueArgument,
    *,
    lane: _LaneOption = None,
    task: _TaskOption = None,
    key: _KeyOption = None,
    duration: PauseForOption = None,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Pause a queue, a lane, a task or a key. Active jobs continue, and the others wait without using attempts."""
    if not key:
        _reject_with("--task", task, {"--lane": lane, "--for": duration})
    duration_ms = None if duration is None else parse_pause_ms(duration)
    with open_app(url, namespace) as app:
        if key:
            key_commands.pause(app, queue, task, key, lane, duration_ms, json=json)
            return
        if lane is not None:
            lane_commands.pause(app, queue, lane, duration_ms, json=json)
            return
        if task is not None:
            task_commands.pause(app, queue, task, json=json)
            return
        jobs, is_unknown = app.jobs(queue), warn_if_queue_unknown(app, queue)
        state: Record = {"paused": True}
        if duration_ms is None:
            jobs.pause()
        else:
            state = {"paused_until": format_timestamp(jobs.pause_for(duration_ms=duration_ms).until_ms)}
        print_record({"queue": queue, **state, **_backlog(app, queue)}, json=json)
    if is_unknown:
        notice(f"applied anyway; undo with `echomq queue resume {queue}`")


@command(group, examples=["echomq queue resume mail", "echomq queue resume mail --task shop.send_invoice"])
def resume(
    queue: QueueArgument,
    *,
    lane: _LaneOption = None,
    task: _TaskOption = None,
    key: _KeyOption = None,
    key_id: Annotated[
        str | None, typer.Option(metavar="ID", help="Only this key from `echomq task list --paused-keys`.")
    ] = None,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Resume a paused queue, lane, task or key. Resuming a queue does not resume its lanes, tasks and keys."""
    _reject_with("--key-id", key_id, {"--lane": lane, "--task": task, "--key": key or None})
    if not key:
        _reject_with("--task", task, {"--lane": lane})
    with open_app(url, namespace) as app:
        if key_id is not None:
            key_commands.resume_by_id(app, queue, key_id, json=json)
        elif key:
            key_commands.resume(app, queue, task, key, lane, json=json)
        elif lane is not None:
            lane_commands.resume(app, queue, lane, json=json)
        elif task is not None:
            task_commands.resume(app, queue, task, json=json)
        else:
            warn_if_queue_unknown(app, queue)
            app.jobs(queue).resume()
            print_record({"queue": queue, "paused": False, **_backlog(app, queue)}, json=json)


@command(
    group,
    "limit",
    examples=[
        "echomq queue limit mail --concurrency 50 --rate none --lane-rate '30/m burst 5'",
        "echomq queue limit mail --lane acme --rate 600/m --weight 3",
    ],
)
def set_limits(
    queue: QueueArgument,
    *,
    lane: _LaneOption = None,
    task: _TaskOption = None,
    concurrency: Annotated[str | None, typer.Option(metavar="N", help="Maximum number of active jobs.")] = None,
    rate: Annotated[str | None, typer.Option(metavar="N/PERIOD", help="How often jobs may start.")] = None,
    max_backlog: Annotated[str | None, typer.Option(metavar="N", help="Maximum number of pending jobs.")] = None,
    weight: Annotated[
        str | None, typer.Option(metavar="N", help="With --lane, its relative share of worker time. The default is 1.")
    ] = None,
    lane_concurrency: Annotated[
        str | None, typer.Option(metavar="N", help="The default concurrency limit of each lane.")
    ] = None,
    lane_rate: Annotated[
        str | None, typer.Option(metavar="N/PERIOD", help="The default rate limit of each lane.")
    ] = None,
    lane_max_backlog: Annotated[
        str | None, typer.Option(metavar="N", help="The default backlog limit of each lane.")
    ] = None,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Show or change the limits of a queue, a lane or a task, which apply to all workers together.

    `none` removes a limit. A change outlasts restarts, until the application declares a new value for that limit.

    For a lane, `default` returns a limit to the queue's default for lanes, and `unlimited` exempts the lane from it.

    A task's limits apply in addition to those in its code, and do not count the jobs that are already running.
    """
    defaults = {
        "--lane-concurrency": lane_concurrency,
        "--lane-rate": lane_rate,
        "--lane-max-backlog": lane_max_backlog,
    }
    _reject_with("--task", task, {"--lane": lane, "--max-backlog": max_backlog, **defaults})
    _reject_with("--lane", lane, defaults)
    if weight is not None and lane is None:
        raise ValidationError("--weight requires --lane")
    changes = parse_limits(concurrency=concurrency, rate=rate, max_backlog=max_backlog)
    changes |= parse_limits(lane_concurrency=lane_concurrency, lane_rate=lane_rate, lane_max_backlog=lane_max_backlog)
    with open_app(url, namespace) as app:
        if lane is not None:
            lane_commands.set_limits(app, queue, lane, changes, weight, json=json)
            return
        if task is not None:
            task_commands.set_limits(app, queue, task, changes, json=json)
            return
        check_queue_limits(changes)
        jobs, is_unknown = app.jobs(queue), warn_if_queue_unknown(app, queue)
        active = jobs.counts()["active"]
        if changes:
            jobs.set_limits(**changes)
        limits = jobs.get_limits()
    state: Record = {"throttled_lanes": limits.throttled_lanes, "active": active}
    print_record({"queue": queue, **describe_limits(limits, json=json), **state}, json=json)
    if is_unknown and (added := {name: "none" for name, value in changes.items() if value is not None}):
        notice(f"applied anyway; undo with `echomq queue limit {queue} {to_options(added)}`")
    if limits.overridden:
        restore = f"echomq queue limit {queue} {to_options(limits.overridden)}"
        notice(f"the application declares other limits; restore them with `{restore}`")


@command(group, examples=["echomq queue purge mail --lane acme", "echomq queue purge mail --not-due --yes"])
def purge(
    queue: QueueArgument,
    *,
    lane: _LaneOption = None,
    not_due: Annotated[
        bool, typer.Option("--not-due", help="Also delete delayed, retrying, sleeping and awaiting jobs.")
    ] = False,
    yes: YesOption = False,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Delete all pending and blocked jobs, including those in lanes.

    Active jobs, dead jobs, jobs with undos to run and the settings of lanes are kept.
    """
    _reject_with("--lane", lane, {"--not-due": not_due or None})
    with open_app(url, namespace) as app:
        if lane is not None:
            lane_commands.purge(app, queue, lane, yes=yes, json=json)
            return
        jobs, info = app.jobs(queue), app.inspector().queue_info(queue)
        in_lanes = sum(lane.depth for lane in app.lanes(queue).list_all())
        states = ["pending", "blocked", *(SCHEDULED_STATES if not_due else ())]
        wanted, previewed = JobFilter(queues=[queue], states=states), None
        total = jobs.counts()["pending"] + in_lanes + info.blocked + (sum_scheduled(info) if not_due else 0)
        if not total:
            warn_if_queue_unknown(app, queue)
        elif not yes and (previewed := lane_commands.preview_purge(app, wanted)):
            noun = "pending, delayed, retrying, sleeping or awaiting job" if not_due else "pending job"
            detail = f" ({in_lanes:,} in lanes)" if in_lanes else ""
            detail += f", of which {info.blocked:,} blocked," if info.blocked else ""
            confirm(f"delete {pluralize(len(previewed), noun)}{detail} from queue {queue}", yes=yes)
        with app.audit_log().action("purge_queue", queue=queue, scheduled=not_due) as action:
            if yes and total:
                purged = jobs.purge(scheduled=not_due)
                lane_commands.report_left(total, purged)
            else:
                purged = lane_commands.purge_previewed(app, wanted, previewed)
            # Wait until the writes are durable. An earlier run may have deleted the jobs without getting that
            # confirmation.
            state_of(app).backend.sync.bulk_runner().confirm_queues([queue])
            action.message = f"Deleted {pluralize(purged, 'job')}."
        print_record({"queue": queue, "purged": purged}, json=json)


@command(group, examples=["echomq queue obliterate mail", "echomq queue obliterate mail --force --yes"])
def obliterate(
    queue: QueueArgument,
    *,
    force: Annotated[bool, typer.Option("--force", help="Also delete active jobs, discarding their results.")] = False,
    yes: YesOption = False,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Delete a queue with all its jobs, results and counters.

    If a failover or slot migration moves the queue meanwhile, some keys may remain. Run this again to delete them.
    """
    with open_app(url, namespace) as app:
        jobs = app.jobs(queue)
        warn_if_queue_unknown(app, queue)
        counts = jobs.counts()
        if counts["active"] and not force:
            raise CommandError(
                f"queue {queue} has {pluralize(counts['active'], 'active job')}; pause it and wait, or pass --force"
            )
        in_lanes = sum(info.depth for info in islice(app.lanes(queue).list_all(), _MAX_COUNTED_LANES))
        total = sum(counts[name] for name in _JOB_SETS) + in_lanes
        detail = f" ({in_lanes:,} in lanes)" if in_lanes else ""
        confirm(f"delete queue {queue} with {pluralize(total, 'job')}{detail} and all results and counters", yes=yes)

        with app.audit_log().action("obliterate_queue", queue=queue, force=force) as action:
            # The server only deletes a paused queue, and deletes one batch of keys in each call.
            jobs.pause()
            verdict = jobs.obliterate(force=force)
            while isinstance(verdict, MoreToObliterate):
                verdict = jobs.obliterate(force=force, cursor=verdict.cursor)
            set_outcome(action, verdict)
    if isinstance(verdict, HasActiveJobs) and force:
        raise CommandError(
            f"queue {queue} is now paused but is running jobs that hold back others;"
            " wait for them or stop them with `echomq job cancel`"
        )
    if isinstance(verdict, HasActiveJobs):
        raise CommandError(f"queue {queue} is now paused but has new active jobs; wait for them or pass --force")
    if isinstance(verdict, NotPaused):
        raise CommandError(f"queue {queue} was resumed by another client and may be partially deleted")
    print_record({"queue": queue, "obliterated": True, "jobs": total}, json=json)


def _reject_with(option: str, value: str | None, others: Mapping[str, object]) -> None:
    """Raise `ValidationError` if an option was given together with one of the others."""
    if value is not None and (given := [name for name, other in others.items() if other is not None]):
        raise ValidationError(f"{option} cannot be combined with {given[0]}")


def _read_queue(app: EchoMQ, queue: str) -> tuple[QueueInfo, Backlog]:
    inspector = app.inspector()
    return inspector.queue_info(queue), inspector.backlog(queue)


def _queue_row(info: QueueInfo, backlog: Backlog) -> Record:
    return {
        "queue": info.name,
        **count_by_state(info, backlog),
        "completed": info.completed,
        "dead_lettered": info.dead_lettered,
        "lanes": info.lanes,
        "pending_in_lanes": backlog.pending_in_lanes,
    }


def _backlog(app: EchoMQ, queue: str) -> Record:
    row = _queue_row(*_read_queue(app, queue))
    return {name: row[name] for name in ("pending", "active", "lanes", "pending_in_lanes")}
