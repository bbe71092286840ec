"""Where the model keeps its keys: values of five kinds with their expiries, and a clock that moves only when told.

Keys are visited in the order of their creation, which lets `scan` hand out slices that miss nothing while the visitor
deletes. Expired keys and fields vanish when they are looked at.

A view of one key, and numbers as the text that they are stored as.

A view is taken with `Keyspace.zset`, `.hash` and so on, which is where a key's kind is judged: taking every view a body
is going to write, before the first write, is "look, then write" (docs/wire.md, rule 1). Reading a missing key gives
nothing; the first write creates it; a collection that becomes empty is deleted, as on a server.

What a sorted set holds: each member once, in the order of (score, bytes) on which the whole protocol rests (1.7).

A comparable picture of a database: what a transition left behind, whole.

The model makes one of itself, and the tests make the very same of a real server, so that two bodies of one transition
can be held to the same keys, values and expiries with a plain ``==``.
"""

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


class ScoreTable:
    """What a sorted set holds: each member once, in the order of (score, bytes)."""

    __slots__ = ("order", "scores")

    def __init__(self) -> None:
        self.scores: dict[bytes, float] = {}
        self.order: list[tuple[float, bytes]] = []

    def put(self, member: bytes, score: float) -> None:
        """Place a member, wherever it was before."""
        self.drop(member)
        self.scores[member] = score
        insort(self.order, (score, member))

    def drop(self, member: bytes) -> bool:
        """Take a member out; say whether it was there."""
        score = self.scores.pop(member, None)
        if score is None:
            return False
        del self.order[bisect_left(self.order, (score, member))]
        return True

    def __len__(self) -> int:
        return len(self.scores)


class KeyType(StrEnum):
    """The kinds of value, in the words of the server's ``TYPE``."""

    ZSET = "zset"
    HASH = "hash"
    LIST = "list"
    SET = "set"
    STRING = "string"


Value: TypeAlias = bytes | tuple[bytes, ...] | tuple[tuple[bytes, bytes], ...] | tuple[tuple[bytes, float], ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyDump:
    """One key.

    `value` is, by kind: zset, pairs (member, score) in set order; hash, pairs (field, value) sorted by field; list, its
    items; set, its members sorted; string, its bytes. `ttl_ms` is the time left, None for no expiry. `field_ttls` are
    pairs (field, ms left), sorted, of those fields of a hash that expire by themselves.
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
    """What another program left behind makes a step impossible. `text` is the error that a server answers."""

    def __init__(self, text: bytes) -> None:
        super().__init__(text)
        self.text = text


class KeyTypeError(CorruptDataError):
    """A key holds a value of another kind than the one asked for."""

    def __init__(self, key: bytes) -> None:
        super().__init__(b"WRONGTYPE the key %b holds a value of another type" % key)


@dataclass(slots=True)
class StoredValue:
    """A value, its place in the order of creation, and when it or its fields vanish, in ms of the clock."""

    data: Data
    serial: int
    expires_at: int | None = None
    field_expiry: dict[bytes, int] = field(default_factory=dict)


class Store:
    """Keys and values. `now_ms` is the server's clock in Unix ms."""

    def __init__(self, *, now_ms: int) -> None:
        self.now_ms = now_ms
        self._held: dict[bytes, StoredValue] = {}
        self._serial = 0

    # --- keys of any kind ---

    def kind(self, key: bytes) -> KeyType | None:
        """Return what a key holds, None when it is absent (TYPE)."""
        held = self._alive(key)
        return None if held is None else KEY_TYPES[type(held.data)]

    def exists(self, key: bytes) -> bool:
        """Whether the key is there (EXISTS)."""
        return self._alive(key) is not None

    def delete(self, key: bytes) -> bool:
        """Delete a key of any kind; say whether it was there (DEL)."""
        present = self.exists(key)
        self._held.pop(key, None)
        return present

    def expire_in(self, key: bytes, ttl_ms: int) -> None:
        """Let a key vanish in so many ms (PEXPIRE)."""
        held = self._alive(key)
        if held is not None:
            held.expires_at = self.now_ms + ttl_ms

    def expire_field_in(self, key: bytes, field: bytes, ttl_ms: int) -> None:
        """Let one field of a hash vanish in so many ms (HPEXPIRE)."""
        held = self._alive(key)
        if held is not None and isinstance(held.data, dict) and field in held.data:
            held.field_expiry[field] = self.now_ms + ttl_ms

    def field_expires(self, key: bytes, field: bytes) -> bool:
        """Whether a field of a hash will vanish by itself (HPTTL)."""
        held = self._alive(key)
        return held is not None and field in held.field_expiry

    def keep_field(self, key: bytes, field: bytes) -> None:
        """Forget that a field expires: it was written anew, or removed."""
        held = self._alive(key)
        if held is not None:
            held.field_expiry.pop(field, None)

    def scan(self, prefix: bytes, cursor: int, budget: int) -> tuple[int, tuple[bytes, ...]]:
        """Return the next cursor and the keys of one slice: those with the prefix among `budget` keys looked at (SCAN).

        The first cursor is 0, and a next cursor of 0 ends the walk. A key that is there all the time is met once.
        """
        serials = {held.serial: key for key, held in tuple(self._held.items()) if held.serial > cursor}
        slice_of = sorted(serials)[: max(budget, 1)]
        found = tuple(serials[at] for at in slice_of if serials[at].startswith(prefix) and self.exists(serials[at]))
        return (slice_of[-1] if len(slice_of) < len(serials) else 0), found

    # --- for the views ---

    def for_reading(self, key: bytes, kind: type[T]) -> T | None:
        """Return what a key holds, None when it is absent. Raises `KeyTypeError`."""
        held = self._alive(key)
        if held is None:
            return None
        if not isinstance(held.data, kind):
            raise KeyTypeError(key)
        return held.data

    def for_writing(self, key: bytes, kind: type[T]) -> T:
        """Return what a key holds, making it when it is absent. Raises `KeyTypeError`."""
        data = self.for_reading(key, kind)
        if data is None:
            data = kind()
            self._serial += 1
            self._held[key] = StoredValue(data, self._serial)
        return data

    def tidy(self, key: bytes) -> None:
        """Delete a key whose last member was taken out."""
        held = self._held.get(key)
        if held is not None and not held.data:
            del self._held[key]

    def _alive(self, key: bytes) -> StoredValue | None:
        held = self._held.get(key)
        if held is None:
            return None
        if self._gone(held):
            del self._held[key]
            return None
        return held

    def _gone(self, held: StoredValue) -> bool:
        """Drop the fields whose time is over, and say whether the whole key's is."""
        lapsed = [name for name, at in held.field_expiry.items() if at <= self.now_ms]
        for name in lapsed:
            del held.field_expiry[name]
            if isinstance(held.data, dict):
                del held.data[name]
        return bool(lapsed and not held.data) or (held.expires_at is not None and held.expires_at <= self.now_ms)


class NotAnIntegerError(CorruptDataError):
    """A text was to be counted up and is no whole number. A server says the same and changes nothing."""

    def __init__(self, what: bytes) -> None:
        super().__init__(b"ERR %b is not a whole number" % what)


def parse_int(text: bytes) -> int | None:
    """Return the whole number that a counter's text stands for, None for what a server could not count up."""
    return int(text) if len(text) <= _LENGTH_MAX and _DECIMAL.fullmatch(text) else None


def require_int(text: bytes, what: bytes) -> int:
    """Return the whole number that a counter's text stands for. Raises `NotAnIntegerError` saying what it is the text of."""
    value = parse_int(text)
    if value is None:
        raise NotAnIntegerError(what)
    return value


_DECIMAL: Final = re.compile(rb"0|-?[1-9][0-9]*")
_LENGTH_MAX: Final = 15
"""The longest text of a counter: exact as a double, and far from the end of 64 bits (docs/wire.md, rule 1)."""


class KeyView:
    """One key of a keyspace."""

    __slots__ = ("_key", "_space")

    def __init__(self, space: Store, key: bytes) -> None:
        self._space = space
        self._key = key

    def exists(self) -> bool:
        """Whether the key is there at all."""
        return self._space.exists(self._key)

    def delete(self) -> bool:
        """Delete the key; say whether it was there."""
        return self._space.delete(self._key)

    def expire_in(self, ttl_ms: int) -> None:
        """Let the key vanish in so many ms (PEXPIRE)."""
        self._space.expire_in(self._key, ttl_ms)
