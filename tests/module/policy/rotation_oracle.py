"""An independent implementation of the two scheduling policies of `take`, to compare the C module with.

`rotate` chooses the lane: weighted round-robin over the ring, with the flat set as one more lane.

`RetryInterleaver` chooses the job within a lane. Jobs are served by priority and then by id, except that a retry is
followed by a fresh job (one with no counted attempts) of the same priority, so that old failures cannot starve new
work.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Final, Protocol, TypeAlias

__all__ = [
    "SCAN_MARGIN",
    "EntryKind",
    "LaneCursor",
    "LaneName",
    "PartialTurn",
    "ReadBudget",
    "RetryInterleaver",
    "Rotation",
    "RotationResult",
    "first_fresh",
    "flat_position",
    "rotate",
]


LINEAR_SEARCH_WINDOW: Final = 50
"""Number of jobs after the oldest that are checked one by one before switching to binary search."""

SCAN_MARGIN: Final = 100
"""Number of ring entries, and of rows, that a call may examine beyond its capacity."""


class EntryKind(Enum):
    """The classification of one entry in a ready set."""

    FRESH = "a job with no counted attempts"
    RETRY = "a job that was tried before"
    INVALID = "a ghost, corrupt or misplaced job, removed without being served"


@dataclass(slots=True)
class ReadBudget:
    """The number of rows that a call may still read."""

    left: int


def first_fresh(oldest: int, newest: int, is_fresh: Callable[[int], bool]) -> int | None:
    """Return the position of the first fresh job after `oldest`, or None.

    The next 50 positions are searched linearly. Beyond them, if the newest job is fresh, a binary search assumes that
    all retries precede all fresh jobs. If they are mixed, it finds some fresh job that directly follows a retry.
    """
    for position in range(oldest + 1, min(oldest + LINEAR_SEARCH_WINDOW, newest) + 1):
        if is_fresh(position):
            return position
    if oldest == newest or not is_fresh(newest):
        return None
    low, high = oldest, newest
    while high - low > 1:
        middle = (low + high) // 2
        if is_fresh(middle):
            high = middle
        else:
            low = middle
    return high


@dataclass(slots=True)
class RetryInterleaver:
    """Chooses the order in which one call serves the entries of a ready set.

    Two pointers advance through the set: `_oldest`, and `_run_next` within a run of fresh jobs served out of order.

    Attributes:
        size: The number of entries at the start of the call.
        classify: Classifies the entry at a position. Called at most once per position.
        peek: Returns whether the entry at a position is fresh, without side effects.
        priority_end: Returns the position after the last entry with the same priority as the one at a position.
        fresh_next: Whether the next job served should be a fresh one.
        enabled: If false, jobs are served strictly in set order.
        waiting: The number of entries left.
    """

    size: int
    classify: Callable[[int], EntryKind]
    peek: Callable[[int], bool]
    priority_end: Callable[[int], int]
    fresh_next: bool = False
    enabled: bool = True
    waiting: int = field(init=False)
    _oldest: int = field(init=False, default=0)
    _run_start: int | None = field(init=False, default=None)
    _run_next: int = field(init=False, default=0)
    _in_run: bool = field(init=False, default=False)
    _search_end: int = field(init=False, default=0)
    """Where the priority ends that was last searched for a run."""
    _seen_retries: set[int] = field(init=False, default_factory=set)
    """Positions that were classified as retries but not served yet."""

    def __post_init__(self) -> None:
        self.waiting = self.size

    def serve(self, maximum: int, budget: ReadBudget) -> list[int]:
        """Return the positions of up to `maximum` jobs, in serving order."""
        positions: list[int] = []
        while len(positions) < maximum and self.waiting and budget.left:
            position = self._next(budget)
            if position is None:
                break
            if position >= 0:
                positions.append(position)
        return positions

    def _next(self, budget: ReadBudget) -> int | None:
        """Return the next position, -1 if an invalid entry was skipped, or None if the read budget is exhausted."""
        self._skip_run()
        oldest = self._oldest
        entry = self._classify_once(oldest, budget)
        if entry is EntryKind.RETRY and self.fresh_next and self.enabled:
            if not budget.left:
                return None
            fresh = self._next_fresh(budget)
            if fresh is not None:
                self.fresh_next = False
                return fresh
            if self._in_run:
                return None
        if entry is None:
            return None
        self._oldest += 1
        self._seen_retries.discard(oldest)
        self.waiting -= 1
        if entry is EntryKind.INVALID:
            return -1
        self.fresh_next = self.enabled and entry is EntryKind.RETRY
        return oldest

    def _skip_run(self) -> None:
        """Skip the fresh jobs that were already served, once `_oldest` reaches them."""
        if self._oldest == self._run_start:
            self._oldest, self._run_start, self._in_run = self._run_next, None, False

    def _next_fresh(self, budget: ReadBudget) -> int | None:
        """Return the position of the next fresh job, or None if there is none or the read budget is exhausted."""
        if self._oldest >= self._search_end:
            self._search_end = self.priority_end(self._oldest)
            self._run_start = first_fresh(self._oldest, self._search_end - 1, self.peek)
            self._run_next, self._in_run = self._run_start or 0, self._run_start is not None
        while self._in_run and budget.left:
            position = self._run_next
            entry = None if position == self._search_end else self._classify_once(position, budget)
            if entry is None or entry is EntryKind.RETRY:
                self._in_run = False
                return None
            self._run_next += 1
            self.waiting -= 1
            if entry is EntryKind.FRESH:
                return position
        return None

    def _classify_once(self, position: int, budget: ReadBudget) -> EntryKind | None:
        """Classify the entry at a position, or return None if the read budget is exhausted."""
        if position in self._seen_retries:
            return EntryKind.RETRY
        if not budget.left:
            return None
        budget.left -= 1
        entry = self.classify(position)
        if entry is EntryKind.RETRY:
            self._seen_retries.add(position)
        return entry


LaneName: TypeAlias = bytes | None
"""A lane's name, or None for the flat set."""


class LaneCursor(Protocol):
    """What the rotation needs from a lane during its turn."""

    @property
    def is_corrupt(self) -> bool:
        """Whether the lane is corrupt. A corrupt lane is skipped but stays on the ring."""
        ...

    @property
    def weight(self) -> int:
        """How many jobs a turn serves; 1 for the flat set."""
        ...

    @property
    def servable(self) -> int:
        """The number of further jobs that the lane's depth and limit allow."""
        ...

    def serve(self, maximum: int, budget: ReadBudget) -> int:
        """Serve up to `maximum` jobs within the read budget, and return how many."""
        ...


@dataclass(frozen=True, slots=True)
class PartialTurn:
    """A turn cut short by the caller's capacity: the lane, and how much of its weight remains."""

    group: bytes
    left: int


@dataclass(frozen=True, slots=True)
class Rotation:
    """The state of the rotation between calls.

    Attributes:
        ring: The serviceable lanes, next first.
        flat: The number of ring entries ahead of the flat set, or None if the flat set is empty.
        partial_turn: The turn that the previous call did not finish.
    """

    ring: Sequence[bytes]
    flat: int | None = None
    partial_turn: PartialTurn | None = None


@dataclass(frozen=True, slots=True)
class RotationResult:
    """The new rotation, the lanes visited in order, and which of them were corrupt."""

    rotation: Rotation
    visited: tuple[bytes, ...]
    corrupt: frozenset[bytes]


def flat_position(flat: int | None, ring_length: int) -> int:
    """Clamp the flat set's stored position to the ring. A missing or negative position means the tail."""
    return ring_length if flat is None or flat < 0 else min(flat, ring_length)


def rotate(
    rotation: Rotation, cursor_for: Callable[[LaneName], LaneCursor], *, capacity: int, budget: ReadBudget
) -> RotationResult:
    """Serve lanes in turn until the capacity, the read budget or the servable jobs run out."""
    rotator = _Rotator(rotation, cursor_for, window=min(len(rotation.ring), capacity + SCAN_MARGIN))
    while capacity > 0 and budget.left > 0:
        entry = rotator.next_lane()
        if entry is None:
            break
        capacity -= rotator.give_turn(entry[0], capacity, budget, in_front=entry[1])
    return rotator.result()


@dataclass(slots=True)
class _Rotator:
    """The working state of `rotate`.

    Attributes:
        window: The number of ring entries that may be examined.
        consumed: The number of entries already taken from the front of the ring.
        tail: Lanes that had their turn and wait for the next round.
        deferred: Corrupt lanes that came up a second time and take no part in further rounds.
    """

    rotation: Rotation
    cursor_for: Callable[[LaneName], LaneCursor]
    window: int
    consumed: int = 0
    flat_at: int | None = field(init=False)
    tail: deque[LaneName] = field(default_factory=deque)
    deferred: list[bytes] = field(default_factory=list)
    visited: list[bytes] = field(default_factory=list)
    corrupt: set[bytes] = field(default_factory=set)
    partial_turn: PartialTurn | None = None

    def __post_init__(self) -> None:
        self.flat_at = self.rotation.flat

    def next_lane(self) -> tuple[LaneName, bool] | None:
        """Pop the next lane, with whether it came from the front of the ring. Returns None when finished.

        Further rounds are served only if the window covers the whole ring.
        """
        if self.flat_at == self.consumed:
            self.flat_at = None
            return None, True
        if self.consumed < self.window:
            self.consumed += 1
            return self.rotation.ring[self.consumed - 1], True
        if self.window == len(self.rotation.ring) and self.tail:
            return self.tail.popleft(), False
        return None

    def give_turn(self, name: LaneName, capacity: int, budget: ReadBudget, *, in_front: bool) -> int:
        """Serve one turn, requeue the lane if it has more to serve, and return the number of jobs served."""
        was_visited = name in self.visited
        if was_visited and in_front:
            return 0  # Drop a duplicate ring entry.
        share = self._resumed_share(name, was_visited=was_visited)
        cursor = self.cursor_for(name)
        if name is not None and not was_visited:
            self.visited.append(name)
        if name is not None and cursor.is_corrupt:
            self.corrupt.add(name)
            if was_visited:
                self.deferred.append(name)
            else:
                self.tail.append(name)
            return 0
        if not cursor.servable:
            return 0  # Drop a stale ring entry.
        share = cursor.weight if share is None else share
        served = cursor.serve(min(share, capacity), budget)
        if cursor.servable and served < share:
            self._keep_in_front(name, served, share, in_front=in_front)
        elif cursor.servable:
            self.tail.append(name)
        return served

    def _resumed_share(self, name: LaneName, *, was_visited: bool) -> int | None:
        """Return the remainder of the previous call's partial turn, if its lane is this one and is still first."""
        turn = self.rotation.partial_turn
        resumes = turn is not None and name == turn.group and self.consumed == 1 and not was_visited
        return turn.left if turn is not None and resumes else None

    def _keep_in_front(self, name: LaneName, served: int, share: int, *, in_front: bool) -> None:
        """Keep a lane at the front because the capacity or the read budget ran out during its turn."""
        resumes = served > 0 or self._resumed_share(name, was_visited=not in_front) is not None
        if not in_front:
            self.tail.appendleft(name)
        elif name is None:
            self.flat_at = self.consumed
        else:
            self.consumed -= 1
        if name is not None and resumes:
            self.partial_turn = PartialTurn(name, share - served)

    def result(self) -> RotationResult:
        """Return the resulting rotation."""
        front = self.rotation.ring[self.consumed :]
        flat = None if self.flat_at is None else self.flat_at - self.consumed
        if None in self.tail:
            flat = len(front) + len(self.deferred) + self.tail.index(None)
        ring = (*front, *self.deferred, *(name for name in self.tail if name is not None))
        return RotationResult(Rotation(ring, flat, self.partial_turn), tuple(self.visited), frozenset(self.corrupt))
