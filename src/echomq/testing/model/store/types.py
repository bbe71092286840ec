"""Typed views of a single key: hash, list, set, string and sorted set.

Obtaining a view from `Keyspace` checks the key's type. Transitions cannot roll back, so they obtain every view they
need before their first write, sometimes only for that check. As on a server, a missing key reads as empty, the first
write creates it, and an empty collection is deleted.
"""

from collections.abc import Iterable, Iterator
from math import isfinite

from echomq.testing.model.store.base import KeyView, ScoreTable, parse_int, require_int

__all__ = ["Hash", "List", "MemberSet", "String", "ZSet"]


class Hash(KeyView):
    """A hash: fields and values, both bytes."""

    __slots__ = ()

    def get(self, field: bytes) -> bytes | None:
        """Return a field's value, or None (HGET)."""
        return self._fields().get(field)

    def require_int(self, field: bytes, default: int = 0) -> int:
        """Return a field as an integer, or `default` if it is missing. Raises `NotAnIntegerError`."""
        value = self.get(field)
        return default if value is None else require_int(value, b"the field %b of %b" % (field, self._key))

    def get_int(self, field: bytes, default: int = 0) -> int:
        """Return a field as an integer, or `default` if it is missing or invalid."""
        value = parse_int(self.get(field) or b"")
        return default if value is None else value

    def get_int_or_none(self, field: bytes) -> int | None:
        """Return a field as an integer, or None if it is missing or invalid."""
        return parse_int(self.get(field) or b"")

    def set(self, field: bytes, value: bytes | int) -> None:
        """Set a field and clear its time to live (HSET)."""
        text = value if isinstance(value, bytes) else b"%d" % value
        self._space.for_writing(self._key, dict)[field] = text
        self._space.persist_field(self._key, field)

    def set_if_absent(self, field: bytes, value: bytes) -> bool:
        """Set a field unless it exists, and return whether it was set (HSETNX)."""
        if self.get(field) is not None:
            return False
        self.set(field, value)
        return True

    def increment(self, field: bytes, by: int) -> int:
        """Increment a field and return the new value (HINCRBY)."""
        value = self.require_int(field) + by
        self.set(field, value)
        return value

    def remove(self, *fields: bytes) -> None:
        """Delete fields (HDEL)."""
        data = self._space.for_reading(self._key, dict)
        for field in fields:
            if data is not None and data.pop(field, None) is not None:
                self._space.persist_field(self._key, field)
        self._space.delete_if_empty(self._key)

    def pairs(self) -> tuple[tuple[bytes, bytes], ...]:
        """Return all fields and values, in the order they were written."""
        return tuple(self._fields().items())

    def expire_field_in(self, field: bytes, ttl_ms: int) -> None:
        """Set a field's time to live (HPEXPIRE)."""
        self._space.expire_field_in(self._key, field, ttl_ms)

    def field_expires(self, field: bytes) -> bool:
        """Return whether a field has a time to live (HPTTL)."""
        return self._space.field_expires(self._key, field)

    def __contains__(self, field: bytes) -> bool:
        return self.get(field) is not None

    def __len__(self) -> int:
        return len(self._fields())

    def _fields(self) -> dict[bytes, bytes]:
        return self._space.for_reading(self._key, dict) or {}


class List(KeyView):
    """A list of bytes."""

    __slots__ = ()

    def push(self, item: bytes) -> int:
        """Append an item and return the new length (RPUSH)."""
        items = self._space.for_writing(self._key, list)
        items.append(item)
        return len(items)

    def push_head(self, item: bytes) -> None:
        """Insert at the head (LPUSH)."""
        self._space.for_writing(self._key, list).insert(0, item)

    def keep_first(self, count: int) -> None:
        """Keep only the first `count` items (LTRIM)."""
        del self._items()[count:]
        self._space.delete_if_empty(self._key)

    def keep_last(self, count: int) -> None:
        """Keep only the last `count` items (LTRIM)."""
        data = self._items()
        del data[: max(len(data) - count, 0)]
        self._space.delete_if_empty(self._key)

    def remove_all(self, item: bytes) -> None:
        """Remove all occurrences of an item (LREM 0)."""
        data = self._items()
        data[:] = [other for other in data if other != item]
        self._space.delete_if_empty(self._key)

    def remove_last(self, item: bytes, count: int = 1) -> None:
        """Remove the last `count` occurrences of an item (LREM -count)."""
        data = self._items()
        for _ in range(min(count, data.count(item))):
            del data[len(data) - 1 - data[::-1].index(item)]
        self._space.delete_if_empty(self._key)

    def drop_first(self, count: int) -> None:
        """Remove the first `count` items (LTRIM)."""
        del self._items()[:count]
        self._space.delete_if_empty(self._key)

    def replace(self, items: Iterable[bytes]) -> None:
        """Replace the list's contents."""
        self._space.for_writing(self._key, list)[:] = items
        self._space.delete_if_empty(self._key)

    def count(self, item: bytes) -> int:
        """Return the number of occurrences of an item."""
        return self._items().count(item)

    def slice(self, start: int, count: int) -> tuple[bytes, ...]:
        """Return up to `count` items, starting at index `start`."""
        return tuple(self._items()[start : start + count])

    def __iter__(self) -> Iterator[bytes]:
        return iter(tuple(self._items()))

    def __contains__(self, item: bytes) -> bool:
        return item in self._items()

    def __len__(self) -> int:
        return len(self._items())

    def _items(self) -> list[bytes]:
        data = self._space.for_reading(self._key, list)
        return [] if data is None else data


class MemberSet(KeyView):
    """An unordered set of bytes."""

    __slots__ = ()

    def add(self, member: bytes) -> None:
        """Add a member (SADD)."""
        self._space.for_writing(self._key, set).add(member)

    def remove(self, member: bytes) -> None:
        """Remove a member (SREM)."""
        data = self._space.for_reading(self._key, set)
        if data is not None:
            data.discard(member)
        self._space.delete_if_empty(self._key)

    def __iter__(self) -> Iterator[bytes]:
        return iter(tuple(self._space.for_reading(self._key, set) or ()))

    def __contains__(self, member: bytes) -> bool:
        return member in (self._space.for_reading(self._key, set) or ())


class String(KeyView):
    """A byte string."""

    __slots__ = ()

    def get(self) -> bytes | None:
        """Return the value, or None (GET)."""
        data = self._space.for_reading(self._key, bytearray)
        return None if data is None else bytes(data)

    def set(self, value: bytes | int) -> None:
        """Set the value and clear its time to live (SET)."""
        self._space.delete(self._key)
        self._store(value)

    def append(self, value: bytes) -> int:
        """Append to the value and return its new length (APPEND)."""
        data = self._space.for_writing(self._key, bytearray)
        data += value
        return len(data)

    def increment(self, by: int) -> int:
        """Increment the value, keeping its time to live, and return the result (INCRBY)."""
        value = self.require_int() + by
        self._store(value)
        return value

    def require_int(self) -> int:
        """Return the value as an integer, or 0 if the key is missing. Raises `NotAnIntegerError`."""
        data = self.get()
        return 0 if data is None else require_int(data, self._key)

    def _store(self, value: bytes | int) -> None:
        text = value if isinstance(value, bytes) else b"%d" % value
        self._space.for_writing(self._key, bytearray)[:] = text


class ZSet(KeyView):
    """A sorted set. Scores are integer timestamps or negated priorities, unless another client wrote them."""

    __slots__ = ()

    def add(self, member: bytes, score: float) -> None:
        """Insert a member or update its score (ZADD)."""
        normalized = int(score) if isfinite(score) and score == int(score) else score
        self._space.for_writing(self._key, ScoreTable).put(member, normalized)

    def remove(self, member: bytes) -> bool:
        """Remove a member and return whether it was present (ZREM)."""
        table = self._table()
        if table is None:
            return False
        removed = table.drop(member)
        self._space.delete_if_empty(self._key)
        return removed

    def score(self, member: bytes) -> float | None:
        """Return a member's score, or None if it is missing (ZSCORE)."""
        table = self._table()
        return None if table is None else table.scores.get(member)

    def __contains__(self, member: bytes) -> bool:
        return self.score(member) is not None

    def __len__(self) -> int:
        table = self._table()
        return 0 if table is None else len(table)

    def pairs(self) -> tuple[tuple[bytes, float], ...]:
        """Return all members with their scores, in set order."""
        table = self._table()
        return () if table is None else tuple((member, score) for score, member in table.order)

    def first_members(self, limit: int) -> tuple[bytes, ...]:
        """Return the first `limit` members in set order."""
        table = self._table()
        return () if table is None else tuple(member for _, member in table.order[: max(limit, 0)])

    def up_to(self, score: float, limit: int) -> tuple[bytes, ...]:
        """Return up to `limit` members with at most this score, lowest first (ZRANGEBYSCORE)."""
        table = self._table()
        return () if table is None else tuple(m for s, m in table.order[: max(limit, 0)] if s <= score)

    def after(self, member: bytes, limit: int) -> tuple[bytes, ...]:
        """Return up to `limit` members after `member`, or from the start if it is empty. All scores must be equal."""
        table = self._table()
        if table is None:
            return ()
        start = next((at for at, (_, m) in enumerate(table.order) if m > member), len(table)) if member else 0
        return tuple(m for _, m in table.order[start : start + max(limit, 0)])

    def _table(self) -> ScoreTable | None:
        return self._space.for_reading(self._key, ScoreTable)
