"""Records for queues, lanes and node id leases."""

from msgspec import Struct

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


class Resumed(Struct, frozen=True):
    """The queue is no longer paused."""


class Drained(Struct, frozen=True):
    """`count` waiting jobs were deleted. Call again if `more` is true."""

    count: int
    more: bool


class Obliterated(Struct, frozen=True):
    """The queue has been deleted completely."""


class MoreToObliterate(Struct, frozen=True):
    """Part of the queue was deleted. Call again with `cursor`."""

    cursor: str


class NotPaused(Struct, frozen=True):
    """Nothing was deleted, because the queue must be paused first."""


class HasActiveJobs(Struct, frozen=True):
    """Nothing was deleted, because jobs are active. Wait for them, or pass `force=True`."""


class LaneUpdated(Struct, frozen=True):
    """The lane now has the requested paused state, limit or weight."""

    lane: str


class Reassigned(Struct, frozen=True):
    """The job was moved to `lane`."""

    job_id: JobId
    lane: str


class AlreadyInLane(Struct, frozen=True):
    """The job already belongs to `lane`."""

    job_id: JobId
    lane: str


class NotInLane(Struct, frozen=True):
    """The job was not moved, because it is active, scheduled or dead."""

    job_id: JobId


class LaneInfo(Struct, frozen=True, kw_only=True):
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


class LanePage(Struct, frozen=True):
    """A page of lanes, possibly empty. Pass `cursor` to the next call until it is None."""

    lanes: tuple[LaneInfo, ...]
    cursor: str | None


class ConcurrencyUpdated(Struct, frozen=True):
    """The queue's concurrency limit was set, or removed if `limit` is None."""

    limit: int | None


class ShardCounts(Struct, frozen=True):
    """What one shard knows about its queue.

    Attributes:
        counts: Every shard count that the queue has had, oldest first. Empty if none is stored.
        is_in_use: Whether the shard has jobs, settings or completions.
    """

    counts: tuple[int, ...]
    is_in_use: bool


class WaitingLane(Struct, frozen=True):
    """A lane, and when its longest-waiting job became ready."""

    info: LaneInfo
    since_ms: int | None


class WaitingJobs(Struct, frozen=True):
    """The waiting jobs of a batch of lanes.

    Attributes:
        count: The number of waiting jobs.
        after: Pass this to the next call until it is None.
        lanes: The number of lanes examined.
        paused: The part of `count` that is in paused lanes.
        since_ms: When the longest-waiting job outside paused lanes became ready.
        top: The largest lanes and those that have waited longest, in byte order.
        limited: The part of `count` outside paused lanes that the lanes' rate limits and timed pauses do not let start
            within a second. It never includes the first job of a lane.
    """

    count: int
    after: bytes | None
    lanes: int = 0
    paused: int = 0
    since_ms: int | None = None
    top: tuple[WaitingLane, ...] = ()
    limited: int = 0


class Overview(Struct, frozen=True):
    """The settings and sizes of a queue or shard at the server time `now_ms`.

    Attributes:
        since_ms: The earliest time at which a job without a lane became ready, a job became due or a lease expired.
        pending: The number of pending jobs without a lane.
        expired: The part of `active` whose leases have expired.
        due: The part of `scheduled` that is due.
        lanes: The number of lanes with waiting or active jobs.
        due_schedules: The number of schedules and repeatable jobs that are due.
        startable: The number of jobs that the queue's rate limit or timed pause lets start within a second, and at
            least 1. None if it has neither.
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
    startable: int | None = None


class NodeLeased(Struct, frozen=True):
    """The caller may mint ids with this node id for timestamps in the range (`after_ms`, `mark_ms`]."""

    node: int
    after_ms: int
    mark_ms: int


class NoNodeAvailable(Struct, frozen=True):
    """All node ids are leased. The first lease expires in `retry_after_ms`."""

    retry_after_ms: int


class NodeReturned(Struct, frozen=True):
    """The node id was released."""


class NodeNotHeld(Struct, frozen=True):
    """The caller does not own the node id."""
