"""Records for queues, lanes and node id leases."""

from dataclasses import dataclass

from echomq.protocol.ids import JobId

__all__ = [
    "AlreadyInLane",
    "ConcurrencyUpdated",
    "Drained",
    "HasActiveJobs",
    "LaneInfo",
    "LanePage",
    "LaneUpdated",
    "MoreToObliterate",
    "NoNodeAvailable",
    "NodeLeased",
    "NodeNotHeld",
    "NodeReturned",
    "NotInLane",
    "NotPaused",
    "Obliterated",
    "Overview",
    "Reassigned",
    "Resumed",
    "ShardCounts",
    "WaitingJobs",
    "WaitingLane",
]


@dataclass(frozen=True, slots=True)
class Resumed:
    """The queue is no longer paused."""


@dataclass(frozen=True, slots=True)
class Drained:
    """`count` waiting jobs were deleted. Call again if `more` is true."""

    count: int
    more: bool


@dataclass(frozen=True, slots=True)
class Obliterated:
    """The queue has been deleted completely."""


@dataclass(frozen=True, slots=True)
class MoreToObliterate:
    """Part of the queue was deleted. Call again with `cursor`."""

    cursor: str


@dataclass(frozen=True, slots=True)
class NotPaused:
    """Nothing was deleted, because the queue must be paused first."""


@dataclass(frozen=True, slots=True)
class HasActiveJobs:
    """Nothing was deleted, because jobs are active. Wait for them, or pass `force=True`."""


@dataclass(frozen=True, slots=True)
class LaneUpdated:
    """The lane now has the requested paused state, limit or weight."""

    lane: str


@dataclass(frozen=True, slots=True)
class Reassigned:
    """The job was moved to `lane`."""

    job_id: JobId
    lane: str


@dataclass(frozen=True, slots=True)
class AlreadyInLane:
    """The job already belongs to `lane`."""

    job_id: JobId
    lane: str


@dataclass(frozen=True, slots=True)
class NotInLane:
    """The job was not moved, because it is active, scheduled or dead."""

    job_id: JobId


@dataclass(frozen=True, slots=True, kw_only=True)
class LaneInfo:
    """A lane's counts and settings.

    Attributes:
        depth: The number of waiting jobs.
        in_flight: The number of active jobs.
        limit: The maximum number of active jobs, or None for no limit.
        weight: Jobs served per turn.
        oldest: The waiting job with the lowest id, among the lane's highest and four lowest priorities.
    """

    lane: str
    depth: int
    in_flight: int
    limit: int | None
    weight: int
    paused: bool
    oldest: JobId | None


@dataclass(frozen=True, slots=True)
class LanePage:
    """A page of lanes, possibly empty. Pass `cursor` to the next call until it is None."""

    lanes: tuple[LaneInfo, ...]
    cursor: str | None


@dataclass(frozen=True, slots=True)
class ConcurrencyUpdated:
    """The queue's concurrency limit was set, or removed if `limit` is None."""

    limit: int | None


@dataclass(frozen=True, slots=True)
class ShardCounts:
    """What one shard knows about its queue.

    Attributes:
        counts: Every shard count that the queue has had, oldest first. Empty if none is stored.
        is_in_use: Whether the shard has jobs, settings or completions.
    """

    counts: tuple[int, ...]
    is_in_use: bool


@dataclass(frozen=True, slots=True)
class WaitingLane:
    """A lane, and when its longest-waiting job became ready."""

    info: LaneInfo
    since_ms: int | None


@dataclass(frozen=True, slots=True)
class WaitingJobs:
    """The waiting jobs of a batch of lanes.

    Attributes:
        count: The number of waiting jobs.
        after: Pass this to the next call until it is None.
        lanes: The number of lanes examined.
        paused: The part of `count` that is in paused lanes.
        since_ms: When the longest-waiting job outside paused lanes became ready.
        top: The largest lanes and those that have waited longest, in byte order.
    """

    count: int
    after: bytes | None
    lanes: int = 0
    paused: int = 0
    since_ms: int | None = None
    top: tuple[WaitingLane, ...] = ()


@dataclass(frozen=True, slots=True)
class Overview:
    """The settings and sizes of a queue or shard at the server time `now_ms`.

    Attributes:
        since_ms: The earliest time at which a job without a lane became ready, a job became due or a lease expired.
        pending: The number of pending jobs without a lane.
        expired: The part of `active` whose leases have expired.
        due: The part of `scheduled` that is due.
        lanes: The number of lanes with waiting or active jobs.
        due_schedules: The number of schedules and repeatable jobs that are due.
    """

    now_ms: int
    paused: bool = False
    concurrency: int | None = None
    since_ms: int | None = None
    pending: int = 0
    active: int = 0
    expired: int = 0
    scheduled: int = 0
    due: int = 0
    dead: int = 0
    completed: int = 0
    failed: int = 0
    lanes: int = 0
    due_schedules: int = 0


@dataclass(frozen=True, slots=True)
class NodeLeased:
    """The caller may mint ids with this node id for timestamps in the range (`after_ms`, `mark_ms`]."""

    node: int
    after_ms: int
    mark_ms: int


@dataclass(frozen=True, slots=True)
class NoNodeAvailable:
    """All node ids are leased. The first lease expires in `retry_after_ms`."""

    retry_after_ms: int


@dataclass(frozen=True, slots=True)
class NodeReturned:
    """The node id was released."""


@dataclass(frozen=True, slots=True)
class NodeNotHeld:
    """The caller does not own the node id."""
