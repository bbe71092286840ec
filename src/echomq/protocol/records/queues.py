"""What an operator is told of a whole queue.

What an operator is told of lanes.

What leasing a node number answers (docs/wire.md).
"""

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
    "Reassigned",
    "Resumed",
    "WaitingJobs",
]


@dataclass(frozen=True, slots=True)
class Resumed:
    """The queue is not paused (any more)."""


@dataclass(frozen=True, slots=True)
class Drained:
    """How many waiting jobs of this slice were deleted, and whether there may be more: then call again."""

    count: int
    more: bool


@dataclass(frozen=True, slots=True)
class Obliterated:
    """Nothing of the queue is left."""


@dataclass(frozen=True, slots=True)
class MoreToObliterate:
    """A slice was deleted and more is left: call again with `cursor`."""

    cursor: str


@dataclass(frozen=True, slots=True)
class NotPaused:
    """Only a paused queue can be obliterated; nothing changed."""


@dataclass(frozen=True, slots=True)
class HasActiveJobs:
    """Jobs are running; nothing changed. Wait for them, or force."""


@dataclass(frozen=True, slots=True)
class LaneUpdated:
    """The lane is parked, may run again, or has the limit or weight that was asked for. Repeating changes nothing."""

    lane: str


@dataclass(frozen=True, slots=True)
class Reassigned:
    """The waiting job stands in the other lane now."""

    job_id: JobId
    lane: str


@dataclass(frozen=True, slots=True)
class AlreadyInLane:
    """The job is in that lane already; nothing changed."""

    job_id: JobId
    lane: str


@dataclass(frozen=True, slots=True)
class NotInLane:
    """The job waits in no lane just now: it is in flight, scheduled or dead; nothing changed."""

    job_id: JobId


@dataclass(frozen=True, slots=True, kw_only=True)
class LaneInfo:
    """One lane: how many jobs wait (`depth`) and run (`in_flight`), and its settings.

    `limit` is None without one, `weight` is 1 without one. `oldest` is the waiting job minted first.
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
    """A slice of the lanes; it can be empty though more follow. Ask on with `cursor`, until that is None."""

    lanes: tuple[LaneInfo, ...]
    cursor: str | None


@dataclass(frozen=True, slots=True)
class ConcurrencyUpdated:
    """The queue's ceiling of jobs in flight is set, or taken away."""

    limit: int | None


@dataclass(frozen=True, slots=True)
class WaitingJobs:
    """How many jobs wait in a slice of the lanes. Ask on with `after`, the name of the last one, until that is None."""

    count: int
    after: bytes | None


@dataclass(frozen=True, slots=True)
class NodeLeased:
    """A node number for instants after `after_ms` and up to `mark_ms`, both Unix ms as ids hold them."""

    node: int
    after_ms: int
    mark_ms: int


@dataclass(frozen=True, slots=True)
class NoNodeAvailable:
    """Every number is leased; the first lease ends in `retry_after_ms`."""

    retry_after_ms: int


@dataclass(frozen=True, slots=True)
class NodeReturned:
    """The number is free."""


@dataclass(frozen=True, slots=True)
class NodeNotHeld:
    """The number is somebody else's by now; nothing changed."""
