"""Describe what the shards of a queue report about its lanes."""

from collections.abc import Iterable
from contextlib import suppress

from echomq._utils.text import pluralize
from echomq.client.records.inspection import LaneStats, QueueInfo, WaitReason
from echomq.errors import InvalidIdError
from echomq.protocol import LaneInfo, WaitingLane
from echomq.protocol.ids import JobId
from echomq.protocol.limits.calls import UNLIMITED_CONCURRENCY

__all__ = ["describe_backlog", "earliest", "enqueued_at_ms", "lane_stats", "seconds_since"]


def lane_stats(lane: WaitingLane, now_ms: int) -> LaneStats:
    """Describe a lane, given the server time."""
    info = lane.info
    return LaneStats(
        lane=info.lane,
        pending=info.depth,
        active=info.in_flight,
        oldest_wait=seconds_since(lane.since_ms, now_ms),
        weight=info.weight,
        limit=None if info.limit == UNLIMITED_CONCURRENCY else info.limit,
        paused=info.paused,
    )


def describe_backlog(queue: QueueInfo, lane: LaneInfo, *, has_obstacles: bool) -> WaitReason:
    """Describe what a lane has waiting. The hint is left out if something else is known to hold it back."""
    if not lane.depth:
        hint = f"look for retrying, delayed, blocked or dead jobs with `echomq job list {queue.name} lane:{lane.lane}`"
        return WaitReason("lane_empty", f"the lane has no pending jobs, and {lane.in_flight:,} active", hint)
    message = f"the lane has {pluralize(lane.depth, 'pending job')} and {lane.in_flight:,} active"
    hint = "add workers"
    if queue.lanes > 1:
        others = pluralize(queue.lanes - 1, "other lane")
        message += f", and takes turns with {others} at {pluralize(lane.weight, 'job')} per turn"
        hint += f", or give it a larger share with `echomq lane weight {queue.name} {lane.lane} N`"
    return WaitReason("lane_backlog", message, None if has_obstacles else f"to clear them sooner, {hint}")


def enqueued_at_ms(info: LaneInfo) -> int | None:
    """Return when a lane's first job was enqueued, for lanes that other client implementations have not registered."""
    with suppress(InvalidIdError):
        return None if info.oldest is None else JobId.parse(str(info.oldest)).minted_at_ms
    return None


def earliest(times_ms: Iterable[int | None]) -> int | None:
    """Return the earliest of the times that are known."""
    return min(filter(None, times_ms), default=None)


def seconds_since(since_ms: int | None, now_ms: int) -> float | None:
    """Return the age of a time, if it is known."""
    return None if since_ms is None else max(now_ms - since_ms, 0) / 1000
