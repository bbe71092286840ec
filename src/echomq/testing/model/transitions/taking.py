"""The worker's own claim: take, and wake for who parks no more (docs/wire.md)."""

from dataclasses import dataclass, field
from math import inf
from typing import Final

from echomq.protocol.call import Reply
from echomq.testing.model.lib.claiming import (
    MAX_WEIGHT,
    ReadySetCursor,
    SkippedJobs,
    has_deadlines,
    is_queue_paused,
    lease,
    open_cursor,
    owned_watch,
    park,
    prepare_park,
)
from echomq.testing.model.lib.jobs import Job
from echomq.testing.model.lib.rotation import (
    SCAN_MARGIN,
    LaneCursor,
    LaneName,
    PartialTurn,
    ReadBudget,
    Rotation,
    RotationResult,
    flat_position,
    rotate,
)
from echomq.testing.model.lib.script import (
    MAX_WAKEUPS_PER_TOKEN,
    Bodies,
    CallArgs,
    Script,
    concurrency_limit,
    split_wakeups,
    wakeup_count,
)
from echomq.testing.model.store.base import parse_int
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["BODIES"]

PARK_MS: Final = 1000
"""How long a caller offers to park unless it says so."""


def take(space: Keyspace, given: CallArgs) -> Reply:
    """Lease jobs for a worker's free slots, lanes and flat set in turn.

    [word, more, due, wait_ms, [broken ids], [[id, payload, token, group or empty]…]] with `taken`, `empty` or `full`;
    or [paused].
    """
    script, size = Script(space, given.names), given.limit("size")
    if is_queue_paused(script):
        return [b"paused"]
    the = _Take(script, size)
    the.plan()
    watcher = given.args["watcher"]
    deadline = space.now_ms + given.number("lease_ms")
    instant = prepare_park(space, given.names, watcher) if the.may_park else inf
    jobs = the.write(deadline)
    more, due, wait_ms = the.more(), 0, 0
    if more:
        the.hand_on(given.args["worth"])
    else:
        space.delete(given.keys["wake"])
        if len(jobs) < size:
            instant = min(instant, deadline) if jobs else instant
            due, wait_ms = park(space, given.names, watcher, instant, given.number("park_ms", PARK_MS))
    word = b"full" if the.room <= 0 else b"taken" if jobs else b"empty"
    return [word, int(more), due, wait_ms, [*the.passed.corrupt_ids], jobs]


@dataclass
class _Take:
    """One take: what it plans, then what it writes, then what it says."""

    script: Script
    size: int
    room: int = field(init=False)
    passed: SkippedJobs = field(default_factory=SkippedJobs)
    served: list[tuple[LaneName, Job]] = field(default_factory=list)
    walked: RotationResult | None = None
    _seats: int | None = field(init=False, default=None)
    _stalls: dict[LaneName, LaneCursor] = field(init=False, default_factory=dict)
    _had_lanes: bool = field(init=False, default=False)
    _is_written: bool = field(init=False, default=False)

    def __post_init__(self) -> None:
        space, names = self.script.space, self.script.names
        self._wake, self._active = space.list(names.key(b"wake")), space.zset(names.key(b"active"))
        most = concurrency_limit(space, names)
        if most is not None:
            self._seats = most - len(self._active)
        self.room = self.size if self._seats is None else min(self.size, self._seats)

    # --- 1 to 4: looking --------------------------------------------------------------------------------------------

    def plan(self) -> None:
        """Walk the rota and decide who is served. Nothing is written yet. Raises `Damage`.

        At the ceiling no set is looked at.
        """
        if self.room > 0:
            space, names = self.script.space, self.script.names
            self._ring, self._pending = space.list(names.key(b"ring")), space.zset(names.key(b"pending"))
            self._told, self._owing = space.hash(names.key(b"rota")), space.set(names.key(b"fresh_next"))
            self._had_lanes = len(self._ring) > 0
            self.walked = rotate(
                self._rota(), self._stall, capacity=self.room, budget=ReadBudget(self.room + SCAN_MARGIN)
            )

    def _rota(self) -> Rotation:
        told, ring = self._told, tuple(self._ring)
        flat = flat_position(parse_int(told.get(b"flat") or b""), len(ring)) if len(self._pending) else None
        turn, left = told.get(b"turn"), parse_int(told.get(b"left") or b"")
        if turn is None or left is None or left < 1:
            return Rotation(ring, flat)
        return Rotation(ring, flat, PartialTurn(turn, min(left, MAX_WEIGHT)))

    def _stall(self, name: LaneName) -> LaneCursor:
        if name not in self._stalls:
            stall = open_cursor(self.script, name, self.passed, self.served)
            if isinstance(stall, ReadySetCursor):
                stall.line.fresh_next = (name or b"") in self._owing
            self._stalls[name] = stall
        return self._stalls[name]

    @property
    def may_park(self) -> bool:
        """Whether the caller may have to park: it gets less than it asked for, and would not find more at once."""
        return len(self.served) < self.size and not self.more()

    # --- 5: writing -------------------------------------------------------------------------------------------------

    def write(self, until_ms: int) -> list[Reply]:
        """Write what was planned, and return the jobs as replies tell them."""
        if self.walked is None:
            return []
        script, rota = self.script, self.walked.rotation
        stalls = [stall for stall in self._stalls.values() if isinstance(stall, ReadySetCursor)]
        for stall in stalls:
            stall.leave()
        self._ring.replace(rota.ring)
        for group in self.walked.visited:
            lane = script.lane(group)
            lane.on_ring = lane.error is None and lane.status.serviceable
        self._write_owing(stalls)
        self._write_rota(rota)
        jobs: list[Reply] = [[*lease(self._active, job, until_ms), name or b""] for name, job in self.served]
        script.flush_first(self.walked.visited)
        self.passed.relocate(script)
        script.flush()
        self._is_written = True
        return jobs

    def _write_owing(self, stalls: list[ReadySetCursor]) -> None:
        for stall in stalls:
            if stall.line.fresh_next and stall.line.waiting:
                self._owing.add(stall.group or b"")
            else:
                self._owing.remove(stall.group or b"")
        if not len(self._pending):
            self._owing.remove(b"")

    def _write_rota(self, rota: Rotation) -> None:
        told, turn = self._told, rota.partial_turn
        if rota.flat is None or not len(self._pending):
            told.remove(b"flat")
        elif self._had_lanes or b"flat" in told:
            told.set(b"flat", rota.flat)
        if turn is None:
            told.remove(b"turn", b"left")
        else:
            told.set(b"turn", turn.group)
            told.set(b"left", turn.left)

    # --- 6 and 7: what is left --------------------------------------------------------------------------------------

    def more(self) -> bool:
        """Whether a further take would find something, with room and ceiling left as they are."""
        if self.walked is None or (self._seats is not None and len(self.served) >= self._seats):
            return False
        return self._flat_left() > 0 or self._ring_left() > len(self.walked.corrupt)

    def hand_on(self, worth: bytes) -> None:
        """Pass on what is left of the worth that woke the caller, if no token lies there."""
        rest = self._rest_of(worth)
        if not len(self._wake):
            for token in split_wakeups(rest):
                self._wake.push_head(token)

    def _rest_of(self, worth: bytes) -> int:
        got = len(self.served)
        if worth == b"beat":
            return self._known_left() if got else 0
        return wakeup_count(worth) - max(got, 1) if worth else 0

    def _known_left(self) -> int:
        """Return how many jobs are known to be left: the flat set, the lanes that had a turn, one for each other."""
        turns = [s for s in self._stalls.values() if isinstance(s, ReadySetCursor) and s.lane is not None and s.served]
        left = [stall.lane.status.servable for stall in turns if stall.lane is not None and stall.lane.status.servable]
        return min(self._flat_left() + sum(left) + self._ring_left() - len(left), MAX_WAKEUPS_PER_TOKEN)

    def _flat_left(self) -> int:
        flat = self._stalls.get(None)
        return len(self._pending) if self._is_written or not isinstance(flat, ReadySetCursor) else flat.line.waiting

    def _ring_left(self) -> int:
        return len(self._ring) if self._is_written or self.walked is None else len(self.walked.rotation.ring)


def wake(space: Keyspace, given: CallArgs) -> Reply:
    """Pass on the token that a worker may have got that parks no more, and end its watch: 1 if it was, else 0."""
    tokens = space.list(given.keys["wake"])
    servable, watcher = space.list(given.keys["ring"]) or space.zset(given.keys["pending"]), given.args["watcher"]
    watch = owned_watch(space, given.names, watcher) if watcher else None
    pushes = not tokens and (bool(servable) or (watch is not None and has_deadlines(space, given.names)))
    if watch is not None:
        watch.delete()
    if not pushes:
        return 0
    tokens.push_head(b"%d" % (min(given.number("worth"), MAX_WAKEUPS_PER_TOKEN) if servable else 1))
    return 1


BODIES: Final[Bodies] = {"take": take, "wake": wake}
