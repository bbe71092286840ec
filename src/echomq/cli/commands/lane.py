"""The `echomq lane` commands, and what the `echomq queue` commands do with `--lane`.

Each lane can be paused, and can have its own limits and a *weight*, which is its relative share of worker time. A
lane's `depth` is its number of pending jobs, and `in_flight` is its number of active jobs.

`pause`, `resume`, `set_limits` and `purge` are not commands themselves. `echomq queue pause mail --lane acme`, for
example, calls `pause`.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from enum import StrEnum
from itertools import islice
from typing import Annotated, Any, Final

import typer

from echomq._utils.parsing import parse_count, parse_duration_ms
from echomq._utils.text import pluralize
from echomq.app import EchoMQ, state_of
from echomq.cli.base import command, command_group
from echomq.cli.exit_codes import CommandError
from echomq.cli.limits import describe_limits, format_limit_value, to_options
from echomq.cli.lookup import is_lane_known, open_app, warn_if_lane_unknown, warn_if_queue_unknown
from echomq.cli.options import JsonOption, LimitOption, NamespaceOption, QueueArgument, UrlOption
from echomq.cli.output import (
    Record,
    confirm,
    format_created_at,
    format_datetime,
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
    progress_bar,
)
from echomq.errors import InvalidOptionError, ValidationError
from echomq.features.admin.bulk.preview import PreviewedJobs
from echomq.features.admin.bulk.selection import BulkAction, BulkRequest
from echomq.features.admin.search.filters import JobFilter
from echomq.features.limits.options import check_lane_limits
from echomq.features.limits.reports import LaneLimitInfo
from echomq.features.queue_clients.lanes_sync import Lanes
from echomq.protocol.keys import is_lane_name
from echomq.protocol.lanes.records import LaneInfo
from echomq.protocol.monitoring.usage import MAX_LANES
from echomq.protocol.series import MAX_MINUTES, MINUTE_MS
from echomq.protocol.sizes import MAX_BATCH_SIZE

group = command_group("lane", "Inspect lanes. To change one, pass --lane to a queue command.")

_MAX_SCANNED_LANES: Final = 100_000  # Sorting and filtering happen on the client.


class _SortOrder(StrEnum):
    NAME = "name"
    DEPTH = "depth"
    AGE = "age"


@command(group, "list", examples=["echomq lane list mail --sort depth", "echomq lane list mail --usage 1h --json"])
def list_lanes(
    queue: QueueArgument,
    *,
    limit: LimitOption = 100,
    sort: Annotated[
        _SortOrder, typer.Option(help="Sort by name, most pending jobs, or oldest pending job.")
    ] = _SortOrder.NAME,
    paused: Annotated[bool, typer.Option("--paused", help="Only list paused lanes.")] = False,
    limited: Annotated[bool, typer.Option("--limited", help="Only list lanes with limits of their own.")] = False,
    usage: Annotated[
        str | None,
        typer.Option(metavar="PERIOD", help="Rank up to 100 lanes by their worker time in the last 1m to 24h."),
    ] = None,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """List the lanes that have jobs or settings, or those that have used the most worker time."""
    if usage is not None and (paused or limited or sort is not _SortOrder.NAME):
        raise ValidationError("--usage cannot be combined with --sort, --paused or --limited")
    with open_app(url, namespace, only_reads=True) as app:
        if usage is None:
            _print_lanes(app, queue, sort, limit, paused=paused, limited=limited, json=json)
        else:
            _print_usage(app, queue, usage, limit, json=json)


def _print_lanes(
    app: EchoMQ, queue: str, sort: _SortOrder, limit: int, *, paused: bool, limited: bool, json: bool
) -> None:
    lanes = app.lanes(queue)
    # A queue with a single shard lists its lanes in the default order already, so the scan can stop at `limit`. Any
    # other order, or a filter, needs to read all lanes first.
    is_in_order = sort is _SortOrder.NAME and len(lanes.shards()) == 1
    scan_limit = limit if is_in_order and not (paused or limited) else _MAX_SCANNED_LANES
    scanned = list(islice(lanes.list_all(limit=min(scan_limit + 1, MAX_BATCH_SIZE)), scan_limit + 1))
    scanned, scanned_all = scanned[:scan_limit], len(scanned) <= scan_limit
    matches = scanned
    if paused or limited:
        limits = _read_limits(app, queue, scanned)
        own = {lane for lane, found in limits.items() if found.own}
        timed = {lane for lane, found in limits.items() if found.paused_until_ms}
        # `info` lacks timed pauses and all limits except concurrency, so those come from `limits`.
        matches = [info for info in matches if not paused or info.paused or info.lane in timed]
        matches = [info for info in matches if not limited or info.limit is not None or info.lane in own]
    if sort is _SortOrder.DEPTH:
        matches.sort(key=lambda info: -info.depth)
    elif sort is _SortOrder.AGE:
        # Job ids sort by creation time. Lanes without pending jobs go last.
        matches.sort(key=lambda info: (info.oldest is None, info.oldest or ""))
    elif not is_in_order:
        matches.sort(key=lambda info: (not (info.depth or info.in_flight), info.lane))

    limits = _read_limits(app, queue, matches[:limit])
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
        backlog = app.inspector().backlog(queue)
        lane_count, pending = backlog.lanes_total, backlog.pending_in_lanes
    notice(f"total: {pluralize(lane_count, 'lane')} with jobs, {pluralize(pending, 'job')} pending")


@command(group, examples=["echomq lane why acme", "echomq lane why mail acme --json"])
def why(
    target: Annotated[
        list[str],
        typer.Argument(metavar="[QUEUE] LANE", help="Lane name. Without a queue, each queue that has the lane."),
    ],
    *,
    url: UrlOption = None,
    namespace: NamespaceOption = None,
    json: JsonOption = False,
) -> None:
    """Explain why a lane's jobs are late, and what to do about it."""
    *queues, lane = target
    if len(queues) > 1:
        raise ValidationError(f"expected one lane, optionally after its queue, got {len(target)} arguments")
    with open_app(url, namespace, only_reads=True) as app:
        inspector = app.inspector()
        found = []
        for name in queues or inspector.queues():
            info, reasons = app.lanes(name).get(lane), inspector.why_lane(name, lane)
            is_empty = reasons[0].code == "lane_empty"
            if queues and is_empty:
                warn_if_lane_unknown(app, name, info)
            # Always report a queue that the user has named. When searching, skip the queues that lack this lane.
            if queues or not is_empty or is_lane_known(app, name, info):
                found.append((name, inspector.lane(name, lane).oldest_wait, reasons))
        if not found:
            raise CommandError(
                f"lane {lane} has no jobs that are pending, blocked or active in any registered queue on {app.server}; "
                f"look for others with `echomq job list lane:{lane}`"
            )
    if json:
        rows = [{"queue": name, "oldest_wait": wait, "reasons": [*map(asdict, why)]} for name, wait, why in found]
        print_json({"lane": lane, "queues": rows})
        return
    for queue, wait, reasons in found:
        idle = "is not waiting" if reasons[0].code == "lane_empty" else "is held back"
        state = idle if wait is None else f"has waited {format_seconds(wait)}"
        print_lines([f"lane {lane} of queue {queue} {state}"])
        print_reasons(reasons)


def pause(app: EchoMQ, queue: str, lane: str, duration_ms: int | None, *, json: bool) -> None:
    """Pause a lane, for a time or until it is resumed."""
    with _change_setting(app, queue, lane, undo=f"echomq queue resume {queue} --lane {lane}") as lanes:
        state: Record = {"paused": True}
        if duration_ms is None:
            lanes.pause(lane)
        else:
            state = {"paused_until": format_timestamp(lanes.pause_for(lane, duration_ms=duration_ms).until_ms)}
        _print_setting(lanes, lane, state, json=json)


def resume(app: EchoMQ, queue: str, lane: str, *, json: bool) -> None:
    """Resume a paused lane."""
    with _change_setting(app, queue, lane, undo=None) as lanes:
        lanes.resume(lane)
        _print_setting(lanes, lane, {"paused": False}, json=json)


def set_limits(
    app: EchoMQ, queue: str, lane: str, changes: dict[str, Any], weight_text: str | None, *, json: bool
) -> None:
    """Change a lane's limits and weight, and print its job counts and settings."""
    check_lane_limits(lane, changes)
    weight = None if weight_text is None or weight_text.lower() == "none" else parse_count("--weight", weight_text)
    # Build the command that removes the new settings, which is suggested if the lane name looks mistyped.
    added = {name: "default" for name, value in changes.items() if value is not None}
    added |= {} if weight is None else {"weight": "none"}
    undo = f"echomq queue limit {queue} --lane {lane} {to_options(added)}" if added else None
    with _change_setting(app, queue, lane, undo=undo) as lanes:
        if weight_text is not None:
            lanes.set_weight(lane, weight)
        if changes:
            lanes.set_limits(lane, **changes)
        limits = lanes.get_limits(lane)
        record = {"queue": queue, **_lane_row(lanes.get(lane), limits, json=json), **describe_limits(limits, json=json)}
        del record["limit"]  # It repeats `concurrency`.
        print_record(record, json=json)


def purge(app: EchoMQ, queue: str, lane: str, *, yes: bool, json: bool) -> None:
    """Confirm, and delete a lane's pending and blocked jobs."""
    lanes = app.lanes(queue)
    wanted, previewed = JobFilter(queues=[queue], states=["pending", "blocked"], lane=lane), None
    blocked = app.inspector().count(replace(wanted, states=["blocked"]))
    if not (count := lanes.depth(lane) + blocked):
        warn_if_lane_unknown(app, queue, lanes.get(lane))
    elif not yes and (previewed := preview_purge(app, wanted)):
        detail = f", of which {blocked:,} blocked," if blocked else ""
        confirm(f"delete {pluralize(len(previewed), 'pending job')}{detail} from lane {lane} of queue {queue}", yes=yes)
    with app.audit_log().action("purge_lane", queue=queue, lane=lane) as action:
        if yes and count:
            report_left(count, purged := lanes.purge(lane))
        else:
            purged = purge_previewed(app, wanted, previewed)
        # Wait until the writes are durable. An earlier run may have deleted the jobs without getting that confirmation.
        state_of(app).backend.sync.bulk_runner().confirm_queues([queue])
        action.message = f"Deleted {pluralize(purged, 'job')}."
    print_record({"queue": queue, "lane": lane, "purged": purged}, json=json)


def report_left(counted: int, purged: int) -> None:
    """Say if a purge has deleted fewer jobs than were waiting."""
    if purged < counted:
        notice(f"skipped {counted - purged:,} no longer waiting, or with undos to run; cancel a job to run its undos")


def preview_purge(app: EchoMQ, wanted: JobFilter) -> PreviewedJobs:
    """Note which jobs a purge asks about, so that it does not delete the jobs that arrive during the prompt."""
    request, fingerprints = BulkRequest(action=BulkAction.REMOVE, jobs=wanted), None
    with progress_bar("Finding jobs") as report:
        for progress, fingerprints in state_of(app).backend.sync.bulk_runner().preview(request):  # noqa: B007 - the last counts
            report(progress.scanned, progress.total)
    return PreviewedJobs(fingerprints or b"")


def purge_previewed(app: EchoMQ, wanted: JobFilter, previewed: PreviewedJobs | None) -> int:
    """Delete the confirmed jobs that still wait, and return their number."""
    if not previewed:
        return 0
    request = BulkRequest(action=BulkAction.REMOVE, jobs=wanted, previewed=previewed)
    result = state_of(app).backend.sync.bulk_runner().apply(request)
    if result.skipped:
        notice(f"skipped {', '.join(result.describe_skipped())}")
    return result.changed


@contextmanager
def _change_setting(app: EchoMQ, queue: str, lane: str, *, undo: str | None) -> Iterator[Lanes]:
    """Wrap a change to a lane's settings, and warn if the lane is unknown.

    `undo` is the command that reverses the change, or None if the change only restores a default.
    """
    # An unknown lane is not an error, because a lane can be configured before its first job arrives.
    lanes = app.lanes(queue)
    is_unknown = warn_if_lane_unknown(app, queue, lanes.get(lane))
    yield lanes
    if is_unknown:
        notice("nothing changed" if undo is None else f"applied anyway; undo with `{undo}`")


def _print_usage(app: EchoMQ, queue: str, period: str, limit: int, *, json: bool) -> None:
    minutes, remainder = divmod(parse_duration_ms("--usage", period), MINUTE_MS)
    if remainder or not 1 <= minutes <= MAX_MINUTES:
        raise InvalidOptionError("--usage", period, "whole minutes from 1m to 24h")
    usage = app.inspector().lane_usage(queue, minutes=minutes, limit=min(limit, MAX_LANES))
    is_approximate = any(lane.max_uncounted_time for lane in usage.lanes)
    rows: list[Record] = []
    for lane in usage.lanes:
        row: Record = {
            "lane": lane.lane,
            "worker_time": format_seconds(lane.worker_time, json=json),
            "completed": lane.completed,
            "failed": lane.failed,
            "pending": lane.pending,
            "blocked": lane.blocked,
            "clears_in": format_seconds(lane.clears_in, json=json),
        }
        if json or is_approximate:
            row["max_uncounted_time"] = format_seconds(lane.max_uncounted_time, json=json)
        rows.append(row)
    totals: Record = {
        "queue": queue,
        "since": format_datetime(usage.since),
        "worker_time": format_seconds(usage.worker_time, json=json),
        "other_worker_time": format_seconds(usage.other_worker_time, json=json),
        "other_completed": usage.other_completed,
        "other_failed": usage.other_failed,
    }
    print_table("lanes", rows, totals, json=json)
    if is_approximate:
        notice(
            "only the heaviest lanes are counted by name, so the figures of one with uncounted time are lower bounds"
        )
    if usage.other_worker_time:
        outcomes = f"{usage.other_completed:,} completed, {usage.other_failed:,} failed"
        notice(f"all the rest: {format_seconds(usage.other_worker_time)}, {outcomes}")
    notice(f"total: lanes have used {format_seconds(usage.worker_time)} since {totals['since']}")
    notice("jobs without a lane are not included")
    if not rows:
        warn_if_queue_unknown(app, queue)


def _print_setting(lanes: Lanes, lane: str, setting: Record, *, json: bool) -> None:
    print_record({"queue": lanes.queue, "lane": lane, **setting, "pending": lanes.depth(lane)}, json=json)


def _read_limits(app: EchoMQ, queue: str, infos: Sequence[LaneInfo]) -> dict[str, LaneLimitInfo]:
    """Return the limits of lanes by name.

    Another client implementation can create a lane whose name echomq does not accept. Such a lane is left out.
    """
    names = [info.lane for info in infos if is_lane_name(info.lane)]
    return state_of(app).backend.sync.merged_queue(queue).lane_limits(names)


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
