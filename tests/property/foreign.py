"""Simulates writes by other applications, as pure functions from one state to the next.

These cover clients of the base protocol (lanes, flows, locks) and faulty applications that delete or overwrite keys.
The resulting state is loaded into every implementation.
"""

from typing import cast

from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from tests.property.invariants import QueueView
from tests.support.state import Entry, State, Value

__all__ = [
    "CORRUPTION_TARGETS",
    "add_flow",
    "complete",
    "corrupt_lane",
    "corrupt_parent",
    "corrupt_row",
    "delete_row",
    "gclaim",
    "genqueue",
    "lock",
    "pause_lane",
    "remove_corruption",
    "reprocess",
    "resume_lane",
    "set_limit",
    "write_partial_row",
]


class _Editor:
    """A copy-on-write editor for a state."""

    def __init__(self, keys: QueueKeys, state: State) -> None:
        self.keys = keys
        self.state = dict(state)
        self._zsets: dict[bytes, dict[bytes, int]] = {}
        self._hashes: dict[bytes, dict[bytes, bytes]] = {}
        self._lists: dict[bytes, list[bytes]] = {}
        self._sets: dict[bytes, set[bytes]] = {}

    def zset(self, key: bytes) -> dict[bytes, int]:
        return self._zsets.setdefault(key, dict(cast("dict[bytes, int]", self._value(key, {}))))

    def hash(self, key: bytes) -> dict[bytes, bytes]:
        return self._hashes.setdefault(key, dict(cast("dict[bytes, bytes]", self._value(key, {}))))

    def list(self, key: bytes) -> list[bytes]:
        return self._lists.setdefault(key, list(cast("tuple[bytes, ...]", self._value(key, ()))))

    def set(self, key: bytes) -> set[bytes]:
        return self._sets.setdefault(key, set(cast("frozenset[bytes]", self._value(key, frozenset()))))

    def row(self, job: bytes) -> dict[bytes, bytes] | None:
        """The job's row when it is a hash, else None."""
        key = self.keys.job(JobId(job))
        entry = self.state.get(key)
        return None if entry is None or entry.kind != "hash" else self.hash(key)

    def _value(self, key: bytes, empty: Value) -> Value:
        entry = self.state.get(key)
        return empty if entry is None else entry.value

    def done(self) -> State:
        """Return the changed state, omitting empty collections."""
        for key, pairs in self._hashes.items():
            self._put(key, "hash", pairs)
        for key, scores in self._zsets.items():
            self._put(key, "zset", scores)
        for key, items in self._lists.items():
            self._put(key, "list", tuple(items))
        for key, members in self._sets.items():
            self._put(key, "set", frozenset(members))
        return self.state

    def _put(self, key: bytes, kind: str, value: Value) -> None:
        old = self.state.pop(key, None)
        if value:
            self.state[key] = Entry(kind, value, old.ttl if old else None, old.field_ttls if old else ())

    def is_full(self, group: bytes, active_count: int) -> bool:
        limit = self.hash(self.keys.group_limit).get(group, b"")
        return limit.isdigit() and active_count >= int(limit)  # An invalid limit is ignored.

    def enter_ring(self, group: bytes, active_count: int) -> None:
        """Add the lane to the ring if the base protocol allows it."""
        keys = self.keys
        ring = self.list(keys.ring)
        if group in self.set(keys.paused) or self.is_full(group, active_count) or group in ring:
            return
        ring.append(group)
        self.list(keys.wake).insert(0, b"1")
        del self.list(keys.wake)[64:]


def genqueue(keys: QueueKeys, state: State, job: JobId, group: str) -> State:
    """Enqueue a job into a lane."""
    edit, g = _Editor(keys, state), group.encode()
    if keys.job(job) in state:
        return state
    edit.hash(keys.job(job)).update({b"state": b"pending", b"attempts": b"0", b"payload": b"g", b"group": g})
    edit.zset(keys.lane(group))[job.encode()] = 0
    edit.enter_ring(g, int(edit.hash(keys.group_active).get(g, b"0")))
    return edit.done()


def gclaim(keys: QueueKeys, state: State, now: int, lease: int) -> State:
    """Claim from the next lane. A ghost is dropped and nothing is claimed."""
    edit = _Editor(keys, state)
    ring = edit.list(keys.ring)
    if not ring:
        return state
    ring.append(ring.pop(0))
    group = ring[-1]
    lane = edit.zset(keys.lane(group.decode()))
    job = min(lane, key=lambda member: (lane[member], member), default=None)
    row = edit.row(job) if job is not None else None
    if job is not None:
        del lane[job]
    if job is not None and row is not None and b"attempts" in row:
        row.update({b"attempts": b"%d" % (int(row[b"attempts"]) + 1), b"state": b"active"})
        edit.zset(keys.active)[job] = now + lease
        in_flight = edit.hash(keys.group_active)
        active_count = int(in_flight.get(group, b"0")) + 1
        in_flight[group] = b"%d" % active_count
        if edit.is_full(group, active_count):
            _leave_ring(ring, group)
    if not lane:
        _leave_ring(ring, group)
    return edit.done()


def complete(keys: QueueKeys, state: State, job: JobId) -> State:
    """Complete a job that has no parent. The base protocol deletes only the row, not its subkeys."""
    edit = _Editor(keys, state)
    row = edit.row(job.encode())
    if row is None or b"attempts" not in row or b"parent" in row or job.encode() not in edit.zset(keys.active):
        return state
    del edit.zset(keys.active)[job.encode()]
    if b"group" in row:
        in_flight, group = edit.hash(keys.group_active), row[b"group"]
        active_count = int(in_flight.pop(group, b"0")) - 1
        if active_count > 0:
            in_flight[group] = b"%d" % active_count
        if edit.zset(keys.lane(group.decode())):
            edit.enter_ring(group, active_count)
    row.clear()
    counts = edit.hash(keys.metrics_completed)
    counts[b"count"] = b"%d" % (int(counts.get(b"count", b"0")) + 1)
    return edit.done()


def reprocess(keys: QueueKeys, state: State, job: JobId) -> State:
    """Requeue a dead job. The base protocol puts it in the flat set even if it has a lane."""
    edit = _Editor(keys, state)
    row = edit.row(job.encode())
    if row is None or b"attempts" not in row or job.encode() not in edit.zset(keys.dead):
        return state
    del edit.zset(keys.dead)[job.encode()]
    row.pop(b"last_error", None)
    row[b"state"] = b"pending"
    edit.zset(keys.pending)[job.encode()] = 0
    return edit.done()


def _leave_ring(ring: list[bytes], group: bytes) -> None:
    ring[:] = [other for other in ring if other != group]


def pause_lane(keys: QueueKeys, state: State, group: str) -> State:
    edit = _Editor(keys, state)
    edit.set(keys.paused).add(group.encode())
    _leave_ring(edit.list(keys.ring), group.encode())
    return edit.done()


def resume_lane(keys: QueueKeys, state: State, group: str) -> State:
    edit, g = _Editor(keys, state), group.encode()
    edit.set(keys.paused).discard(g)
    if edit.zset(keys.lane(group)):
        edit.enter_ring(g, int(edit.hash(keys.group_active).get(g, b"0")))
    return edit.done()


def set_limit(keys: QueueKeys, state: State, group: str, limit: int) -> State:
    edit, g = _Editor(keys, state), group.encode()
    edit.hash(keys.group_limit)[g] = b"%d" % limit
    active_count = int(edit.hash(keys.group_active).get(g, b"0"))
    if active_count >= limit:
        _leave_ring(edit.list(keys.ring), g)
    elif edit.zset(keys.lane(group)):
        edit.enter_ring(g, active_count)
    return edit.done()


def add_flow(
    keys: QueueKeys, state: State, parent: JobId, children: list[JobId], policy: bytes, grandparent: JobId | None
) -> State:
    """Add a parent and its children, unless one of the ids exists."""
    if any(keys.job(job) in state for job in (parent, *children)):
        return state
    edit = _Editor(keys, state)
    row = edit.hash(keys.job(parent))
    row.update({b"state": b"awaiting_children", b"attempts": b"0", b"payload": b"parent"})
    if grandparent is not None:
        row.update({b"parent": grandparent.encode(), b"parent_queue": b"elsewhere", b"parent_policy": b"id"})
    edit.state[keys.job(parent) + b":dependencies"] = Entry("string", b"%d" % len(children))
    for child in children:
        fields = {b"state": b"pending", b"attempts": b"0", b"payload": b"child", b"parent": parent.encode()}
        edit.hash(keys.job(child)).update({**fields, b"parent_policy": policy})
        edit.zset(keys.pending)[child.encode()] = 0
    return edit.done()


def delete_row(keys: QueueKeys, state: State, job: JobId) -> State:
    """Delete the row but leave the id in its set, creating a ghost."""
    return {key: entry for key, entry in state.items() if key != keys.job(job)}


def write_partial_row(keys: QueueKeys, state: State, job: JobId) -> State:
    """Write one field to the row of a deleted job."""
    return {**delete_row(keys, state, job), keys.job(job): Entry("hash", {b"parent_policy": b"fp"})}


def corrupt_row(keys: QueueKeys, state: State, job: JobId) -> State:
    """Overwrite the row with a key of the wrong type."""
    return {**state, keys.job(job): Entry("string", b"broken")}


def corrupt_parent(keys: QueueKeys, state: State, parent: JobId, how: str) -> State:
    """Corrupt one of a parent's subkeys, or delete the corrupt ones."""
    row = keys.job(parent)
    if how == "restore":
        corrupted = [key for key, entry in state.items() if key.startswith(row + b":") and entry in _CORRUPT_VALUES]
        return {key: entry for key, entry in state.items() if key not in corrupted}
    left, foreign = _CORRUPT_VALUES
    return {**state, row + b":" + how.encode(): left if how == "dependencies" else foreign}


_CORRUPT_VALUES = (Entry("string", b"99999999999999999999"), Entry("list", (b"foreign data",)))


def lock(keys: QueueKeys, state: State, job: JobId, how: str) -> State:
    """Lock a job with the `:lock` key, or with the `lock` field with or without a TTL."""
    if how == "string":
        return {**state, keys.job_lock(job): Entry("string", b"1", 2)}
    entry = state.get(keys.job(job))
    if entry is None or entry.kind != "hash":
        return state
    value = {**cast("dict[bytes, bytes]", entry.value), b"lock": b"1"}
    return {**state, keys.job(job): Entry("hash", value, None, ((b"lock", 2),) if how == "field" else ())}


def orphan(keys: QueueKeys, state: State, job: JobId) -> State:
    """Remove the id from its set but keep the row."""
    edit = _Editor(keys, state)
    for key in (keys.pending, keys.active, keys.schedule, keys.dead):
        edit.zset(key).pop(job.encode(), None)
    return edit.done()


CORRUPTION_TARGETS = (
    "lane",
    "ring",
    "paused",
    "gactive",
    "glimit",
    "wake",
    "lanes",
    "count",
    "limit",
    "weight",
    "concurrency",
    "share",
)
"""The targets of `corrupt_lane`: keys that get the wrong type, and numbers that become invalid."""


def corrupt_lane(keys: QueueKeys, state: State, group: str, target: str) -> State:
    """Corrupt a key or a number that lanes depend on."""
    whole_keys = {
        "lane": keys.lane(group),
        "ring": keys.ring,
        "paused": keys.paused,
        "gactive": keys.group_active,
        "glimit": keys.group_limit,
        "wake": keys.wake,
        "lanes": keys.lanes,
    }
    if target in whole_keys:
        return {**state, whole_keys[target]: Entry("string", b"corrupt")}
    fields = {
        "count": (keys.group_active, group.encode(), b"many"),
        "limit": (keys.group_limit, group.encode(), b"few"),
        "weight": (keys.group_weight, group.encode(), b"0"),
        "concurrency": (keys.meta, b"concurrency", b"0"),
        "share": (keys.share, group.encode(), b"-1"),
    }
    key, field, text = fields[target]
    entry = state.get(key, Entry("hash", {}))
    if entry.kind != "hash":
        return state
    return {**state, key: Entry("hash", {**cast("dict[bytes, bytes]", entry.value), field: text})}


def remove_corruption(keys: QueueKeys, state: State) -> State:
    """Delete corrupt keys and the indexes that `repair` rebuilds. Overwritten data stays lost."""
    corrupted = Entry("string", b"corrupt")
    gone = (keys.ring, keys.lanes, keys.share, keys.share_line, keys.share_idle, keys.fresh_next)
    edit = _Editor(keys, {key: entry for key, entry in state.items() if entry != corrupted and key not in gone})
    counts = edit.hash(keys.group_active)
    for group in [group for group, text in counts.items() if not text.isdigit()]:
        del counts[group]
    limits = edit.hash(keys.group_limit)
    for group in [group for group, text in limits.items() if text == b"few"]:
        del limits[group]
    for key in [key for key in edit.state if key.startswith(keys.base + b"g:")]:
        for job in list(lane := edit.zset(key)):
            if b"attempts" not in (edit.row(job) or {}):
                del lane[job]
    # `repair` finds lanes through the rows of their jobs, so it cannot correct a lane whose rows were all deleted.
    groups = {row.get(b"group") for row in QueueView(keys, state).jobs.values()}
    for index in (counts, edit.zset(keys.throttled)):
        for group in index.keys() - groups:
            del index[group]
    return edit.done()
