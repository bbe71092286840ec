"""Per-call state: bound arguments, loaded lanes and wake-up tokens.

A transition creates a `ScriptRun`, loads and validates everything it will write, makes its changes, and calls `flush`
once to update the ring, the lane index and the `wake` list. Parked workers block on that list; the value of a token is
the number of workers to wake.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from math import floor, inf
from typing import Final, Self, TypeAlias, TypeVar

from echomq.protocol.call import Arg, Reply, Transition
from echomq.testing.model.lib.lanes import FlatSet, KeyNames, Lane, ReadySet, RingMove, ring_move
from echomq.testing.model.lib.throttle import MAX_TIME_MS, Throttle
from echomq.testing.model.store.base import CorruptDataError, parse_int
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import ZSet

__all__ = [
    "MAX_WAKEUPS_PER_TOKEN",
    "MAX_WAKE_TOKENS",
    "Bodies",
    "Body",
    "CallArgs",
    "ScriptRun",
    "concurrency_limit",
    "split_wakeups",
    "tokens_to_push",
    "try_read",
    "wakeup_count",
]


MAX_WAKE_TOKENS: Final = 64
"""Maximum length of the `wake` list."""

MAX_WAKEUPS_PER_TOKEN: Final = 1000
"""Maximum count written into one wake-up token."""

MAX_PARSED_WAKEUPS: Final = 1_000_000
"""Tokens with a larger count are treated as invalid."""

MAX_RELEASED_LANES: Final = 100
"""Maximum number of throttled lanes that one claim returns to the ring."""

RING_SAMPLE_SIZE: Final = 64
"""Number of ring entries sampled to estimate how many jobs can be served."""

T = TypeVar("T")


def tokens_to_push(*, queued: int, entered: int, wakeups: int) -> tuple[bytes, ...]:
    """Return the wake-up tokens to push, in push order.

    The base protocol requires a token `1` for each lane that `entered` the ring. One more token carries the rest of
    `wakeups`. It is omitted if tokens are already `queued`, because that means no worker is parked.
    """
    ones = min(entered, MAX_WAKE_TOKENS)
    if queued or wakeups <= ones:
        return (b"1",) * ones
    ones = min(ones, MAX_WAKE_TOKENS - 1)
    return (*(b"1",) * ones, b"%d" % min(wakeups - ones, MAX_WAKEUPS_PER_TOKEN))


def split_wakeups(wakeups: int) -> tuple[bytes, ...]:
    """Split a wake-up count into at most two tokens, the larger first."""
    smaller = wakeups // 2
    return tuple(b"%d" % half for half in (wakeups - smaller, smaller) if half > 0)


def wakeup_count(token: bytes) -> int:
    """Return a token's wake-up count. Other clients may push arbitrary tokens; those count as 1."""
    wakeups = parse_int(token)
    return wakeups if wakeups is not None and 1 <= wakeups <= MAX_PARSED_WAKEUPS else 1


class ScriptRun:
    """The state of one transition call; the counterpart of one Lua script execution."""

    def __init__(self, space: Keyspace, names: KeyNames) -> None:
        self.space = space
        self.names = names
        self._lanes: dict[bytes, Lane] = {}
        self._flat: FlatSet | None = None
        self._released: tuple[bytes, ...] = ()
        self._slots_before: tuple[ZSet, int, int] | None = None

    # --- loading ------------------------------------------------------------------------------------------------------

    def lane(self, group: bytes) -> Lane:
        """Load a lane, even a corrupt one, and cache it for the rest of the call."""
        found = self._lanes.get(group)
        if found is None:
            found = self._lanes[group] = self._load_lane(group)
        return found

    def visit_lane(self, group: bytes) -> Lane:
        """Load a lane found on the ring, and check the `lanes` index, which other clients do not maintain."""
        lane = self.lane(group)
        lane.visited = True
        if lane.error is None:
            lane.listed = group in self.zset(b"lanes")
        return lane

    def ready_set(self, group: bytes | None) -> ReadySet:
        """Load a lane, or the flat set if `group` is None. Raises `CorruptDataError`."""
        if group is None:
            if self._flat is None:
                self._flat = FlatSet(self.zset(b"pending"))
            return self._flat
        lane = self.lane(group)
        if lane.error is not None:
            raise lane.error
        return lane

    def ready_set_for_insert(self, group: bytes | None) -> ReadySet:
        """Like `ready_set`, but also validate `wake`, which an insert may write. Raises `CorruptDataError`."""
        ready_set = self.ready_set(group)
        self.space.list(self.names.key(b"wake"))  # Validate before writing.
        return ready_set

    def track_freed_slots(self, active: ZSet) -> None:
        """Record the active count before ending leases, so that `flush` can wake workers for the freed slots.

        Only applies if the queue has a concurrency limit. Raises `KeyTypeError` if `wake` is not a list.
        """
        maximum = concurrency_limit(self.space, self.names)
        if maximum is not None:
            self._slots_before = active, maximum, len(active)
            self.space.list(self.names.key(b"wake"))  # Validate before writing.

    def zset(self, suffix: bytes) -> ZSet:
        """Return a queue-level sorted set. Raises `KeyTypeError`."""
        return self.space.zset(self.names.key(suffix))

    def _load_lane(self, group: bytes) -> Lane:
        space, names = self.space, self.names
        counts, counts_error = try_read(lambda: space.hash(names.key(b"gactive")))
        in_flight, counter_error = (
            (None, counts_error) if counts is None else try_read(lambda: counts.require_int(group))
        )
        limits, limits_error = try_read(lambda: space.hash(names.key(b"glimit")))
        paused, paused_error = try_read(lambda: space.set(names.key(b"paused")))
        ready, ready_error = try_read(lambda: space.zset(names.lane(group)))
        _, ring_error = try_read(lambda: space.list(names.key(b"ring")))
        _, wake_error = try_read(lambda: space.list(names.key(b"wake")))
        _, index_error = try_read(lambda: space.zset(names.key(b"lanes")))
        lane = Lane(
            group=group,
            ready=ready,
            counts=counts,
            in_flight=in_flight,
            limit=None if limits is None else parse_int(limits.get(group) or b""),
            paused=paused is not None and group in paused,
            error=counter_error
            or limits_error
            or paused_error
            or ready_error
            or ring_error
            or wake_error
            or index_error,
        )
        if lane.error is not None or self.throttled is None:
            return lane
        return replace(
            lane,
            default_limit=self.default_lane_limit,
            throttle=self.lane_throttle(group),
            throttled=None if group in self._released else self.throttled.score(group),
        )

    # --- limits -------------------------------------------------------------------------------------------------------

    def setting(self, suffix: bytes, field: bytes) -> bytes | None:
        """Return a field of a queue-level hash. A key of the wrong type counts as missing."""
        settings, _ = try_read(lambda: self.space.hash(self.names.key(suffix)))
        return None if settings is None else settings.get(field)

    @property
    def throttled(self) -> ZSet | None:
        """The `throttled` set, or None if no lane is limited because the marker is missing or the key is corrupt."""
        return None if self.setting(b"glimit", b"") is None else try_read(lambda: self.zset(b"throttled"))[0]

    def mark_lane_limits(self) -> None:
        """Set or delete the field of `glimit` that tells transitions to look for lane limits."""
        limits, names = self.space.hash(self.names.key(b"glimit")), (b"gdefaults", b"grate", b"gpauses", b"throttled")
        if any(self.space.exists(self.names.key(name)) for name in names):
            limits.set(b"", 1)
        else:
            limits.remove(b"")

    @property
    def default_lane_limit(self) -> int | None:
        """The concurrency limit of lanes that have none of their own."""
        maximum = parse_int(self.setting(b"gdefaults", b"concurrency") or b"")
        return maximum if maximum is not None and maximum >= 1 else None

    def queue_throttle(self) -> Throttle | None:
        """Load the queue's rate limit and timed pause."""
        rate, paused_until = self.setting(b"meta", b"rate"), parse_int(self.setting(b"meta", b"paused_until") or b"")
        return Throttle.load(self.space, self.names.key(b"bucket"), rate, paused_until)

    def lane_throttle(self, group: bytes) -> Throttle | None:
        """Load a lane's rate limit and timed pause."""
        own = self.setting(b"grate", group)
        rate = self.setting(b"gdefaults", b"rate") if own is None else own
        score, _ = try_read(lambda: self.zset(b"gpauses").score(group))
        paused_until = floor(score) if score is not None and 0 < score < MAX_TIME_MS else None
        return Throttle.load(self.space, self.names.key(b"bucket:" + group), rate, paused_until)

    def plan_release(self) -> tuple[bytes, ...]:
        """Return the throttled lanes whose time has come, which a claim treats as the end of the ring."""
        if self.throttled is not None:
            self._released = self.throttled.up_to(self.space.now_ms, MAX_RELEASED_LANES)
        return self._released

    def release_lanes(self) -> None:
        """Move the lanes that `plan_release` returned to the ring."""
        for group in self._released:
            self.zset(b"throttled").remove(group)
            self.space.list(self.names.key(b"ring")).push(group)

    def estimate_servable(self, maximum: int | None = None) -> int:
        """Estimate how many jobs can be served, from the flat set and the first lanes of the ring.

        Throttled lanes count as one job together. Raises `KeyTypeError` if `wake` is not a list.
        """
        space, names = self.space, self.names
        space.list(names.key(b"wake"))  # Validate before writing.
        pending, _ = try_read(lambda: self.zset(b"pending"))
        active, _ = try_read(lambda: self.zset(b"active"))
        ring, _ = try_read(lambda: space.list(names.key(b"ring")))
        found = [self.lane(group) for group in dict.fromkeys(() if ring is None else ring.slice(0, RING_SAMPLE_SIZE))]
        jobs = sum(lane.status.servable for lane in found if lane.error is None) + len(pending or ())
        jobs += bool(self.throttled)
        return jobs if maximum is None else max(min(jobs, maximum - len(active or ())), 0)

    # --- flushing -----------------------------------------------------------------------------------------------------

    def flush_first(self, groups: Iterable[bytes]) -> None:
        """Flush these lanes before the others, such as lanes that receive misplaced jobs."""
        self._lanes = {**{group: self.lane(group) for group in groups}, **self._lanes}

    def flush(self, *, base_protocol: bool = False) -> None:
        """Update the ring and the `lanes` index in load order, then push wake-up tokens. Call once, at the end.

        With `base_protocol`, skip the index and push only one token per lane that entered the ring.
        """
        entered, wakeups = 0, 0 if self._flat is None else self._flat.arrived
        for lane in self._lanes.values():
            entered += self._move_on_ring(lane) is RingMove.ENTER
            if lane.error is None:
                was_servable = lane.before.servable if lane.throttled is None or lane.visited else 0
                wakeups += max(lane.status.servable - was_servable, 0)
                # A parked worker must learn when the lane returns. `take` arranges that for the lanes that it visits.
                wakeups += self._update_throttled(lane) and not lane.visited
            if not base_protocol:
                self._update_index(lane)
        self.push_wakeups(entered=entered, wakeups=entered if base_protocol else max(wakeups, self._freed_slots()))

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

    def _update_throttled(self, lane: Lane) -> bool:
        """Update the lane's entry in `throttled`, and return whether it now waits for an earlier time."""
        until = lane.throttled_until
        if until is not None:
            self.zset(b"throttled").add(lane.group, until)
        elif lane.throttled is not None:
            self.zset(b"throttled").remove(lane.group)
        return until is not None and until < (inf if lane.throttled is None else lane.throttled)

    def _update_index(self, lane: Lane) -> None:
        listed, _ = try_read(lambda: self.zset(b"lanes"))
        if listed is None or lane.ready is None or lane.in_flight is None or lane.status.live == lane.listed:
            return
        if lane.status.live:
            listed.add(lane.group, 0)
        else:
            listed.remove(lane.group)
            fresh_next, _ = try_read(lambda: self.space.set(self.names.key(b"fresh_next")))
            if fresh_next is not None:
                fresh_next.remove(lane.group)

    def _freed_slots(self) -> int:
        """Return how many slots this call freed under the concurrency limit, or 0 if no job can use them."""
        if self._slots_before is None or not self.has_work():
            return 0
        active, maximum, before = self._slots_before
        return max(min(before - len(active), maximum - len(active)), 0)

    def has_work(self) -> bool:
        """Return whether the flat set, the ring or `throttled` has entries. Corrupt keys count as empty."""
        pending, _ = try_read(lambda: self.zset(b"pending"))
        ring, _ = try_read(lambda: self.space.list(self.names.key(b"ring")))
        return bool(pending) or bool(ring) or bool(self.throttled)

    def push_wakeups(self, *, entered: int = 0, wakeups: int) -> None:
        """Push wake-up tokens, unless `wake` has the wrong type."""
        wake, _ = try_read(lambda: self.space.list(self.names.key(b"wake")))
        tokens = () if wake is None else tokens_to_push(queued=len(wake), entered=entered, wakeups=wakeups)
        if wake is not None and tokens:
            for token in tokens:
                wake.push_head(token)
            wake.keep_first(MAX_WAKE_TOKENS)


def concurrency_limit(space: Keyspace, names: KeyNames) -> int | None:
    """Return the queue's concurrency limit, or None if it is unset or not a positive integer."""
    meta, _ = try_read(lambda: space.hash(names.key(b"meta")))
    maximum = parse_int((meta.get(b"concurrency") if meta is not None else None) or b"")
    return maximum if maximum is not None and maximum >= 1 else None


def try_read(read: Callable[[], T]) -> tuple[T | None, CorruptDataError | None]:
    """Call `read` and return (value, None), or (None, error) if the data is corrupt."""
    try:
        return read(), None
    except CorruptDataError as error:
        return None, error


@dataclass(frozen=True, slots=True, kw_only=True)
class CallArgs:
    """The keys and arguments of a call, by their declared names. Numbers are decimal bytes, as on the wire.

    Attributes:
        keys: Named keys. Omitted keys are absent.
        args: Named arguments. Omitted arguments are empty.
        more_keys: Variadic keys that follow the named ones.
        more_args: Variadic arguments, in groups of the declared width.
    """

    keys: Mapping[str, bytes]
    args: Mapping[str, bytes]
    more_keys: tuple[bytes, ...] = ()
    more_args: tuple[tuple[bytes, ...], ...] = ()

    @classmethod
    def of(cls, transition: Transition, keys: tuple[bytes, ...], args: tuple[Arg, ...]) -> Self:
        """Bind positional keys and arguments to their names. The arity must already be valid."""
        values = tuple(
            b"%d" % arg if isinstance(arg, int) else arg.encode() if isinstance(arg, str) else arg for arg in args
        )
        named = dict.fromkeys(transition.args, b"") | dict(zip(transition.args, values, strict=False))
        rest, width = values[len(transition.args) :], len(transition.more_args)
        return cls(
            keys=dict(zip(transition.keys, keys, strict=False)),
            args=named,
            more_keys=keys[len(transition.keys) :],
            more_args=tuple(rest[at : at + width] for at in range(0, len(rest), width or 1)),
        )

    @property
    def names(self) -> KeyNames:
        """The queue's key names, derived from the `base` key or argument, or else from the job's key."""
        base = self.keys.get("base") or self.args.get("base")
        return KeyNames(base) if base else KeyNames.from_row(self.keys["job"])

    def integer(self, name: str, default: int = 0) -> int:
        """Return an integer argument, or `default` if it is empty."""
        text = self.args[name]
        return int(text) if text else default

    def limit(self, name: str, *, default: int = 1000, maximum: int = 1000) -> int:
        """Return a batch size argument, clamped to `maximum`."""
        return min(self.integer(name, default), maximum)


Body: TypeAlias = Callable[[Keyspace, CallArgs], Reply]
"""The implementation of one transition: it updates the keyspace and returns the server's reply."""

Bodies: TypeAlias = Mapping[str, Body]
