"""Key names, lanes and the flat set.

A lane is *serviceable* if it has waiting jobs, is not paused and is below its limit. The ring contains each serviceable
lane exactly once. Transitions therefore never search the ring: comparing the status of a lane before and after a call
shows whether it must enter or leave. A lane that only a rate limit, a timed pause or the default concurrency limit
holds back is in the `throttled` set instead.
"""

from dataclasses import dataclass
from enum import Enum
from math import inf
from typing import TypeAlias

from echomq.testing.model.lib.throttle import Throttle
from echomq.testing.model.store.base import CorruptDataError
from echomq.testing.model.store.types import Hash, ZSet

__all__ = ["FlatSet", "KeyNames", "Lane", "LaneStatus", "ReadySet", "RingMove", "ring_move"]


@dataclass(frozen=True, slots=True)
class LaneStatus:
    """The values that determine whether a lane can be served."""

    depth: int
    in_flight: int
    limit: int | None = None
    paused: bool = False
    allowance: int | None = None
    """The number of jobs that the lane's rate limit and timed pause allow now."""

    @property
    def servable(self) -> int:
        """The number of waiting jobs that the lane's limits allow to start now."""
        if self.paused:
            return 0
        count = self.depth if self.allowance is None else min(self.depth, self.allowance)
        return count if self.limit is None else max(min(count, self.limit - self.in_flight), 0)

    @property
    def serviceable(self) -> bool:
        """Whether the lane belongs on the ring."""
        return self.servable > 0

    @property
    def live(self) -> bool:
        """Whether the lane has waiting or active jobs, and so belongs in the `lanes` index."""
        return self.depth > 0 or self.in_flight > 0


class RingMove(Enum):
    """A change to a lane's ring membership."""

    ENTER = "append to the ring"
    LEAVE = "remove from the ring"
    STAY = "no change"


def ring_move(*, on_ring: bool, serviceable: bool) -> RingMove:
    """Return the change that makes ring membership match serviceability."""
    if on_ring == serviceable:
        return RingMove.STAY
    return RingMove.ENTER if serviceable else RingMove.LEAVE


@dataclass(slots=True)
class FlatSet:
    """The `pending` set, where jobs without a lane wait. `arrived` counts the jobs added by this transition."""

    ready: ZSet
    arrived: int = 0

    def put(self, job: bytes, priority: int = 0) -> None:
        """Add a job, ordered by descending priority and then by id."""
        self.ready.add(job, -priority)
        self.arrived += 1

    def discard(self, job: bytes) -> bool:
        """Remove a job and return whether it was present."""
        return self.ready.remove(job)

    def adjust_in_flight(self, jobs: int) -> None:
        """Do nothing: the flat set has no in-flight counter."""


@dataclass(slots=True, kw_only=True)
class Lane:
    """One lane, loaded for the duration of a transition. If it is corrupt, only its valid parts are written.

    Attributes:
        ready: The waiting jobs, or None if the key has the wrong type.
        counts: The hash of in-flight counters, or None if the key has the wrong type.
        in_flight: The number of active jobs, or None if the counter is invalid.
        error: The first corruption found while loading, if any.
        before: The status at load time.
        on_ring: Whether the lane is on the ring; initially inferred from `before`.
        listed: Whether the lane is in the `lanes` index.
        taken_from: Whether this transition removed a job from the lane.
        default_limit: The concurrency limit that applies if `limit` is None.
        throttle: The rate limit and timed pause, if any.
        throttled: The lane's score in the `throttled` set, if any.
        visited: Whether a claim found the lane on the ring.
    """

    group: bytes
    ready: ZSet | None
    counts: Hash | None
    in_flight: int | None
    limit: int | None
    paused: bool
    error: CorruptDataError | None
    before: LaneStatus = LaneStatus(0, 0)
    on_ring: bool = False
    listed: bool = False
    taken_from: bool = False
    default_limit: int | None = None
    throttle: Throttle | None = None
    throttled: float | None = None
    visited: bool = False

    def __post_init__(self) -> None:
        self.before = self.status
        self.on_ring, self.listed = self._is_unblocked and self.throttled is None, self.before.live

    @property
    def _is_unblocked(self) -> bool:
        """Whether the lane would be serviceable without its throttle and the default concurrency limit."""
        return LaneStatus(self.status.depth, self.in_flight or 0, self.limit, self.paused).serviceable

    @property
    def throttled_until(self) -> float | None:
        """The score that the lane should have in the `throttled` set, or None if it does not belong there."""
        status = self.status
        if status.serviceable or not self._is_unblocked:
            return None
        if self.throttle is None or (status.limit is not None and status.in_flight >= status.limit):
            return inf
        return self.throttle.opens_at

    @property
    def status(self) -> LaneStatus:
        """The lane's current status."""
        depth = 0 if self.ready is None else len(self.ready)
        limit = self.default_limit if self.limit is None else self.limit
        allowance = None if self.throttle is None else self.throttle.left
        return LaneStatus(depth, self.in_flight or 0, limit, self.paused, allowance)

    def put(self, job: bytes, priority: int = 0) -> None:
        """Add a job, ordered by descending priority and then by id."""
        if self.ready is not None:
            self.ready.add(job, -priority)

    def discard(self, job: bytes) -> bool:
        """Remove a job and return whether it was present."""
        if self.ready is None or not self.ready.remove(job):
            return False
        self.taken_from = True
        return True

    def adjust_in_flight(self, jobs: int) -> None:
        """Add `jobs` to the in-flight counter, which never goes negative and is deleted at 0. New jobs take tokens."""
        if self.throttle is not None and jobs > 0:
            self.throttle.start(jobs)
        if self.counts is None or self.in_flight is None:
            return
        self.in_flight = max(self.in_flight + jobs, 0)
        if self.in_flight:
            self.counts.set(self.group, self.in_flight)
        else:
            self.counts.remove(self.group)


ReadySet: TypeAlias = FlatSet | Lane
"""Where a ready job waits: its lane, or the flat set."""


@dataclass(frozen=True, slots=True)
class KeyNames:
    """Builds the keys of one queue from its base, ``emq:{q}:``.

    Unlike `QueueKeys` it does not validate names, because other clients may have stored any bytes.
    """

    base: bytes

    @classmethod
    def from_row(cls, row_key: bytes) -> "KeyNames":
        """Derive the queue's base from a job key."""
        return cls(row_key[: row_key.rindex(b"job:")])

    @property
    def queue(self) -> bytes:
        """The queue's name."""
        return self.base[len(b"emq:{") : -len(b"}:")]

    @property
    def rows(self) -> bytes:
        """The prefix of every job row and job subkey."""
        return self.base + b"job:"

    def row(self, job: bytes) -> bytes:
        """Return the key of a job's row."""
        return self.rows + job

    def subkey(self, job: bytes, suffix: bytes) -> bytes:
        """Return a job subkey such as ``:logs`` or ``:processed``."""
        return b"%b%b:%b" % (self.rows, job, suffix)

    def lane(self, group: bytes) -> bytes:
        """Return the key of a lane's ready set."""
        return b"%bg:%b:pending" % (self.base, group)

    def is_lane(self, key: bytes) -> bool:
        """Return whether a key is the ready set of a lane."""
        return key.startswith(self.base + b"g:") and key.endswith(b":pending")

    def key(self, suffix: bytes) -> bytes:
        """Return a queue-level key such as ``pending`` or ``ring``."""
        return self.base + suffix
