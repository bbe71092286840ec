"""What one script has in hand: the queue's keys, the lanes it has looked at, and what follows from their moves.

A body makes one `Script`, takes in hand what it is going to write, makes its moves, and closes the lanes once at the
end: their places on the ring, the list of live lanes, and the wake-ups (docs/wire.md, rules 10 to 12).
"""

from collections.abc import Callable, Iterable
from typing import TypeVar

from echomq.model.keyspace import CorruptDataError, Keyspace
from echomq.model.lanes import FlatSet, Lane, ReadySet, RingMove, ring_move
from echomq.model.names import KeyNames
from echomq.model.view import parse_int
from echomq.model.waking import MAX_WAKE_TOKENS, tokens_to_push
from echomq.model.zset import ZSet

__all__ = ["Script", "concurrency_limit", "try_read"]

T = TypeVar("T")


class Script:
    """One run of a transition over one queue."""

    def __init__(self, space: Keyspace, names: KeyNames) -> None:
        self.space = space
        self.names = names
        self._lanes: dict[bytes, Lane] = {}
        self._flat: FlatSet | None = None
        self._ceiling: tuple[ZSet, int, int] | None = None

    # --- looking ----------------------------------------------------------------------------------------------------

    def lane(self, group: bytes) -> Lane:
        """Take a lane in hand, damaged or not: the same one throughout the script. The first look counts."""
        found = self._lanes.get(group)
        if found is None:
            found = self._lanes[group] = self._look(group)
        return found

    def visit_lane(self, group: bytes) -> Lane:
        """As `lane`, for a claim, which meets it on the ring: what other speakers did to it is listed as well."""
        lane = self.lane(group)
        if lane.error is None:
            lane.listed = group in self.zset(b"lanes")
        return lane

    def ready_set(self, group: bytes | None) -> ReadySet:
        """Take in hand where a job of this group, or of none, waits when it is ready. Raises `CorruptDataError`."""
        if group is None:
            if self._flat is None:
                self._flat = FlatSet(self.zset(b"pending"))
            return self._flat
        lane = self.lane(group)
        if lane.error is not None:
            raise lane.error
        return lane

    def ready_set_for_insert(self, group: bytes | None) -> ReadySet:
        """As `place`, for a job that is going to be put there, which wakes somebody. Raises `CorruptDataError`."""
        place = self.ready_set(group)
        self.space.list(self.names.key(b"wake"))
        return place

    def track_freed_slots(self, active: ZSet) -> None:
        """Note how many were in flight before leases end under a ceiling: somebody may wait for their seats.

        Raises `KeyTypeError` when wake-ups could not be left for them.
        """
        most = concurrency_limit(self.space, self.names)
        if most is not None:
            self._ceiling = active, most, len(active)
            self.space.list(self.names.key(b"wake"))

    def zset(self, suffix: bytes) -> ZSet:
        """Return a sorted set that the queue has once. Raises `KeyTypeError`."""
        return self.space.zset(self.names.key(suffix))

    def _look(self, group: bytes) -> Lane:
        space, names = self.space, self.names
        counts, no_counts = try_read(lambda: space.hash(names.key(b"gactive")))
        in_flight, no_number = (None, no_counts) if counts is None else try_read(lambda: counts.require_int(group))
        limits, no_limits = try_read(lambda: space.hash(names.key(b"glimit")))
        parked, no_parking = try_read(lambda: space.set(names.key(b"paused")))
        ready, no_lane = try_read(lambda: space.zset(names.lane(group)))
        _, no_ring = try_read(lambda: space.list(names.key(b"ring")))
        _, no_wake = try_read(lambda: space.list(names.key(b"wake")))
        _, no_list = try_read(lambda: space.zset(names.key(b"lanes")))
        return Lane(
            group=group,
            ready=ready,
            counts=counts,
            in_flight=in_flight,
            limit=None if limits is None else parse_int(limits.get(group) or b""),
            paused=parked is not None and group in parked,
            error=no_number or no_limits or no_parking or no_lane or no_ring or no_wake or no_list,
        )

    # --- closing ----------------------------------------------------------------------------------------------------

    def flush_first(self, groups: Iterable[bytes]) -> None:
        """Close these, which a claim met on the ring, before those that jobs go home to."""
        self._lanes = {**{group: self.lane(group) for group in groups}, **self._lanes}

    def flush(self, *, published: bool = False) -> None:
        """Close the lanes in the order of their first looks, then leave wake-ups: once, at the end of a script.

        With `published` only what protocol 4.16.1 says: no list of live lanes, and the tokens `1` alone.
        """
        entered, worth = 0, 0 if self._flat is None else self._flat.arrived
        for lane in self._lanes.values():
            entered += self._move_on_ring(lane) is RingMove.ENTER
            if lane.error is None:
                worth += max(lane.status.servable - lane.before.servable, 0)
            if not published:
                self._keep_list(lane)
        self.push_wakeups(entered=entered, worth=entered if published else max(worth, self._free_seats()))

    def _move_on_ring(self, lane: Lane) -> RingMove:
        ring_key = self.names.key(b"ring")
        if lane.error is not None:
            ring, _ = try_read(lambda: self.space.list(ring_key))
            if lane.taken_from and not lane.status.depth and ring is not None:
                ring.remove_last(lane.group)
            return RingMove.STAY
        move = ring_move(on_ring=lane.on_ring, serviceable=lane.status.serviceable)
        if move is RingMove.ENTER:
            self.space.list(ring_key).push(lane.group)
        elif move is RingMove.LEAVE:
            self.space.list(ring_key).remove_last(lane.group)
        return move

    def _keep_list(self, lane: Lane) -> None:
        listed, _ = try_read(lambda: self.zset(b"lanes"))
        if listed is None or lane.ready is None or lane.in_flight is None or lane.status.live == lane.listed:
            return
        if lane.status.live:
            listed.add(lane.group, 0)
        else:
            listed.remove(lane.group)
            owing, _ = try_read(lambda: self.space.set(self.names.key(b"fresh_next")))
            if owing is not None:
                owing.remove(lane.group)

    def _free_seats(self) -> int:
        """Return how many seats are free under the ceiling since leases ended, if there is something to serve."""
        if self._ceiling is None or not self.has_work():
            return 0
        active, most, before = self._ceiling
        return max(min(before - len(active), most - len(active)), 0)

    def has_work(self) -> bool:
        """Whether the flat set or the ring is not empty. What cannot be read counts for nothing."""
        pending, _ = try_read(lambda: self.zset(b"pending"))
        ring, _ = try_read(lambda: self.space.list(self.names.key(b"ring")))
        return bool(pending) or bool(ring)

    def push_wakeups(self, *, entered: int = 0, worth: int) -> None:
        """Push the tokens that are due; nothing when the list is of another kind."""
        wake, _ = try_read(lambda: self.space.list(self.names.key(b"wake")))
        tokens = () if wake is None else tokens_to_push(lying=len(wake), entered=entered, worth=worth)
        if wake is not None and tokens:
            for token in tokens:
                wake.push_head(token)
            wake.keep_first(MAX_WAKE_TOKENS)


def concurrency_limit(space: Keyspace, names: KeyNames) -> int | None:
    """Return the most jobs of the queue in flight, None without a ceiling; what is no number of at least 1 is none."""
    meta, _ = try_read(lambda: space.hash(names.key(b"meta")))
    most = parse_int((meta.get(b"concurrency") if meta is not None else None) or b"")
    return most if most is not None and most >= 1 else None


def try_read(look: Callable[[], T]) -> tuple[T | None, CorruptDataError | None]:
    """Look at what may be damaged: what is there, or why it cannot be read."""
    try:
        return look(), None
    except CorruptDataError as damage:
        return None, damage
