"""Transitions that lease ready jobs.

Workers use `take`, which serves the lanes and the flat set in rotation. `claim` and `claim_many` serve only the flat
set; `gclaim`, `gwclaim` and `gbclaim` serve one turn of one lane. All of them select jobs before writing, so an error
consumes nothing.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from typing import Final

from echomq.protocol.call import Reply
from echomq.testing.model.lib.claiming import (
    MAX_WEIGHT,
    ReadySetCursor,
    SkippedJobs,
    check_candidate,
    has_deadlines,
    is_queue_paused,
    lease,
    open_cursor,
    owned_watch,
    park,
    prepare_park,
)
from echomq.testing.model.lib.jobs import Job, NoJob, corrupt_row_error, inspect_job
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
    ScriptRun,
    concurrency_limit,
    split_wakeups,
    wakeup_count,
)
from echomq.testing.model.lib.throttle import Throttle
from echomq.testing.model.store.base import parse_int
from echomq.testing.model.store.keyspace import Keyspace
from echomq.testing.model.store.types import ZSet

__all__ = ["BODIES"]

MAX_CANDIDATES: Final = 1000
"""Maximum number of ids that `claim` examines."""

EXTRA_CANDIDATES: Final = 100
"""Extra ids that `claim_many` may examine, to get past ones that cannot be served."""

MAX_RING_ENTRIES: Final = 100
"""Maximum number of ring entries that a lane claim tries."""

MAX_ROWS_READ: Final = 1000
"""Maximum number of rows that a lane claim reads."""

DEFAULT_LANE_BATCH: Final = 100
"""Default batch size of `gbclaim`."""

DEFAULT_PARK_MS: Final = 1000
"""How long a caller may park if it passes no `park_ms`."""


def claim(space: Keyspace, call: CallArgs) -> Reply:
    """Lease the oldest job of the flat set. Replies [id, payload, token], or [] if none is ready."""
    script = ScriptRun(space, call.names)
    throttle = script.queue_throttle()
    if not _allowed(throttle, 1):
        return []
    pending, active = space.zset(call.keys["pending"]), space.zset(call.keys["active"])
    skipped, consumed = SkippedJobs(), list[bytes]()
    served: Job | None = None
    for job_id in pending.first_members(MAX_CANDIDATES):
        consumed.append(job_id)
        match inspect_job(script, job_id):
            case NoJob.CORRUPT:
                return corrupt_row_error(job_id)
            case Job() as job if job.group is None:
                job.row.require_int(b"attempts")  # Validate before writing.
                served = job
                break
            case Job() as job:
                skipped.misplaced.append(job.validate_requeue())
    _remove_all(pending, consumed)
    reply: Reply = [] if served is None else lease(active, served, space.now_ms + call.integer("lease_ms"))
    _start(throttle, int(served is not None))
    skipped.relocate(script)
    script.flush()
    return reply


def _allowed(throttle: Throttle | None, count: int) -> int:
    return count if throttle is None else min(count, throttle.left)


def _start(throttle: Throttle | None, count: int) -> None:
    if throttle is not None and count:
        throttle.start(count)


def _remove_all(pending: ZSet, consumed: list[bytes]) -> None:
    for job_id in consumed:
        pending.remove(job_id)


def claim_many(space: Keyspace, call: CallArgs) -> Reply:
    """Lease up to `size` jobs of the flat set with a common deadline.

    Replies [paused], or [status, remaining, [corrupt ids], [[id, payload, token]…]] with status `claimed` or `empty`.
    """
    script, size = ScriptRun(space, call.names), call.limit("size")
    if is_queue_paused(script):
        return [b"paused"]
    pending, active = space.zset(call.keys["pending"]), space.zset(call.keys["active"])
    maximum = concurrency_limit(space, call.names)
    throttle = script.queue_throttle()
    capacity = _allowed(throttle, size if maximum is None else min(size, maximum - len(active)))
    skipped, consumed = SkippedJobs(), list[bytes]()
    jobs: list[Job] = []
    for job_id in pending.first_members(size + EXTRA_CANDIDATES):
        if len(jobs) >= capacity:
            break
        consumed.append(job_id)
        job = check_candidate(script, job_id, None, skipped)
        if job is not None:
            jobs.append(job)
    _remove_all(pending, consumed)
    until_ms = space.now_ms + call.integer("lease_ms")
    served: list[Reply] = [lease(active, job, until_ms) for job in jobs]
    _start(throttle, len(served))
    skipped.relocate(script)
    script.flush()
    return [b"claimed" if served else b"empty", len(pending), [*skipped.corrupt_ids], served]


def gclaim(space: Keyspace, call: CallArgs) -> Reply:
    """Lease the oldest job of the next lane. Replies [id, payload, token, group], [] or [paused]."""
    if _pause_applies(space, call):
        return [b"paused"]
    jobs = _serve_turn(space, call, lambda _: 1)
    return jobs[0] if jobs else []


def _pause_applies(space: Keyspace, call: CallArgs) -> bool:
    return "meta" in call.keys and b"paused" in space.hash(call.keys["meta"])


def _serve_turn(space: Keyspace, call: CallArgs, share: Callable[[ReadySetCursor], int]) -> list[Reply]:
    script = ScriptRun(space, call.names)
    throttle = script.queue_throttle()
    if not _allowed(throttle, 1):
        return []
    ring, active = space.list(call.keys["ring"]), space.zset(call.keys["active"])
    search = _RingSearch(script, lambda cursor: _allowed(throttle, share(cursor)))
    for group in (*ring.slice(0, MAX_RING_ENTRIES), *script.plan_release())[:MAX_RING_ENTRIES]:
        if search.log or not search.budget.left:
            break
        search.try_entry(group)
    script.release_lanes()
    _start(throttle, len(search.log))
    ring.drop_first(search.tried)
    for group in search.requeued:
        ring.push(group)
    for group, cursor in search.visited.items():
        if cursor is not None:
            cursor.commit()
            script.lane(group).on_ring = script.lane(group).status.serviceable
    until_ms = space.now_ms + call.integer("lease_ms")
    jobs: list[Reply] = [[*lease(active, job, until_ms), group] for group, job in search.log]
    script.flush_first(search.visited)
    search.skipped.relocate(script)
    script.flush()
    return jobs


@dataclass(slots=True)
class _RingSearch:
    """Finds the first serviceable lane. Afterwards `tried` entries leave the ring and `requeued` ones rejoin it."""

    script: ScriptRun
    share: Callable[[ReadySetCursor], int]
    budget: ReadBudget = field(default_factory=lambda: ReadBudget(MAX_ROWS_READ))
    skipped: SkippedJobs = field(default_factory=SkippedJobs)
    visited: dict[bytes, ReadySetCursor | None] = field(default_factory=dict)
    log: list[tuple[LaneName, Job]] = field(default_factory=list)
    requeued: list[bytes] = field(default_factory=list)
    tried: int = 0

    def try_entry(self, group: bytes) -> None:
        """Serve from a lane if possible. Duplicate ring entries are dropped."""
        self.tried += 1
        if group in self.visited:
            return
        cursor = open_cursor(self.script, group, self.skipped, self.log)
        self.visited[group] = cursor if isinstance(cursor, ReadySetCursor) else None
        if not isinstance(cursor, ReadySetCursor):
            self.requeued.append(group)  # A corrupt lane stays on the ring.
        elif cursor.servable:
            cursor.interleaver.enabled = False
            served = cursor.serve(self.share(cursor), self.budget)
            if cursor.servable and served:
                self.requeued.append(group)
            elif cursor.servable:
                self.tried -= 1  # The read budget ran out on ghosts; the next claim resumes with this lane.


def gwclaim(space: Keyspace, call: CallArgs) -> Reply:
    """Lease jobs of the next lane, up to its weight. Replies [[id, payload, token, group]…] or [paused]."""
    return [b"paused"] if _pause_applies(space, call) else _serve_turn(space, call, lambda cursor: cursor.weight)


def gbclaim(space: Keyspace, call: CallArgs) -> Reply:
    """Lease jobs of the next lane, up to `cap`. Replies [[id, payload, token, group]…] or [paused]."""
    cap = call.limit("cap", default=DEFAULT_LANE_BATCH)
    return [b"paused"] if _pause_applies(space, call) else _serve_turn(space, call, lambda _: cap)


def take(space: Keyspace, call: CallArgs) -> Reply:
    """Lease up to `size` jobs, rotating through the lanes and the flat set.

    Replies [paused], or [status, more, due, wait_ms, [corrupt ids], [[id, payload, token, group or empty]…]] with
    status `taken`, `empty` or `full`.
    """
    script, size = ScriptRun(space, call.names), call.limit("size")
    if is_queue_paused(script):
        return [b"paused"]
    operation = _Take(script, size)
    operation.plan()
    watcher = call.args["watcher"]
    deadline = space.now_ms + call.integer("lease_ms")
    next_deadline = prepare_park(space, call.names, watcher) if operation.may_park else inf
    jobs = operation.write(deadline)
    if call.args["prefetch"] == b"1":
        for _, job in operation.served:
            job.row.set(b"prefetched", job.row.require_int(b"attempts"))
    more, due, wait_ms = operation.more(), 0, 0
    if more:
        operation.forward_wakeups(call.args["worth"])
    else:
        space.delete(call.keys["wake"])
        release_ms, park_ms = operation.next_release(), call.integer("park_ms", DEFAULT_PARK_MS)
        if len(jobs) < size:
            next_deadline = min(next_deadline, release_ms, deadline if jobs else inf)
            due, wait_ms = park(space, call.names, watcher, next_deadline, park_ms)
        elif release_ms <= space.now_ms + park_ms:
            script.push_wakeups(wakeups=1)  # The caller will not park, so another worker must watch.
    status = b"full" if operation.capacity <= 0 else b"taken" if jobs else b"empty"
    return [status, int(more), due, wait_ms, [*operation.skipped.corrupt_ids], jobs]


@dataclass
class _Take:
    """One `take` call: plan without writing, then write, then report what is left."""

    script: ScriptRun
    size: int
    capacity: int = field(init=False)
    skipped: SkippedJobs = field(default_factory=SkippedJobs)
    served: list[tuple[LaneName, Job]] = field(default_factory=list)
    result: RotationResult | None = None
    _free_slots: int | None = field(init=False, default=None)
    _cursors: dict[LaneName, LaneCursor] = field(init=False, default_factory=dict)
    _had_lanes: bool = field(init=False, default=False)
    _is_written: bool = field(init=False, default=False)

    def __post_init__(self) -> None:
        space, names = self.script.space, self.script.names
        self._wake, self._active = space.list(names.key(b"wake")), space.zset(names.key(b"active"))
        maximum = concurrency_limit(space, names)
        if maximum is not None:
            self._free_slots = maximum - len(self._active)
        self._throttle = self.script.queue_throttle()
        if self._throttle is not None:
            self._free_slots = _allowed(
                self._throttle, self._throttle.left if maximum is None else maximum - len(self._active)
            )
        self.capacity = self.size if self._free_slots is None else min(self.size, self._free_slots)

    # --- planning -----------------------------------------------------------------------------------------------------

    def plan(self) -> None:
        """Select the jobs to serve, without writing. Reads no sets if the queue is at one of its limits."""
        if self.capacity > 0:
            space, names = self.script.space, self.script.names
            self._ring, self._pending = space.list(names.key(b"ring")), space.zset(names.key(b"pending"))
            self._stored_rotation, self._fresh_next = (
                space.hash(names.key(b"rota")),
                space.set(names.key(b"fresh_next")),
            )
            ring = (*self._ring, *self.script.plan_release())
            self._had_lanes = bool(ring)
            self.result = rotate(
                self._load_rotation(ring),
                self._cursor,
                capacity=self.capacity,
                budget=ReadBudget(self.capacity + SCAN_MARGIN),
            )

    def _load_rotation(self, ring: tuple[bytes, ...]) -> Rotation:
        stored = self._stored_rotation
        flat = flat_position(parse_int(stored.get(b"flat") or b""), len(ring)) if len(self._pending) else None
        turn, left = stored.get(b"turn"), parse_int(stored.get(b"left") or b"")
        if turn is None or left is None or left < 1:
            return Rotation(ring, flat)
        return Rotation(ring, flat, PartialTurn(turn, min(left, MAX_WEIGHT)))

    def _cursor(self, name: LaneName) -> LaneCursor:
        if name not in self._cursors:
            cursor = open_cursor(self.script, name, self.skipped, self.served)
            if isinstance(cursor, ReadySetCursor):
                cursor.interleaver.fresh_next = (name or b"") in self._fresh_next
            self._cursors[name] = cursor
        return self._cursors[name]

    @property
    def may_park(self) -> bool:
        """Whether the caller gets fewer jobs than requested and an immediate retry would find none."""
        return len(self.served) < self.size and not self.more()

    # --- writing ------------------------------------------------------------------------------------------------------

    def write(self, until_ms: int) -> list[Reply]:
        """Apply the plan and return the leased jobs in reply format."""
        if self.result is None:
            return []
        script, rotation = self.script, self.result.rotation
        cursors = [cursor for cursor in self._cursors.values() if isinstance(cursor, ReadySetCursor)]
        for cursor in cursors:
            cursor.commit()
        _start(self._throttle, len(self.served))
        script.release_lanes()
        self._ring.replace(rotation.ring)
        for group in self.result.visited:
            lane = script.lane(group)
            lane.on_ring = lane.error is None and lane.status.serviceable
        self._write_fresh_next(cursors)
        self._write_rotation(rotation)
        jobs: list[Reply] = [[*lease(self._active, job, until_ms), name or b""] for name, job in self.served]
        script.flush_first(self.result.visited)
        self.skipped.relocate(script)
        script.flush()
        self._is_written = True
        return jobs

    def _write_fresh_next(self, cursors: list[ReadySetCursor]) -> None:
        for cursor in cursors:
            if cursor.interleaver.fresh_next and cursor.interleaver.waiting:
                self._fresh_next.add(cursor.group or b"")
            else:
                self._fresh_next.remove(cursor.group or b"")
        if not len(self._pending):
            self._fresh_next.remove(b"")

    def _write_rotation(self, rotation: Rotation) -> None:
        stored, turn = self._stored_rotation, rotation.partial_turn
        if rotation.flat is None or not len(self._pending):
            stored.remove(b"flat")
        elif self._had_lanes or b"flat" in stored:
            stored.set(b"flat", rotation.flat)
        if turn is None:
            stored.remove(b"turn", b"left")
        else:
            stored.set(b"turn", turn.group)
            stored.set(b"left", turn.left)

    # --- remaining work -----------------------------------------------------------------------------------------------

    @property
    def _is_at_limit(self) -> bool:
        return self._free_slots is not None and len(self.served) >= self._free_slots

    def next_release(self) -> float:
        """Return when a limit next releases jobs. Lanes do not count while the whole queue has no capacity."""
        script = self.script
        if self._throttle is not None and not self._throttle.left:
            has_jobs = any(script.space.exists(script.names.key(key)) for key in (b"pending", b"ring", b"throttled"))
            return self._throttle.opens_at if has_jobs else inf
        throttled = script.throttled
        if not throttled or self._is_at_limit:
            return inf
        score = throttled.score(throttled.first_members(1)[0])
        return inf if score is None else score

    def more(self) -> bool:
        """Return whether another `take` would find a job right now."""
        if self.result is None or self._is_at_limit:
            return False
        return self._flat_left() > 0 or self._ring_left() > len(self.result.corrupt)

    def forward_wakeups(self, token_value: bytes) -> None:
        """Forward the unused part of the caller's wake-up token, unless tokens are already queued."""
        rest = self._unused_wakeups(token_value)
        if not len(self._wake):
            for token in split_wakeups(rest):
                self._wake.push_head(token)

    def _unused_wakeups(self, token_value: bytes) -> int:
        served = len(self.served)
        if token_value == b"beat":  # The caller polled without being woken.
            return self._estimate_backlog() if served else 0
        return wakeup_count(token_value) - max(served, 1) if token_value else 0

    def _estimate_backlog(self) -> int:
        """Estimate the remaining jobs: exact for the flat set and served lanes, one for every other lane."""
        turns = [s for s in self._cursors.values() if isinstance(s, ReadySetCursor) and s.lane is not None and s.served]
        left = [
            cursor.lane.status.servable for cursor in turns if cursor.lane is not None and cursor.lane.status.servable
        ]
        return min(self._flat_left() + sum(left) + self._ring_left() - len(left), MAX_WAKEUPS_PER_TOKEN)

    def _flat_left(self) -> int:
        flat = self._cursors.get(None)
        return (
            len(self._pending) if self._is_written or not isinstance(flat, ReadySetCursor) else flat.interleaver.waiting
        )

    def _ring_left(self) -> int:
        return len(self._ring) if self._is_written or self.result is None else len(self.result.rotation.ring)


def wake(space: Keyspace, call: CallArgs) -> Reply:
    """Forward the wake-up token of a worker that stops parking, and release its watch. Replies 1 if pushed."""
    tokens = space.list(call.keys["wake"])
    servable, watcher = space.list(call.keys["ring"]) or space.zset(call.keys["pending"]), call.args["watcher"]
    watch = owned_watch(space, call.names, watcher) if watcher else None
    pushes = not tokens and (bool(servable) or (watch is not None and has_deadlines(space, call.names)))
    if watch is not None:
        watch.delete()
    if not pushes:
        return 0
    tokens.push_head(b"%d" % (min(call.integer("worth"), MAX_WAKEUPS_PER_TOKEN) if servable else 1))
    return 1


BODIES: Final[Bodies] = {
    "claim": claim,
    "claim_many": claim_many,
    "gclaim": gclaim,
    "gwclaim": gwclaim,
    "gbclaim": gbclaim,
    "take": take,
    "wake": wake,
}
