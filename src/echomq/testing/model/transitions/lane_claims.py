"""One turn of one lane: gclaim, gwclaim, gbclaim (protocol 4.16.2 to 4; docs/wire.md)."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from echomq.protocol.call import Reply
from echomq.testing.model.lib.claiming import ReadySetCursor, SkippedJobs, lease, open_cursor
from echomq.testing.model.lib.jobs import Job
from echomq.testing.model.lib.rotation import LaneName, ReadBudget
from echomq.testing.model.lib.script import Bodies, CallArgs, Script
from echomq.testing.model.store.keyspace import Keyspace

__all__ = ["BODIES"]

MAX_RING_ENTRIES: Final = 100
"""Maximum number of ring entries that a lane claim tries."""

MAX_ROWS_READ: Final = 1000
"""Maximum number of rows that a lane claim reads."""

DEFAULT_LANE_BATCH: Final = 100
"""Default batch size of `gbclaim`."""


def gclaim(space: Keyspace, call: CallArgs) -> Reply:
    """Lease the oldest job of the next lane. Replies [id, payload, token, group], [] or [paused]."""
    if _pause_applies(space, call):
        return [b"paused"]
    jobs = _serve_turn(space, call, lambda _: 1)
    return jobs[0] if jobs else []


def gwclaim(space: Keyspace, call: CallArgs) -> Reply:
    """Lease jobs of the next lane, up to its weight. Replies [[id, payload, token, group]…] or [paused]."""
    return [b"paused"] if _pause_applies(space, call) else _serve_turn(space, call, lambda cursor: cursor.weight)


def gbclaim(space: Keyspace, call: CallArgs) -> Reply:
    """Lease jobs of the next lane, up to `cap`. Replies [[id, payload, token, group]…] or [paused]."""
    cap = call.limit("cap", default=DEFAULT_LANE_BATCH)
    return [b"paused"] if _pause_applies(space, call) else _serve_turn(space, call, lambda _: cap)


def _pause_applies(space: Keyspace, call: CallArgs) -> bool:
    return "meta" in call.keys and b"paused" in space.hash(call.keys["meta"])


def _serve_turn(space: Keyspace, call: CallArgs, share: Callable[[ReadySetCursor], int]) -> list[Reply]:
    script, ring, active = Script(space, call.names), space.list(call.keys["ring"]), space.zset(call.keys["active"])
    search = _RingSearch(script, share)
    for group in ring.slice(0, MAX_RING_ENTRIES):
        if search.log or not search.budget.left:
            break
        search.try_entry(group)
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

    script: Script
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


BODIES: Final[Bodies] = {"gclaim": gclaim, "gwclaim": gwclaim, "gbclaim": gbclaim}
