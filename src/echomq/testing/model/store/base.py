"""Untyped key storage with lazy expiry, and the errors raised for corrupt data."""

import re
from bisect import bisect_left, insort
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, TypeAlias, TypeVar

__all__ = [
    "KEY_TYPES",
    "CorruptDataError",
    "Data",
    "Dump",
    "KeyDump",
    "KeyType",
    "KeyTypeError",
    "KeyView",
    "NotAnIntegerError",
    "ScoreTable",
    "Store",
    "StoredValue",
    "Value",
    "parse_int",
    "require_int",
]

_DECIMAL: Final = re.compile(rb"0|-?[1-9][0-9]*")

_MAX_DIGITS: Final = 15
"""Longer counters are rejected, so that every value is exact as a Lua double and cannot overflow 64 bits."""


class ScoreTable:
    """The contents of a sorted set: unique members, ordered by score and then by bytes."""

    __slots__ = ("order", "scores")

    def __init__(self) -> None:
        self.scores: dict[bytes, float] = {}
        self.order: list[tuple[float, bytes]] = []

    def put(self, member: bytes, score: float) -> None:
        """Insert a member or update its score."""
        self.drop(member)
        self.scores[member] = score
        insort(self.order, (score, member))

    def drop(self, member: bytes) -> bool:
        """Remove a member and return whether it was present."""
        score = self.scores.pop(member, None)
        if score is None:
            return False
        del self.order[bisect_left(self.order, (score, member))]
        return True

    def __len__(self) -> int:
        return len(self.scores)


class KeyType(StrEnum):
    """Key types, as reported by the ``TYPE`` command."""

    ZSET = "zset"
    HASH = "hash"
    LIST = "list"
    SET = "set"
    STRING = "string"


Value: TypeAlias = bytes | tuple[bytes, ...] | tuple[tuple[bytes, bytes], ...] | tuple[tuple[bytes, float], ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyDump:
    """A comparable snapshot of one key.

    Attributes:
        kind: The key's type.
        value: (member, score) pairs in set order, sorted (field, value) pairs, list items, sorted members, or bytes.
        ttl_ms: Remaining time to live, or None if the key does not expire.
        field_ttls: Sorted (field, remaining ms) pairs for hash fields that expire.
    """

    kind: KeyType
    value: Value
    ttl_ms: int | None = None
    field_ttls: tuple[tuple[bytes, int], ...] = ()


Dump: TypeAlias = Mapping[bytes, KeyDump]


Data = ScoreTable | dict[bytes, bytes] | list[bytes] | set[bytes] | bytearray
KEY_TYPES: Final[dict[type, KeyType]] = {
    ScoreTable: KeyType.ZSET,
    dict: KeyType.HASH,
    list: KeyType.LIST,
    set: KeyType.SET,
    bytearray: KeyType.STRING,
}
T = TypeVar("T", bound=Data)


class CorruptDataError(Exception):
    """Stored data is not valid for the operation. `text` is the error reply that a server would send."""

    def __init__(self, text: bytes) -> None:
        super().__init__(text)
        self.text = text


class KeyTypeError(CorruptDataError):
    """A key holds a value of the wrong type."""

    def __init__(self, key: bytes) -> None:
        super().__init__(b"WRONGTYPE the key %b holds a value of another type" % key)


@dataclass(slots=True)
class StoredValue:
    """A key's data, its creation order, and the expiry times of the key and its fields in Unix ms."""

    data: Data
    serial: int
    expires_at: int | None = None
    field_expiry: dict[bytes, int] = field(default_factory=dict)


class Store:
    """Keys and values. `now_ms` is the server's clock in Unix ms."""

    def __init__(self, *, now_ms: int) -> None:
        self.now_ms = now_ms
        self._values: dict[bytes, StoredValue] = {}
        self._serial = 0

    # --- generic key commands -----------------------------------------------------------------------------------------

    def kind(self, key: bytes) -> KeyType | None:
        """Return a key's type, or None if it does not exist (TYPE)."""
        stored = self._lookup(key)
        return None if stored is None else KEY_TYPES[type(stored.data)]

    def exists(self, key: bytes) -> bool:
        """Return whether the key exists (EXISTS)."""
        return self._lookup(key) is not None

    def delete(self, key: bytes) -> bool:
        """Delete a key and return whether it existed (DEL)."""
        present = self.exists(key)
        self._values.pop(key, None)
        return present

    def expire_in(self, key: bytes, ttl_ms: int) -> None:
        """Set a key's time to live (PEXPIRE)."""
        stored = self._lookup(key)
        if stored is not None:
            stored.expires_at = self.now_ms + ttl_ms

    def expire_field_in(self, key: bytes, field: bytes, ttl_ms: int) -> None:
        """Set a hash field's time to live (HPEXPIRE)."""
        stored = self._lookup(key)
        if stored is not None and isinstance(stored.data, dict) and field in stored.data:
            stored.field_expiry[field] = self.now_ms + ttl_ms

    def field_expires(self, key: bytes, field: bytes) -> bool:
        """Return whether a hash field has a time to live (HPTTL)."""
        stored = self._lookup(key)
        return stored is not None and field in stored.field_expiry

    def persist_field(self, key: bytes, field: bytes) -> None:
        """Clear a hash field's time to live (HPERSIST)."""
        stored = self._lookup(key)
        if stored is not None:
            stored.field_expiry.pop(field, None)

    def scan(self, prefix: bytes, cursor: int, budget: int) -> tuple[int, tuple[bytes, ...]]:
        """Examine `budget` keys, and return the next cursor and the keys that have the prefix (SCAN).

        Iteration starts and ends at cursor 0. Keys are visited in creation order, so a key that exists throughout is
        returned exactly once, even if the caller deletes others.
        """
        serials = {stored.serial: key for key, stored in tuple(self._values.items()) if stored.serial > cursor}
        batch = sorted(serials)[: max(budget, 1)]
        found = tuple(serials[at] for at in batch if serials[at].startswith(prefix) and self.exists(serials[at]))
        return (batch[-1] if len(batch) < len(serials) else 0), found

    # --- access for typed views ---------------------------------------------------------------------------------------

    def for_reading(self, key: bytes, kind: type[T]) -> T | None:
        """Return a key's data, or None if it does not exist. Raises `KeyTypeError`."""
        stored = self._lookup(key)
        if stored is None:
            return None
        if not isinstance(stored.data, kind):
            raise KeyTypeError(key)
        return stored.data

    def for_writing(self, key: bytes, kind: type[T]) -> T:
        """Return a key's data, creating the key if necessary. Raises `KeyTypeError`."""
        data = self.for_reading(key, kind)
        if data is None:
            data = kind()
            self._serial += 1
            self._values[key] = StoredValue(data, self._serial)
        return data

    def delete_if_empty(self, key: bytes) -> None:
        """Delete a key if its collection is empty."""
        stored = self._values.get(key)
        if stored is not None and not stored.data:
            del self._values[key]

    def _lookup(self, key: bytes) -> StoredValue | None:
        stored = self._values.get(key)
        if stored is None:
            return None
        if self._expire(stored):
            del self._values[key]
            return None
        return stored

    def _expire(self, stored: StoredValue) -> bool:
        """Delete expired fields and return whether the key itself has expired."""
        expired = [name for name, at in stored.field_expiry.items() if at <= self.now_ms]
        for name in expired:
            del stored.field_expiry[name]
            if isinstance(stored.data, dict):
                del stored.data[name]
        return bool(expired and not stored.data) or (stored.expires_at is not None and stored.expires_at <= self.now_ms)


class NotAnIntegerError(CorruptDataError):
    """A stored counter is not a valid integer."""

    def __init__(self, label: bytes) -> None:
        super().__init__(b"ERR %b is not a valid integer" % label)


def parse_int(text: bytes) -> int | None:
    """Parse a stored counter, or return None if it is not a canonical decimal integer."""
    return int(text) if len(text) <= _MAX_DIGITS and _DECIMAL.fullmatch(text) else None


def require_int(text: bytes, label: bytes) -> int:
    """Parse a stored counter, or raise `NotAnIntegerError` naming `label`."""
    value = parse_int(text)
    if value is None:
        raise NotAnIntegerError(label)
    return value


class KeyView:
    """Base class of the typed views of a single key."""

    __slots__ = ("_key", "_space")

    def __init__(self, space: Store, key: bytes) -> None:
        self._space = space
        self._key = key

    def exists(self) -> bool:
        """Return whether the key exists (EXISTS)."""
        return self._space.exists(self._key)

    def delete(self) -> bool:
        """Delete the key and return whether it existed (DEL)."""
        return self._space.delete(self._key)

    def expire_in(self, ttl_ms: int) -> None:
        """Set the key's time to live (PEXPIRE)."""
        self._space.expire_in(self._key, ttl_ms)
