"""Transitions that list and administer lanes."""

from functools import partial
from math import inf
from typing import Final

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.lanes.calls import IDLE_LANES
from echomq.testing.model.lib.jobs import (
    child_lost,
    corrupt_row_error,
    delete_job,
    has_corrupt_row,
    ready_since,
    sample_priorities,
    stored_priority,
)
from echomq.testing.model.lib.lanes import Lane
from echomq.testing.model.lib.script import Bodies, CallArgs, ScriptRun, try_read
from echomq.testing.model.lib.unique import release_key
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["BODIES"]


def lanes(space: Keyspace, call: CallArgs) -> Reply:
    """List lanes. Replies [lanes, next cursor, [[group, depth, in flight, limit, weight, paused, oldest]…]].

    Live lanes come first, then lanes that only have settings or a ring entry, each in byte order. The cursor holds the
    section and the last name returned. With a `group` argument, only that lane is returned.
    """
    script, cursor = ScriptRun(space, call.names), call.args["cursor"]
    if group := call.args["group"]:
        return [b"lanes", b"", [_describe_lane(script, group)] if _is_known(script, group) else []]
    if cursor == IDLE_LANES.encode():
        cursor = b"rest "
    if cursor and not cursor.startswith((b"live ", b"rest ")):
        return ErrorReply("ERR the cursor must be empty or come from the previous page")
    live = _live_lanes(script)
    positions = [b"live " + group for group in live] + [b"rest " + group for group in _other_lanes(script, set(live))]
    remaining = [position for position in positions if position > cursor]
    page = remaining[: call.limit("limit")]
    return [
        b"lanes",
        page[-1] if len(page) < len(remaining) else b"",
        [_describe_lane(script, position[5:]) for position in page],
    ]


def _live_lanes(script: ScriptRun) -> list[bytes]:
    """Return the lanes that have waiting or active jobs, in byte order."""
    listed, _ = try_read(lambda: script.zset(b"lanes"))
    return [] if listed is None else sorted(group for group, _ in listed.pairs())


def _other_lanes(script: ScriptRun, live: set[bytes]) -> list[bytes]:
    """Return the lanes that have settings or a ring entry but are not live."""
    ring, _ = try_read(lambda: script.space.list(script.names.key(b"ring")))
    return sorted({*_configured_lanes(script), *(() if ring is None else ring)} - live)


def _is_known(script: ScriptRun, group: bytes) -> bool:
    """Return whether a lane has jobs or settings. A ring entry alone does not count."""
    return script.lane(group).status.depth > 0 or group in _live_lanes(script) or group in _configured_lanes(script)


def _configured_lanes(script: ScriptRun) -> set[bytes]:
    """Return the lanes that have an in-flight count, a limit or a weight, or are paused."""
    space, names = script.space, script.names
    found: set[bytes] = set()
    for key in map(names.key, (b"gactive", b"glimit", b"gweight", b"grate", b"gbacklog")):
        fields, _ = try_read(partial(space.hash, key))
        found.update(group for group, _ in (() if fields is None else fields.pairs()))
    paused, _ = try_read(lambda: space.set(names.key(b"paused")))
    found.update(() if paused is None else paused)
    return found - {b""}  # In `glimit`, the empty name marks a queue with lane limits.


def _describe_lane(script: ScriptRun, group: bytes) -> list[Reply]:
    lane = script.lane(group)
    weights, _ = try_read(lambda: script.space.hash(script.names.key(b"gweight")))
    weight = None if weights is None else weights.get_int_or_none(group)
    heads = [ids[0] for ids in sample_priorities(() if lane.ready is None else lane.ready.pairs(), 5)]
    return [
        group,
        lane.status.depth,
        lane.status.in_flight,
        b"" if lane.limit is None else lane.limit,
        b"" if weight is None else weight,
        int(lane.paused),
        min(heads, default=b""),
    ]


def depth(space: Keyspace, call: CallArgs) -> Reply:
    """Count the jobs waiting in a lane."""
    return len(space.zset(call.keys["lane"]))


def waiting(space: Keyspace, call: CallArgs) -> Reply:
    """Summarize a batch of live lanes. Replies [waiting, count, cursor, lanes, paused, since, [lane…], limited]."""
    script, maximum, top = ScriptRun(space, call.names), call.limit("limit"), call.limit("top", default=0)
    groups = [group for group in _live_lanes(script) if group > call.args["after"]][:maximum]
    depths = {group: script.lane(group).status.depth for group in groups}
    times: dict[bytes, int] = {}
    for group in groups if top else ():
        ready = script.lane(group).ready
        if ready is not None and (since := ready_since(space, call.names, ready.pairs(), 5)) is not None:
            times[group] = since
    limited = 0
    for group in () if script.throttled is None else groups:
        if not script.lane(group).paused and (throttle := script.lane_throttle(group)) is not None:
            limited += max(depths[group] - throttle.startable, 0)
    largest = sorted(groups, key=lambda group: -depths[group])[:top]
    slowest = sorted(groups, key=lambda group: times.get(group, inf))[:top]
    return [
        b"waiting",
        sum(depths.values()),
        groups[-1] if len(groups) == maximum else b"",
        len(groups),
        sum(depths[group] for group in groups if script.lane(group).paused),
        min((since for group, since in times.items() if not script.lane(group).paused), default=b""),
        [[*_describe_lane(script, group), times.get(group, b"")] for group in sorted({*largest, *slowest})],
        limited,
    ]


def gpause(space: Keyspace, call: CallArgs) -> Reply:
    """Pause a lane without affecting its jobs. Replies 1."""
    paused, ring = space.set(call.keys["paused"]), space.list(call.keys["ring"])
    ring.remove_all(call.args["group"])
    paused.add(call.args["group"])
    throttled, _ = try_read(lambda: space.zset(call.keys["ring"].removesuffix(b"ring") + b"throttled"))
    if throttled is not None:
        throttled.remove(call.args["group"])
    return 1


def gresume(space: Keyspace, call: CallArgs) -> Reply:
    """Resume a paused lane. Replies 1."""
    script = ScriptRun(space, call.names)
    lane = _require_lane(script, call.args["group"])
    if lane.paused:
        space.set(call.keys["paused"]).remove(lane.group)
        lane.paused = False
        script.flush()
    return 1


def _require_lane(script: ScriptRun, group: bytes) -> Lane:
    """Load a lane, raising `CorruptDataError` if it is corrupt."""
    lane = script.lane(group)
    if lane.error is not None:
        raise lane.error
    return lane


def glimit(space: Keyspace, call: CallArgs) -> Reply:
    """Set or clear a lane's concurrency limit. Active jobs above the limit keep running. Replies 1."""
    script = ScriptRun(space, call.names)
    lane, limits = _require_lane(script, call.args["group"]), space.hash(call.keys["glimit"])
    lane.limit = call.integer("most") or None
    if lane.limit is None:
        limits.remove(lane.group)
    else:
        limits.set(lane.group, lane.limit)
    script.flush()
    return 1


def gweight(space: Keyspace, call: CallArgs) -> Reply:
    """Set or clear the number of jobs that a lane serves per turn. Replies 1."""
    weights, group, weight = space.hash(call.keys["gweight"]), call.args["group"], call.args["weight"]
    if weight:
        weights.set(group, weight)
    else:
        weights.remove(group)
    return 1


def greassign(space: Keyspace, call: CallArgs) -> Reply:
    """Move a waiting job to another lane.

    Replies 1, 0 if it is already in that lane, -1 if it is gone or has no lane, or -2 if it is not waiting.
    """
    script, job_id, destination = ScriptRun(space, call.names), call.args["id"], call.args["destination"]
    if has_corrupt_row(script, job_id):
        return corrupt_row_error(job_id)
    row = space.hash(call.keys["job"])
    group = row.get(b"group")
    if b"attempts" not in row or group is None:
        return -1
    if group == destination:
        return 0
    source, target = _require_lane(script, group), _require_lane(script, destination)
    if not source.discard(job_id):
        return -2
    row.set(b"group", destination)
    target.put(job_id, stored_priority(row))
    script.flush()
    return 1


def gdrain(space: Keyspace, call: CallArgs) -> Reply:
    """Delete up to `limit` waiting jobs of a lane, in set order, and return how many."""
    script, names = ScriptRun(space, call.names), call.names
    lane = _require_lane(script, call.args["group"])
    candidates = () if lane.ready is None else lane.ready.first_members(call.limit("limit"))
    for job_id in candidates:
        lane.discard(job_id)
        child_lost(space, names, job_id, b"removed")
        release_key(space, names, job_id)
        delete_job(space, names, job_id)
    script.flush()
    return len(candidates)


BODIES: Final[Bodies] = {
    "lanes": lanes,
    "depth": depth,
    "waiting": waiting,
    "gpause": gpause,
    "gresume": gresume,
    "glimit": glimit,
    "gweight": gweight,
    "greassign": greassign,
    "gdrain": gdrain,
}
