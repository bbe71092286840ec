"""The in-memory database: typed views of keys, pub/sub and snapshots."""

from collections import deque
from collections.abc import Iterator
from typing import Final, assert_never

from echomq.testing.model.store.base import (
    KEY_TYPES,
    CorruptDataError,
    Data,
    Dump,
    KeyDump,
    KeyType,
    KeyTypeError,
    ScoreTable,
    Store,
    StoredValue,
    Value,
)
from echomq.testing.model.store.types import Hash, List, MemberSet, String, ZSet

__all__ = ["START_MS", "CorruptDataError", "KeyTypeError", "Keyspace"]

START_MS: Final = 1_767_225_600_000
"""The default clock of a new keyspace: 2026-01-01T00:00:00Z, in Unix ms."""

MAX_PUBLISHED_MESSAGES: Final = 10_000
"""Number of published messages to retain."""


class Keyspace(Store):
    """An in-memory database.

    Attributes:
        now_ms: The server clock, in Unix ms.
        published: The most recent (channel, message) pairs.
    """

    def __init__(self, *, now_ms: int = START_MS) -> None:
        super().__init__(now_ms=now_ms)
        self.published: deque[tuple[bytes, bytes]] = deque(maxlen=MAX_PUBLISHED_MESSAGES)

    def advance(self, ms: int) -> None:
        """Move the clock forward."""
        self.now_ms += ms

    def publish(self, channel: bytes, message: bytes) -> None:
        """Send a message to a channel (PUBLISH). It is recorded in `published`."""
        self.published.append((channel, message))

    # --- typed views --------------------------------------------------------------------------------------------------

    def zset(self, key: bytes) -> ZSet:
        """Return the sorted set at a key. Raises `KeyTypeError`."""
        self.for_reading(key, ScoreTable)
        return ZSet(self, key)

    def hash(self, key: bytes) -> Hash:
        """Return the hash at a key. Raises `KeyTypeError`."""
        self.for_reading(key, dict)
        return Hash(self, key)

    def list(self, key: bytes) -> List:
        """Return the list at a key. Raises `KeyTypeError`."""
        self.for_reading(key, list)
        return List(self, key)

    def set(self, key: bytes) -> MemberSet:
        """Return the set at a key. Raises `KeyTypeError`."""
        self.for_reading(key, set)
        return MemberSet(self, key)

    def string(self, key: bytes) -> String:
        """Return the string at a key. Raises `KeyTypeError`."""
        self.for_reading(key, bytearray)
        return String(self, key)

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def dump(self) -> dict[bytes, KeyDump]:
        """Return a snapshot of all keys."""
        alive = ((key, self._lookup(key)) for key in tuple(self._values))
        return {key: self._dump_key(stored) for key, stored in alive if stored is not None}

    def load(self, dump: Dump) -> None:
        """Replace all keys with a snapshot. The clock and `published` are unchanged."""
        self._values.clear()
        for key, dumped in dump.items():
            self._serial += 1
            expires_at = None if dumped.ttl_ms is None else self.now_ms + dumped.ttl_ms
            fields = {name: self.now_ms + ttl_ms for name, ttl_ms in dumped.field_ttls}
            self._values[key] = StoredValue(_data_of(dumped), self._serial, expires_at, fields)

    def _dump_key(self, stored: StoredValue) -> KeyDump:
        return KeyDump(
            kind=KEY_TYPES[type(stored.data)],
            value=_value_of(stored.data),
            ttl_ms=None if stored.expires_at is None else stored.expires_at - self.now_ms,
            field_ttls=tuple(sorted((name, at - self.now_ms) for name, at in stored.field_expiry.items())),
        )


def _value_of(data: Data) -> Value:
    match data:
        case ScoreTable():
            return tuple((member, score) for score, member in data.order)
        case dict():
            return tuple(sorted(data.items()))
        case set():
            return tuple(sorted(data))
        case bytearray():
            return bytes(data)
        case list():
            return tuple(data)
        case _:
            assert_never(data)


def _data_of(dumped: KeyDump) -> Data:
    value = dumped.value
    if isinstance(value, bytes):
        return bytearray(value)
    match dumped.kind:
        case KeyType.ZSET:
            table = ScoreTable()
            for member, score in _pairs(value):
                assert not isinstance(score, bytes), "sorted set scores must be numbers"
                table.put(member, score)
            return table
        case KeyType.HASH:
            return {name: text for name, text in _pairs(value) if isinstance(text, bytes)}
        case _:
            items = [item for item in value if isinstance(item, bytes)]
            return set(items) if dumped.kind is KeyType.SET else items


def _pairs(value: Value) -> Iterator[tuple[bytes, bytes | float]]:
    for pair in value:
        assert isinstance(pair, tuple), "sorted set and hash entries must be pairs"
        yield pair
