"""Backlog limits. docs/protocol/backlog.md explains how the backlog of a queue with lanes is counted."""

from collections import Counter
from typing import Final

from echomq.protocol.call import Reply
from echomq.testing.model.lib.script import ScriptRun, try_read
from echomq.testing.model.store.base import parse_int

__all__ = ["Backlog"]

_LANES_PER_JOB: Final = 10
_LANES_WHEN_FULL: Final = 50
_MAX_LANES: Final = 1000


class Backlog:
    """Admits up to `wanted` jobs for one call. Corrupt keys count as empty, and invalid limits are ignored."""

    def __init__(self, script: ScriptRun, wanted: int) -> None:
        self._space, self._names = script.space, script.names
        self._limit = self._number(b"max")
        self._admitted: Counter[bytes | None] = Counter()
        self._size, self._left, self._pass = self._count(wanted) if self._limit > 0 else (0, 0, {})

    def admit(self, group: bytes | None) -> Reply:
        """Reserve room for a job and return None, or return the `full` reply. Call this before adding any job."""
        if group:
            has_own = self._space.exists(self._names.key(b"backlog")) and self._field(group, b"gbacklog") is not None
            limit = self._number(group, b"gbacklog") if has_own else self._number(b"lane_max")
            size = self._length(self._names.lane(group)) + self._admitted[group]
            if 0 < limit <= size:
                return [b"full", group, size, limit]
        if 0 < self._limit <= self._size:
            return [b"full", b"", self._size, self._limit]
        self._size += 1
        self._admitted[group] += 1
        return None

    def save(self) -> None:
        """Store the count. Call this after all validation, even if no job was admitted."""
        if self._limit > 0:
            stored = self._space.hash(self._names.key(b"backlog"))
            stored.set(b"total", self._size + self._left)
            for field, value in self._pass.items():
                stored.set(field, value)

    def _count(self, wanted: int) -> tuple[int, int, dict[bytes, bytes | int]]:
        """Return the backlog, the number of admitted jobs that are not in it, and the state of the pass."""
        key = self._names.key
        flat = self._length(key(b"pending"))
        left = self._length(key(b"active")) + self._length(key(b"schedule"))
        left += self._number(b"count", b"metrics:completed") + self._number(b"count", b"metrics:failed")
        total, cursor = self._number(b"total"), self._field(b"cursor") or b""
        counted, pass_total, pass_left = map(self._number, (b"counted", b"pass_total", b"pass_left"))
        size = total - left

        minimum = _LANES_WHEN_FULL if size + wanted > self._limit else _LANES_PER_JOB
        budget = min(max(_LANES_PER_JOB * wanted, minimum), _MAX_LANES)
        lane_count = self._length(key(b"lanes"))
        if not cursor or lane_count <= budget:
            cursor, counted, pass_total, pass_left = b"", flat, total, left
        groups = self._space.zset(key(b"lanes")).after(cursor, budget + 1) if lane_count else ()
        counted += sum(self._length(self._names.lane(group)) for group in groups[:budget])
        cursor = groups[budget - 1] if len(groups) > budget else b""

        departed = left - pass_left
        if not cursor:
            size = min(size, counted + max(total - pass_total, 0) + max(-departed, 0))
        size = max(size, counted - max(departed, 0), flat)
        pass_total += size + left - total
        return size, left, {b"cursor": cursor, b"counted": counted, b"pass_total": pass_total, b"pass_left": pass_left}

    def _field(self, field: bytes, suffix: bytes = b"backlog") -> bytes | None:
        return try_read(lambda: self._space.hash(self._names.key(suffix)).get(field))[0]

    def _number(self, field: bytes, suffix: bytes = b"backlog") -> int:
        return parse_int(self._field(field, suffix) or b"") or 0

    def _length(self, key: bytes) -> int:
        return try_read(lambda: len(self._space.zset(key)))[0] or 0
