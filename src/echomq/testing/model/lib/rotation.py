"""Whose turn it is: one walk along the rota (docs/wire.md, `take`, 2 and 3).

The rota is the ring with the flat set among its lanes. Whoever has its turn serves as much as its weight, its limit and
the caller's room allow, and goes to the tail. So nobody waits longer than the others' turns, however much work they
have.

Pure: lanes are names, and what a lane can do is asked of a `LaneCursor`.

Which job of a lane is served next: retries keep their manners (W32; docs/wire.md, `take`, 4).

A lane serves in mint order, which is the order of its set. But after a job that was tried before, the next place is a
fresh job's: one that was never tried. So old failures cannot keep fresh jobs from running, and where nothing is retried
the order is the published one.

Pure: the places of a lane are numbers from 0, and what lies at a place is asked of two functions.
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
"""How many jobs behind the oldest are looked at one by one."""


class EntryKind(Enum):
    """What lies at a place."""

    FRESH = "a job none of whose attempts counts"
    RETRY = "a job that was tried before"
    INVALID = "no job of this lane: it leaves the lane unserved"


@dataclass(slots=True)
class ReadBudget:
    """How many rows a call may still read."""

    left: int


def first_fresh(oldest: int, newest: int, is_fresh: Callable[[int], bool]) -> int | None:
    """Find the first fresh job behind the oldest, which is none: the first among the next 50, if one is fresh.

    Else, and if the newest is fresh, by halving: as if all behind the first fresh one were fresh. Where fresh and tried
    jobs are mixed that far behind, it is one that has a tried job before it. None when nothing is found.
    """
    for place in range(oldest + 1, min(oldest + LINEAR_SEARCH_WINDOW, newest) + 1):
        if is_fresh(place):
            return place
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
    """The jobs of one lane as a call found them, and how far it has served them.

    `size` is how many there were, `waiting` how many are left. `look` judges what lies at a place, once for each;
    `peek` says whether that is a fresh job, for the search. `owes` says whether the next place is a fresh job's.

    Two pointers: `_oldest`, and `_run` behind the fresh jobs that were served out of order, which began at `_began`.
    """

    size: int
    classify: Callable[[int], EntryKind]
    peek: Callable[[int], bool]
    fresh_next: bool = False
    enabled: bool = True
    waiting: int = field(init=False)
    _oldest: int = field(init=False, default=0)
    _began: int | None = field(init=False, default=None)
    _run: int = field(init=False, default=0)
    _runs: bool = field(init=False, default=False)
    _searched: bool = field(init=False, default=False)
    _held: set[int] = field(init=False, default_factory=set)
    """Places whose jobs were looked at and are not served yet; all were tried before."""

    def __post_init__(self) -> None:
        self.waiting = self.size

    def serve(self, most: int, reads: ReadBudget) -> list[int]:
        """Return the places of the next jobs, at most `most`, in the order in which they are served."""
        places: list[int] = []
        while len(places) < most and self.waiting and reads.left:
            place = self._next(reads)
            if place is None:
                break
            if place >= 0:
                places.append(place)
        return places

    def _next(self, reads: ReadBudget) -> int | None:
        """Return the place of the next job, -1 when what lay there was none, None when no more rows may be read."""
        self._pass_the_run()
        oldest = self._oldest
        head = self._look(oldest, reads)
        if head is EntryKind.RETRY and self.fresh_next and self.enabled:
            if not reads.left:
                return None
            instead = self._next_of_the_run(reads)
            if instead is not None:
                self.fresh_next = False
                return instead
            if self._runs:
                return None
        if head is None:
            return None
        self._oldest += 1
        self._held.discard(oldest)
        self.waiting -= 1
        if head is EntryKind.INVALID:
            return -1
        self.fresh_next = self.enabled and head is EntryKind.RETRY
        return oldest

    def _pass_the_run(self) -> None:
        """Go on behind the run when the oldest job is the one with which it began."""
        if self._oldest == self._began:
            self._oldest, self._began, self._runs = self._run, None, False

    def _next_of_the_run(self, reads: ReadBudget) -> int | None:
        """Return the place of the next fresh job behind the oldest, None when there is none, or no more may be read."""
        if not self._searched:
            self._searched = True
            self._began = first_fresh(self._oldest, self.size - 1, self.peek)
            self._run, self._runs = self._began or 0, self._began is not None
        while self._runs and reads.left:
            place = self._run
            head = None if place == self.size else self._look(place, reads)
            if head is None or head is EntryKind.RETRY:
                self._runs = False
                return None
            self._run += 1
            self.waiting -= 1
            if head is EntryKind.FRESH:
                return place
        return None

    def _look(self, place: int, reads: ReadBudget) -> EntryKind | None:
        """Return what lies at a place, None when no more rows may be read."""
        if place in self._held:
            return EntryKind.RETRY
        if not reads.left:
            return None
        reads.left -= 1
        head = self.classify(place)
        if head is EntryKind.RETRY:
            self._held.add(place)
        return head


LaneName: TypeAlias = bytes | None
"""A lane by its group; None is the flat set."""

SCAN_MARGIN: Final = 100
"""How many entries of the ring, and how many rows, a walk may look at beyond its room."""


class LaneCursor(Protocol):
    """One lane at its turn."""

    @property
    def is_damaged(self) -> bool:
        """Whether its keys cannot be kept in order: it is not served, and keeps its place."""
        ...

    @property
    def weight(self) -> int:
        """How many jobs a turn serves; 1 for the flat set."""
        ...

    @property
    def servable(self) -> int:
        """How many jobs it could serve on: those that wait, as far as its limit allows."""
        ...

    def serve(self, most: int, reads: ReadBudget) -> int:
        """Serve up to so many jobs within the rows that may be read; say how many."""
        ...


@dataclass(frozen=True, slots=True)
class PartialTurn:
    """A turn that the end of a call's room cut short: whose it is, and how much of its weight is left."""

    group: bytes
    left: int


@dataclass(frozen=True, slots=True)
class Rotation:
    """Where the rota stands.

    `flat` is how many entries of the ring are ahead of the flat set, None when nothing waits there. `unfinished` is the
    turn that the last call left.
    """

    ring: Sequence[bytes]
    flat: int | None = None
    partial_turn: PartialTurn | None = None


@dataclass(frozen=True, slots=True)
class RotationResult:
    """What a walk has made of the rota. `met` are the lanes that it met, in order, `damaged` those of them that are."""

    rotation: Rotation
    visited: tuple[bytes, ...]
    corrupt: frozenset[bytes]


def flat_position(flat: int | None, ring_length: int) -> int:
    """Return how many entries are ahead of the flat set: as the rota says, at most all; all when it says nothing."""
    return ring_length if flat is None or flat < 0 else min(flat, ring_length)


def rotate(
    rota: Rotation, stalls: Callable[[LaneName], LaneCursor], *, capacity: int, budget: ReadBudget
) -> RotationResult:
    """Give lanes their turns until the room is used, or `budget` is, or nothing is left that can be served."""
    the = _Rotator(rota, stalls, window=min(len(rota.ring), capacity + SCAN_MARGIN))
    while capacity > 0 and budget.left > 0:
        head = the.next_head()
        if head is None:
            break
        capacity -= the.give_turn(head[0], capacity, budget, in_front=head[1])
    return the.result()


@dataclass(slots=True)
class _Rotator:
    """The entries in front, `passed` of which are done with; the flat set; and those that have gone to the tail.

    `window` is how many entries in front are looked at. `held` are damaged lanes that have come round again: they go to
    the tail once.
    """

    rota: Rotation
    stalls: Callable[[LaneName], LaneCursor]
    window: int
    passed: int = 0
    flat_at: int | None = field(init=False)
    tail: deque[LaneName] = field(default_factory=deque)
    held: list[bytes] = field(default_factory=list)
    met: list[bytes] = field(default_factory=list)
    damaged: set[bytes] = field(default_factory=set)
    unfinished: PartialTurn | None = None

    def __post_init__(self) -> None:
        self.flat_at = self.rota.flat

    def next_head(self) -> tuple[LaneName, bool] | None:
        """Take the next off the rota, and say whether it stood in front; None at the end of the turns.

        They go round when the window is the whole ring, and else end with it.
        """
        if self.flat_at == self.passed:
            self.flat_at = None
            return None, True
        if self.passed < self.window:
            self.passed += 1
            return self.rota.ring[self.passed - 1], True
        if self.window == len(self.rota.ring) and self.tail:
            return self.tail.popleft(), False
        return None

    def give_turn(self, name: LaneName, room: int, reads: ReadBudget, *, in_front: bool) -> int:
        """Let a lane have its turn, and put it where it belongs then: how many jobs it served."""
        again = name in self.met
        if again and in_front:
            return 0  # the second entry of a group is dropped
        share = self._share(name, again=again)
        stall = self.stalls(name)
        if name is not None and not again:
            self.met.append(name)
        if name is not None and stall.is_damaged:
            self.damaged.add(name)
            if again:
                self.held.append(name)
            else:
                self.tail.append(name)
            return 0
        if not stall.servable:
            return 0  # it is dropped, and this was no turn
        share = stall.weight if share is None else share
        served = stall.serve(min(share, room), reads)
        if stall.servable and served < share:
            self._stay(name, served, share, in_front=in_front)
        elif stall.servable:
            self.tail.append(name)
        return served

    def _share(self, name: LaneName, *, again: bool) -> int | None:
        """Return what is left of the turn that the last call left, if this is its lane and still the head."""
        turn = self.rota.partial_turn
        goes_on = turn is not None and name == turn.group and self.passed == 1 and not again
        return turn.left if turn is not None and goes_on else None

    def _stay(self, name: LaneName, served: int, share: int, *, in_front: bool) -> None:
        """Leave a lane where it stood: the room ended in its turn, or no more rows may be read."""
        goes_on = served > 0 or self._share(name, again=not in_front) is not None
        if not in_front:
            self.tail.appendleft(name)
        elif name is None:
            self.flat_at = self.passed
        else:
            self.passed -= 1
        if name is not None and goes_on:
            self.unfinished = PartialTurn(name, share - served)

    def result(self) -> RotationResult:
        """Return where the rota stands now."""
        front = self.rota.ring[self.passed :]
        flat = None if self.flat_at is None else self.flat_at - self.passed
        if None in self.tail:
            flat = len(front) + len(self.held) + self.tail.index(None)
        ring = (*front, *self.held, *(name for name in self.tail if name is not None))
        return RotationResult(Rotation(ring, flat, self.unfinished), tuple(self.met), frozenset(self.damaged))
