"""A read-only view of a queue's state, and the invariants of job placement."""

from collections import Counter
from collections.abc import Set as AbstractSet
from typing import cast

from echomq.protocol.keys import QueueKeys
from tests.support.state import State

__all__ = ["QueueView", "check_placement"]

_STATES = {"pending": b"pending", "lane": b"pending", "active": b"active", "schedule": b"scheduled", "dead": b"dead"}


class QueueView:
    """Interprets a database snapshot as a queue."""

    def __init__(self, keys: QueueKeys, state: State) -> None:
        self.keys = keys
        self.state = state
        self.rows = {
            key[len(keys.base) + 4 :]: cast("dict[bytes, bytes]", entry.value)
            for key, entry in state.items()
            if key.startswith(keys.base + b"job:") and key.count(b":") == 3 and entry.kind == "hash"
        }
        self.jobs = {job: row for job, row in self.rows.items() if b"attempts" in row}
        self.lanes = {
            key[len(keys.base) + 2 : -len(b":pending")]: frozenset(cast("dict[bytes, int]", entry.value))
            for key, entry in state.items()
            if key.startswith(keys.base + b"g:") and entry.kind == "zset"
        }

    def members(self, key: bytes) -> dict[bytes, int]:
        """Return a sorted set's members and scores. A key of the wrong type is empty."""
        entry = self.state.get(key)
        return {} if entry is None or entry.kind != "zset" else cast("dict[bytes, int]", entry.value)

    def fields(self, key: bytes) -> dict[bytes, bytes]:
        """Return a hash. A key of the wrong type is empty."""
        entry = self.state.get(key)
        return {} if entry is None or entry.kind != "hash" else cast("dict[bytes, bytes]", entry.value)

    def locations(self) -> dict[bytes, list[str]]:
        """Map each id to the names of the sets that contain it."""
        found: dict[bytes, list[str]] = {}
        for name in ("pending", "active", "schedule", "dead"):
            for job in self.members(getattr(self.keys, name)):
                found.setdefault(job, []).append(name)
        for lane in self.lanes.values():
            for job in lane:
                found.setdefault(job, []).append("lane")
        return found

    def groups(self) -> set[bytes]:
        """Return every lane name that appears in any key."""
        paused = self.state.get(self.keys.paused)
        named = (
            self.keys.group_active,
            self.keys.group_limit,
            self.keys.group_weight,
            self.keys.group_rate,
            self.keys.group_backlog,
            self.keys.lanes,
        )
        return {
            *self.lanes,
            *(group for key in named for group in (*self.fields(key), *self.members(key)) if group),
            *(cast("frozenset[bytes]", paused.value) if paused else ()),
            *self.ring(),
        }

    def ring(self) -> tuple[bytes, ...]:
        entry = self.state.get(self.keys.ring)
        return cast("tuple[bytes, ...]", entry.value) if entry else ()

    def tokens(self) -> tuple[bytes, ...]:
        """Return the queued wake-ups."""
        entry = self.state.get(self.keys.wake)
        return cast("tuple[bytes, ...]", entry.value) if entry else ()

    def timekeeper(self) -> bytes | None:
        """Return the owner of the `watch` key, if any."""
        entry = self.state.get(self.keys.watch)
        return None if entry is None else cast("bytes", entry.value).rpartition(b" ")[0]

    def has_settings(self, group: bytes) -> bool:
        """Return whether the lane is paused or has a counter, limit, weight or rate."""
        named = (
            self.keys.group_active,
            self.keys.group_limit,
            self.keys.group_weight,
            self.keys.group_rate,
            self.keys.group_backlog,
        )
        return self.is_paused(group) or any(group in self.fields(key) for key in named)

    def fresh_next(self) -> frozenset[bytes]:
        """Return the lanes that must serve a fresh job next. The empty name is the flat set."""
        entry = self.state.get(self.keys.fresh_next)
        return cast("frozenset[bytes]", entry.value) if entry else frozenset()

    def is_paused(self, group: bytes) -> bool:
        entry = self.state.get(self.keys.paused)
        return entry is not None and group in cast("frozenset[bytes]", entry.value)

    def stored_in_flight(self, group: bytes) -> int:
        """Return the lane's stored in-flight counter."""
        return int(self.fields(self.keys.group_active).get(group, b"0"))

    def limit(self, group: bytes) -> int | None:
        """Return the lane's limit, or None if it is unset or invalid."""
        text = self.fields(self.keys.group_limit).get(group, b"")
        return int(text) if text.isdigit() else None

    def weight(self, group: bytes) -> int:
        """Return the lane's weight, or 1 if it is unset or invalid."""
        text = self.fields(self.keys.group_weight).get(group, b"")
        return max(int(text), 1) if text.isdigit() else 1

    def concurrency_limit(self) -> int | None:
        """Return the queue's concurrency limit, or None if it is unset or invalid."""
        text = self.fields(self.keys.meta).get(b"concurrency", b"")
        return int(text) if text.isdigit() and int(text) > 0 else None

    def is_corrupt(self) -> bool:
        """Return whether any key that lanes depend on is corrupt."""
        named = (self.keys.ring, self.keys.paused, self.keys.group_active, self.keys.group_limit, self.keys.wake)
        lanes = [key for key in self.state if key.startswith(self.keys.base + b"g:")]
        return any(
            key in self.state and self.state[key].kind == "string" for key in [*named, self.keys.lanes, *lanes]
        ) or any(not text.isdigit() for text in self.fields(self.keys.group_active).values())

    def serviceable(self, group: bytes) -> bool:
        """Return whether the lane has waiting jobs, is not paused and is below its limit."""
        limit = self.limit(group)
        below_limit = limit is None or self.stored_in_flight(group) < limit
        return bool(self.lanes.get(group)) and not self.is_paused(group) and below_limit

    def live(self, group: bytes) -> bool:
        """Return whether the lane has waiting or active jobs."""
        return bool(self.lanes.get(group)) or self.stored_in_flight(group) > 0

    def load(self, group: bytes) -> tuple[frozenset[bytes], int]:
        """Return the lane's waiting ids and its in-flight counter."""
        return self.lanes.get(group, frozenset()), self.stored_in_flight(group)

    def count_of(self, key: bytes) -> int:
        return int(self.fields(key).get(b"count", b"0"))

    def in_flight(self) -> Counter[bytes]:
        """Return how many leased jobs each group has."""
        leased = self.members(self.keys.active)
        return Counter(row[b"group"] for job, row in self.jobs.items() if job in leased and b"group" in row)


def check_placement(view: QueueView, reused_ids: AbstractSet[bytes]) -> None:
    """Assert that each job is in exactly one set, the one that matches its `state` field.

    `reused_ids` are exempt: they were enqueued again while a ghost with the same id was still in a set.
    """
    locations = view.locations()
    for job, found in locations.items():
        assert len(found) == 1 or job in reused_ids, f"{job!r} is in {found}"
    for job, row in view.jobs.items():
        if job in reused_ids:
            continue
        if row[b"state"] == b"awaiting_children":
            assert job not in locations, f"the waiting parent {job!r} is in {locations[job]}"
            continue
        assert job in locations, f"{job!r} is lost: its row is {row!r} and it is in no set"
        assert row[b"state"] == _STATES[locations[job][0]], f"{job!r} is in {locations[job]} and its row is {row!r}"
        if locations[job] == ["lane"]:
            assert job in view.lanes[row[b"group"]], f"{job!r} is in another group's lane"
