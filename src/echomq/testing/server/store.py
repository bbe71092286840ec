"""The keys of the in-memory server, with their types and expiry times.

The commands in `commands.py` change the values in place. Cleanup is lazy: at the next lookup, `find` drops a key that
has expired, and a collection that has become empty.
"""

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import count
from typing import Final

from msgspec import Struct

from echomq.protocol.call import ErrorReply


class SortedSet:
    """Unique members, ordered by score and then by bytes."""

    __slots__ = ("order", "scores")

    def __init__(self) -> None:
        self.scores: dict[bytes, float] = {}
        self.order: list[tuple[float, bytes]] = []

    def add(self, member: bytes, score: float) -> bool:
        """Insert a member or update its score, and return whether it is new."""
        existed = self.remove(member)
        self.scores[member] = score
        insort(self.order, (score, member))
        return not existed

    def remove(self, member: bytes) -> bool:
        """Remove a member and return whether it was present."""
        score = self.scores.pop(member, None)
        if score is not None:
            del self.order[bisect_left(self.order, (score, member))]
        return score is not None

    def __len__(self) -> int:
        return len(self.scores)


@dataclass(slots=True)
class Stream:
    """Entries in the order of their ids. Unlike other collections, it exists even when it is empty."""

    entries: list[tuple[tuple[int, int], list[bytes]]] = field(default_factory=list)
    last_id: tuple[int, int] = (0, 0)


type Value = SortedSet | Stream | dict[bytes, bytes] | list[bytes] | set[bytes] | bytearray

_TYPE_NAMES: Final = {
    SortedSet: b"zset",
    Stream: b"stream",
    dict: b"hash",
    list: b"list",
    set: b"set",
    bytearray: b"string",
}


class Entry(Struct):
    """A key's value, its position in creation order, and when it and its hash fields expire, in Unix ms."""

    value: Value
    serial: int
    expires_at_ms: int | None = None
    fields_expire_at_ms: dict[bytes, int] = {}

    @property
    def type_name(self) -> bytes:
        """The type, as reported by `TYPE`."""
        return _TYPE_NAMES[type(self.value)]


class Store:
    """One database. Not thread-safe.

    Attributes:
        now_ms: The server's clock, in Unix ms.
        publish: Delivers a message to a channel and returns the number of receivers.
        is_kept: Whether a key stays although its expiry time has passed.
        is_dropped: Whether a key expires as soon as it is written.
    """

    def __init__(self, now_ms: int, publish: Callable[[bytes, bytes], int] = lambda _channel, _message: 0) -> None:
        self.now_ms = now_ms
        self.publish = publish
        self.is_kept: Callable[[bytes], bool] = lambda _key: False
        self.is_dropped: Callable[[bytes], bool] = lambda _key: False
        self._entries: dict[bytes, Entry] = {}
        self._serials = count(1)

    def find(self, key: bytes) -> Entry | None:
        """Return a key's entry, or None if it does not exist."""
        entry = self._entries.get(key)
        if entry is not None and self._expire(key, entry):
            del self._entries[key]
            return None
        return entry

    def count(self, keys: Iterable[bytes]) -> int:
        """Return how many of the keys exist. Scripts ask this about many keys that are usually missing."""
        return len([key for key in keys if key in self._entries and self.find(key)])

    def entries(self) -> Iterator[tuple[bytes, Entry]]:
        """Yield every key and its entry, oldest first."""
        return ((key, entry) for key in tuple(self._entries) if (entry := self.find(key)) is not None)

    def get[V: Value](self, key: bytes, kind: type[V], *, create: bool = False) -> V:
        """Return a key's value. A missing key reads as an empty value, which `create` stores.

        Raises:
            ErrorReply: The key has another type.
        """
        entry = self.find(key)
        if entry is None:
            value = kind()
            if create:
                self.put(key, value)
            return value
        if not isinstance(entry.value, kind):
            raise ErrorReply("WRONGTYPE Operation against a key holding the wrong kind of value")
        return entry.value

    def put(self, key: bytes, value: Value, expires_at_ms: int | None = None) -> Entry:
        """Create or replace a key."""
        previous = self.find(key)
        entry = Entry(value, previous.serial if previous else next(self._serials), expires_at_ms)
        if not self.is_dropped(key):
            self._entries[key] = entry
        return entry

    def delete(self, key: bytes) -> bool:
        """Delete a key and return whether it existed."""
        existed = self.find(key) is not None
        self._entries.pop(key, None)
        return existed

    def _expire(self, key: bytes, entry: Entry) -> bool:
        """Delete expired fields, and return whether the whole key has expired or is an empty collection."""
        # A real server keeps a key during the millisecond in which it expires. A test's clock can stand still in that
        # millisecond, so the comparisons here use `<=`.
        if entry.fields_expire_at_ms and isinstance(entry.value, dict):
            for name, at_ms in tuple(entry.fields_expire_at_ms.items()):
                if at_ms <= self.now_ms:
                    del entry.fields_expire_at_ms[name], entry.value[name]
        if entry.expires_at_ms is not None and entry.expires_at_ms <= self.now_ms and not self.is_kept(key):
            return True
        if self.is_dropped(key):
            return True
        return not entry.value and not isinstance(entry.value, bytearray)
