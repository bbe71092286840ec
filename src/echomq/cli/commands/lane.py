"""The `echomq lane` commands."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from enum import StrEnum
from itertools import islice
from typing import Annotated, Final

import typer

from echomq._utils.text import pluralize
from echomq.cli.base import command, command_group
from echomq.cli.exit_codes import CommandError, ExitCode
from echomq.cli.limits import (
    PauseForOption,
    describe_limits,
    format_limit_value,
    parse_limits,
    parse_pause_ms,
    to_options,
)
from echomq.cli.lookup import job_not_found, open_app, warn_if_lane_unknown, warn_if_queue_unknown
from echomq.cli.options import (
    JobIdArgument,
    JsonOption,
    LimitOption,
    NamespaceOption,
    OptionalIntArgument,
    QueueArgument,
    UrlOption,
    YesOption,
    parse_optional_int,
)
from echomq.cli.output import (
    Record,
    confirm,
    format_created_at,
    format_limit,
    format_seconds,
    format_timestamp,
    notice,
    notice_truncated,
    print_json,
    print_lines,
    print_reasons,
    print_record,
    print_table,
)
from echomq.client._sync.queue.lanes import Lanes
from echomq.client.records.limits import LaneLimitInfo
from echomq.protocol import Gone, NotInLane
from echomq.protocol.ids import JobId
from echomq.protocol.keys import is_lane_name
from echomq.protocol.lanes.records import LaneInfo, Reassigned
from echomq.protocol.sizes import MAX_BATCH_SIZE
from echomq.protocol.states import JobState
from echomq.tasks.filters import JobFilter
from echomq.tasks.limits import check_lane_limits

__all__ = [
    "LaneArgument",
    "drain",
    "group",
    "list_lanes",
    "move",
    "pause",
    "resume",
    "set_limits",
    "set_weight",
    "show",
    "why",
]


group = command_group("lane", "Inspect and configure the lanes of a queue.")

LaneArgument = Annotated[str, typer.Argument(metavar="LANE", help="Lane name.")]

_MAX_SCANNED_LANES: Final = 100_000  # Sorting and filtering happen on the client.


class _SortOrder(StrEnum):
    NAME = "name"
    DEPTH = "depth"
    AGE = "age"


@command(group, "list", examples=["echomq lane list mail --sort depth", "echomq lane list mail --paused --json"])
def list_lanes(
    queue: QueueArgument,
    *,
    limit: LimitOption = 100,
    sort: Annotated[
        _SortOrder, typer.Option(help="Sort by name, most pending jobs, or oldest pending job.")
    ] = _SortOrder.NAME,
    paused: Annotated[bool, typer.Option("--paused", help="Only list paused lanes.")] = False,
    limited: Annotated[bool, typer.Option("--limited", help="Only list lanes with limits of their own.")] = False,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """List the lanes that have jobs or settings."""
    with open_app(url, namespace) as app:
        lanes = app.lanes(queue)
        is_in_order = sort is _SortOrder.NAME and len(lanes.shards()) == 1
        scan_limit = limit if is_in_order and not (paused or limited) else _MAX_SCANNED_LANES
        scanned = list(islice(lanes.list_all(limit=min(scan_limit + 1, MAX_BATCH_SIZE)), scan_limit + 1))
        scanned, scanned_all = scanned[:scan_limit], len(scanned) <= scan_limit
        matches = scanned
        if paused or limited:
            limits = _read_limits(lanes, scanned)
            own = {lane for lane, found in limits.items() if found.own}
            timed = {lane for lane, found in limits.items() if found.paused_until_ms}
            matches = [info for info in matches if not paused or info.paused or info.lane in timed]
            matches = [info for info in matches if not limited or info.limit is not None or info.lane in own]
        if sort is _SortOrder.DEPTH:
            matches.sort(key=lambda info: -info.depth)
        elif sort is _SortOrder.AGE:
            # Job ids sort by creation time. Lanes without pending jobs go last.
            matches.sort(key=lambda info: (info.oldest is None, info.oldest or ""))
        elif not is_in_order:
            matches.sort(key=lambda info: (not (info.depth or info.in_flight), info.lane))

        limits = _read_limits(lanes, matches[:limit])
        rows = [_lane_row(info, limits.get(info.lane), json=json) for info in matches[:limit]]
        print_table("lanes", rows, {"queue": queue, "is_complete": scanned_all and len(matches) <= limit}, json=json)
        if not scanned:
            notice(f"no lanes in queue {queue} on {app.server}")
            warn_if_queue_unknown(app, queue)
            return
        if not matches:
            notice("no lanes match the filters")
        if len(matches) > limit or (not scanned_all and scan_limit == limit):
            notice_truncated(limit)
        elif not scanned_all:
            notice(f"stopped scanning after {pluralize(scan_limit, 'lane')}")

        if scanned_all:
            lane_count = sum(bool(info.depth or info.in_flight) for info in scanned)
            pending = sum(info.depth for info in scanned)
        else:
            lane_count, pending = app.inspector().queue_info(queue).lanes, lanes.waiting()
        notice(f"total: {pluralize(lane_count, 'lane')} with jobs, {pluralize(pending, 'job')} pending")


@command(group, examples=["echomq lane show mail acme", "echomq lane show mail acme --json | jq .pending"])
def show(
    queue: QueueArgument,
    lane: LaneArgument,
    *,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> ExitCode:
    """Show a lane's job counts and settings."""
    with open_app(url, namespace) as app:
        lanes = app.lanes(queue)
        info, limits = lanes.get(lane), lanes.get_limits(lane)
        if warn_if_lane_unknown(app, queue, info):
            return ExitCode.PRECONDITION_FAILED
        others = {name: value for name, value in describe_limits(limits, json=json).items() if name != "concurrency"}
        print_record({"queue": queue, **_lane_row(info, limits, json=json), **others}, json=json)

        # Queue-wide settings can also explain why a lane is not making progress.
        settings = app.inspector().queue_info(queue)
        if settings.paused:
            notice(f"the queue is paused; resume it with `echomq queue resume {queue}`")
        if (limit := settings.concurrency) is not None and settings.active >= limit:
            notice(f"the queue is at its concurrency limit of {limit:,}; see `echomq queue limit {queue}`")
    return ExitCode.OK


@command(group, examples=["echomq lane why mail acme", "echomq lane why mail acme --json"])
def why(
    queue: QueueArgument,
    lane: LaneArgument,
    *,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Explain why a lane's jobs are late, and what to do about it."""
    with open_app(url, namespace) as app:
        inspector = app.inspector()
        wait, reasons = inspector.lane(queue, lane).oldest_wait, inspector.why_lane(queue, lane)
        warn_if_lane_unknown(app, queue, app.lanes(queue).get(lane))
    if json:
        print_json({"queue": queue, "lane": lane, "oldest_wait": wait, "reasons": [*map(asdict, reasons)]})
        return
    state = "is not waiting" if wait is None else f"has waited {format_seconds(wait)}"
    print_lines([f"lane {lane} of queue {queue} {state}"])
    print_reasons(reasons)


@command(group, examples=["echomq lane pause mail acme", "echomq lane pause mail acme --for 10m"])
def pause(
    queue: QueueArgument,
    lane: LaneArgument,
    *,
    duration: PauseForOption = None,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Pause a lane. Its active jobs continue to run."""
    duration_ms = None if duration is None else parse_pause_ms(duration)
    with _change_setting(url, namespace, queue, lane, undo=f"echomq lane resume {queue} {lane}") as lanes:
        state: Record = {"paused": True}
        if duration_ms is None:
            lanes.pause(lane)
        else:
            state = {"paused_until": format_timestamp(lanes.pause_for(lane, duration_ms=duration_ms).until_ms)}
        _print_setting(lanes, lane, state, json=json)


@command(group, examples=["echomq lane resume mail acme", "echomq lane resume mail acme --json"])
def resume(
    queue: QueueArgument,
    lane: LaneArgument,
    *,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Resume a paused lane."""
    with _change_setting(url, namespace, queue, lane, undo=None) as lanes:
        lanes.resume(lane)
        _print_setting(lanes, lane, {"paused": False}, json=json)


@command(
    group,
    "limit",
    examples=[
        "echomq lane limit mail acme --concurrency 5 --rate 600/m",
        "echomq lane limit mail acme --rate unlimited",
    ],
)
def set_limits(
    queue: QueueArgument,
    lane: LaneArgument,
    *,
    concurrency: Annotated[str | None, typer.Option(metavar="N", help="Maximum number of active jobs.")] = None,
    rate: Annotated[str | None, typer.Option(metavar="N/PERIOD", help="How often jobs may start.")] = None,
    max_backlog: Annotated[str | None, typer.Option(metavar="N", help="Maximum number of pending jobs.")] = None,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Show or change a lane's limits, which apply to all workers together.

    `default` returns a limit to the queue's default for lanes, and `unlimited` exempts the lane from that default.
    """
    changes = parse_limits(concurrency=concurrency, rate=rate, max_backlog=max_backlog)
    check_lane_limits(lane, changes)
    added = {name: "default" for name, value in changes.items() if value is not None}
    undo = f"echomq lane limit {queue} {lane} {to_options(added)}" if added else None
    with _change_setting(url, namespace, queue, lane, undo=undo) as lanes:
        if changes:
            lanes.set_limits(lane, **changes)
        _print_setting(lanes, lane, describe_limits(lanes.get_limits(lane), json=json), json=json)


@command(group, "weight", examples=["echomq lane weight mail acme 3", "echomq lane weight mail acme none"])
def set_weight(
    queue: QueueArgument,
    lane: LaneArgument,
    value: OptionalIntArgument,
    *,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Set how many jobs a lane gets per round-robin turn. The default is 1."""
    weight = parse_optional_int("weight", value)
    undo = None if weight is None else f"echomq lane weight {queue} {lane} none"
    with _change_setting(url, namespace, queue, lane, undo=undo) as lanes:
        lanes.set_weight(lane, weight)
        _print_setting(lanes, lane, {"weight": 1 if weight is None else weight}, json=json)


@command(
    group, examples=["echomq lane move mail JOB0NgWefAEJfs acme", "echomq lane move mail JOB0NgWefAEJfs acme --json"]
)
def move(
    queue: QueueArgument,
    raw_id: JobIdArgument,
    lane: LaneArgument,
    *,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Move a pending job from its lane to another one."""
    job_id = JobId.parse(raw_id)
    with open_app(url, namespace) as app:
        verdict = app.lanes(queue).reassign(job_id, lane)
        if isinstance(verdict, NotInLane | Gone):
            state = app.jobs(queue).get_state(job_id)
            if state is JobState.ABSENT:
                raise job_not_found(app, queue, job_id)
            problem = f"is {state}" if isinstance(verdict, NotInLane) else "has no lane"
            raise CommandError(f"job {job_id} {problem}; only jobs that are pending in a lane can be moved")
    moved = isinstance(verdict, Reassigned)
    print_record({"queue": queue, "job_id": str(job_id), "lane": verdict.lane, "moved": moved}, json=json)


@command(group, examples=["echomq lane drain mail acme", "echomq lane drain mail acme --yes"])
def drain(
    queue: QueueArgument,
    lane: LaneArgument,
    *,
    yes: YesOption = False,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Delete a lane's pending and blocked jobs. Active jobs and settings are kept."""
    with open_app(url, namespace) as app:
        lanes = app.lanes(queue)
        blocked = app.inspector().count(JobFilter(queues=[queue], states=["blocked"], lane=lane))
        if count := lanes.depth(lane) + blocked:
            detail = f", of which {blocked:,} blocked," if blocked else ""
            jobs = pluralize(count, "pending job")
            confirm(f"delete {jobs}{detail} from lane {lane} of queue {queue}", yes=yes)
        else:
            warn_if_lane_unknown(app, queue, lanes.get(lane))
        with app.audit_log().action("drain_lane", queue=queue, lane=lane) as action:
            drained = lanes.drain(lane) if count else 0  # Nothing was confirmed otherwise.
            action.message = f"Deleted {pluralize(drained, 'job')}."
    print_record({"queue": queue, "lane": lane, "drained": drained}, json=json)


@contextmanager
def _change_setting(
    url: str | None, namespace: str | None, queue: str, lane: str, *, undo: str | None
) -> Iterator[Lanes]:
    """Connect, and warn if the lane is unknown. `undo` is None when the change restores a default."""
    # An unknown lane is not an error, because a lane can be configured before its first job arrives.
    with open_app(url, namespace) as app:
        lanes = app.lanes(queue)
        is_unknown = warn_if_lane_unknown(app, queue, lanes.get(lane))
        yield lanes
    if is_unknown:
        notice("nothing changed" if undo is None else f"applied anyway; undo with `{undo}`")


def _print_setting(lanes: Lanes, lane: str, setting: Record, *, json: bool) -> None:
    print_record({"queue": lanes.queue, "lane": lane, **setting, "pending": lanes.depth(lane)}, json=json)


def _read_limits(lanes: Lanes, infos: Sequence[LaneInfo]) -> dict[str, LaneLimitInfo]:
    """Return the limits of lanes, except those that other implementations have given names that cannot be addressed."""
    return lanes.get_limits_many([info.lane for info in infos if is_lane_name(info.lane)])


def _lane_row(info: LaneInfo, limits: LaneLimitInfo | None, *, json: bool) -> Record:
    return {
        "lane": info.lane,
        "pending": info.depth,
        "active": info.in_flight,
        "limit": format_limit(info.limit if limits is None else limits.concurrency, json=json),
        "weight": info.weight,
        "paused": info.paused or bool(limits and limits.paused_until_ms),
        "rate": format_limit_value(None if limits is None else limits.rate, json=json),
        "oldest": None if info.oldest is None else str(info.oldest),
        "oldest_created_at": format_created_at(info.oldest),
    }
