"""What one script has in hand: the queue's keys, the lanes it has looked at, and what follows from their moves.

A body makes one `Script`, takes in hand what it is going to write, makes its moves, and closes the lanes once at the
end: their places on the ring, the list of live lanes, and the wake-ups (docs/wire.md, rules 10 to 12).

What a body is given: the keys and arguments of a call by the names that its transition declares.

How many wake-ups are left for parked workers, and as which tokens (docs/wire.md, rule 12).

A parked worker waits in ``BLPOP wake``. A token's text is its worth: how many wake-ups it stands for. A token that lies
there says that nobody is parked, so that nothing needs to be added to it.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final, Self, TypeAlias, TypeVar

from echomq.protocol.call import Arg, Reply, Transition
from echomq.testing.model.lib.lanes import FlatSet, KeyNames, Lane, ReadySet, RingMove, ring_move
from echomq.testing.model.store.base import CorruptDataError, parse_int
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import ZSet

__all__ = [
    "MAX_WAKEUPS_PER_TOKEN",
    "MAX_WAKE_TOKENS",
    "Bodies",
    "Body",
    "CallArgs",
    "Script",
    "concurrency_limit",
    "split_wakeups",
    "tokens_to_push",
    "try_read",
    "wakeup_count",
]


MAX_WAKE_TOKENS: Final = 64
"""The most tokens that are kept (protocol 0, rule R, step 5)."""

MAX_WAKEUPS_PER_TOKEN: Final = 1000
"""The most wake-ups that one token stands for."""

MAX_PARSED_WAKEUPS: Final = 1_000_000
"""The most that a token is believed to be worth."""


def tokens_to_push(*, lying: int, entered: int, worth: int) -> tuple[bytes, ...]:
    """Return the tokens that a script pushes at the head, in this order, when so many lay there before.

    One of worth 1 for each lane that entered the ring is published (rule R). What these do not cover of `worth`, and
    those for which the list has no room, is one token more, if none lay there: it is popped first.
    """
    ones = min(entered, MAX_WAKE_TOKENS)
    if lying or worth <= ones:
        return (b"1",) * ones
    ones = min(ones, MAX_WAKE_TOKENS - 1)
    return (*(b"1",) * ones, b"%d" % min(worth - ones, MAX_WAKEUPS_PER_TOKEN))


def split_wakeups(worth: int) -> tuple[bytes, ...]:
    """Return so many wake-ups as two tokens, the greater half first; one for a single wake-up, none for none."""
    lesser = worth // 2
    return tuple(b"%d" % half for half in (worth - lesser, lesser) if half > 0)


def wakeup_count(token: bytes) -> int:
    """Return how many wake-ups a token is worth: what is no number is the token of another speaker, worth one."""
    worth = parse_int(token)
    return worth if worth is not None and 1 <= worth <= MAX_PARSED_WAKEUPS else 1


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


@dataclass(frozen=True, slots=True, kw_only=True)
class CallArgs:
    """Keys and arguments by name, as bytes: numbers are decimal text, as on the wire.

    An argument that was left out is empty, which means the same for every optional one (docs/wire.md). A key that was
    left out is missing. `more_keys` and `more_args` are what follows the named ones, the latter in groups of the
    declared width.
    """

    keys: Mapping[str, bytes]
    args: Mapping[str, bytes]
    more_keys: tuple[bytes, ...] = ()
    more_args: tuple[tuple[bytes, ...], ...] = ()

    @classmethod
    def of(cls, transition: Transition, keys: tuple[bytes, ...], args: tuple[Arg, ...]) -> Self:
        """Name what a call carries, which is as much as the transition takes."""
        texts = tuple(b"%d" % arg if isinstance(arg, int) else bytes(arg) for arg in args)
        named = dict.fromkeys(transition.args, b"") | dict(zip(transition.args, texts, strict=False))
        rest, width = texts[len(transition.args) :], len(transition.more_args)
        return cls(
            keys=dict(zip(transition.keys, keys, strict=False)),
            args=named,
            more_keys=keys[len(transition.keys) :],
            more_args=tuple(rest[at : at + width] for at in range(0, len(rest), width or 1)),
        )

    @property
    def names(self) -> KeyNames:
        """The names of the queue: its base is a key or an argument, or can be read off the row's key (protocol 4)."""
        base = self.keys.get("base") or self.args.get("base")
        return KeyNames(base) if base else KeyNames.from_row(self.keys["job"])

    def number(self, name: str, default: int = 0) -> int:
        """Return an argument as a whole number, `default` when it is empty."""
        text = self.args[name]
        return int(text) if text else default

    def limit(self, name: str, *, default: int = 1000, most: int = 1000) -> int:
        """Return the bound of a loop: the argument when given, and never more than `most` (docs/wire.md, rule 6)."""
        return min(self.number(name, default), most)


Body: TypeAlias = Callable[[Keyspace, CallArgs], Reply]
"""One transition in the model: it reads and writes the keyspace and returns the reply that a server would give."""

Bodies: TypeAlias = Mapping[str, Body]
