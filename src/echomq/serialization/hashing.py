"""Protect decoding from hash flooding: a payload whose set or dict keys collide, so that it takes quadratic time.

Python only randomizes the hashes of strings and bytes. An attacker who controls a task's arguments could therefore
block a worker, for example with a `set[int]` whose items all collide. The codecs run these checks before they build a
set or dict.

Counting equal hashes would not be enough, because distinct hashes can be made to probe the same slots of the table. The
keys are therefore inserted into a scratch table, within a budget of CPU time that is many times what ordinary keys
need. A value that exceeds the budget is rejected.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import repeat
from time import thread_time  # noqa: TID251 - measures CPU use
from typing import Any, Final

import msgspec
from msgspec import Raw

from echomq.serialization.codecs import DICTS, DecodeHook, Encoding, InvalidValueError, split_map

MIN_CHECKED_BYTES: Final = 2048
"""A smaller value has too few keys to be slow."""

_CONTAINERS: Final[tuple[type[Collection[Any]], ...]] = (*DICTS, list, tuple, set, frozenset)
_MAX_DEPTH: Final = 64  # Each level of an encoded value is scanned again.
_BATCH_SIZE: Final = 16
_BASE_BUDGET_S: Final = 0.05
_BUDGET_PER_KEY_S: Final = 2e-6
_BUDGET_PER_HASH: Final = 20

_ARRAY_MARKERS: Final = {"json": frozenset(b"["), "msgpack": frozenset([*range(0x90, 0xA0), 0xDC, 0xDD])}
_MAP_MARKERS: Final = {"json": frozenset(b"{"), "msgpack": frozenset([*range(0x80, 0x90), 0xDE, 0xDF])}


def check_keys(keys: Sequence[object], *, for_dict: bool) -> None:
    """Raise `InvalidValueError` if a set or dict of these keys is slow to build, or `TypeError` if it is impossible."""
    if len(keys) <= _BATCH_SIZE // 2 or {str, bytes}.issuperset(map(type, keys)):
        return
    # The second try rules out a pause that has another cause, such as garbage collection.
    if _is_slow(keys, for_dict=for_dict) and _is_slow(keys, for_dict=for_dict):
        raise InvalidValueError(f"too many {'keys of a dict' if for_dict else 'items of a set'} have colliding hashes")


def decode_untyped(encoded: bytes | Raw, encoding: Encoding) -> Any:
    """Decode a value without applying its tags. Raises `InvalidValueError` and what msgspec raises."""
    if encoding == "json":
        return msgspec.json.decode(encoded)
    _UNTYPED_MSGPACK.check_encoded(encoded)
    return msgspec.msgpack.decode(encoded)


class KeyChecker:
    """Applies `check_keys` to the sets and dicts that msgspec would build, before it does.

    `key_hints` comes from `find_key_hints`. It lists the key type of each set and dict in the annotation, and whether
    that is a dict. The checker does not track which part of the data belongs to which part of the annotation. It tries
    every array as each of those sets, and every map as each of those dicts.

    Attributes:
        has_typed_keys: Whether the annotation has a set or dict whose keys may be slow.
    """

    __slots__ = ("_encoding", "_hook", "_key_hints", "has_typed_keys")

    def __init__(
        self, key_hints: Iterable[tuple[Any, bool]], encoding: Encoding, hook: DecodeHook | None = None
    ) -> None:
        self._encoding: Encoding = encoding
        self._hook = hook
        self._key_hints = list(dict.fromkeys(key_hints))
        self.has_typed_keys = bool(self._key_hints)

    def check_encoded(self, encoded: bytes | Raw) -> None:
        """Check a value that is about to be decoded."""
        if self._encoding == "msgpack":
            # msgspec allocates an array of any length that a header claims. Skipping over the data first rejects a
            # false length without allocating.
            msgspec.msgpack.decode(encoded, type=Raw)
        if len(encoded) >= MIN_CHECKED_BYTES and (
            self.has_typed_keys or (self._encoding == "msgpack" and _may_have_large_map(encoded))
        ):
            self._check_encoded(bytes(encoded).lstrip() if self._encoding == "json" else encoded, 0)

    def check_decoded(self, value: Any) -> None:
        """Check a value that is about to be converted to the annotation."""
        if self.has_typed_keys and isinstance(value, _CONTAINERS):
            for item in (*value, *value.values()) if isinstance(value, DICTS) else value:
                self.check_decoded(item)
            for hint, for_dict in self._key_hints:
                if for_dict == isinstance(value, DICTS) and len(value) > _BATCH_SIZE // 2:
                    convert = partial(msgspec.convert, type=hint, strict=False, dec_hook=self._hook)
                    _check_readable(value, convert, for_dict=for_dict)

    def _check_encoded(self, encoded: bytes | Raw, depth: int) -> None:
        if depth > _MAX_DEPTH:
            raise RecursionError
        marker = memoryview(encoded)[0]
        is_map = marker in _MAP_MARKERS[self._encoding]
        if not is_map and marker not in _ARRAY_MARKERS[self._encoding]:
            return
        codec = msgspec.json if self._encoding == "json" else msgspec.msgpack
        parts = _split_map(encoded, self._encoding) if is_map else codec.decode(encoded, type=list[Raw])
        if max(map(len, parts), default=0) >= MIN_CHECKED_BYTES:  # Most arrays need no loop.
            for part in parts:
                if len(part) >= MIN_CHECKED_BYTES:
                    self._check_encoded(part, depth + 1)
        keys = parts[::2] if is_map else parts
        # Unlike JSON, msgpack allows keys of any type, so even a map without an annotation can have colliding keys.
        if is_map and self._encoding == "msgpack" and not _has_string_keys(encoded):
            _check_readable(keys, _decode_msgpack_key, for_dict=True)
        for hint, for_dict in self._key_hints:
            if for_dict == is_map and len(keys) > _BATCH_SIZE // 2:
                read = codec.Decoder(hint, strict=False, dec_hook=self._hook).decode
                is_untyped = hint is Any and self._encoding == "msgpack"
                _check_readable(keys, _decode_msgpack_key if is_untyped else read, for_dict=for_dict)


class _Key:
    """A key of a JSON object that equals no other, because msgspec also decodes the values of repeated keys."""

    def __init__(self, _cls: type, text: object) -> None:
        self.encoded = Raw(msgspec.json.encode(text))


def _split_map(encoded: bytes | Raw, encoding: Encoding) -> list[Raw]:
    """Return the keys and values of a map alternately, without hashing the keys."""
    if encoding == "json":
        pairs = msgspec.json.decode(encoded, type=dict[_Key, Raw], dec_hook=_Key)
        return [part for key, value in pairs.items() for part in (key.encoded, value)]
    view = memoryview(encoded)
    # Replace the map's header with that of an array of twice the length (0xDD). The header of a map 16 (0xDE) has 3
    # bytes and that of a map 32 (0xDF) has 5. A smaller map has its length in the low bits of its only header byte.
    start = {0xDE: 3, 0xDF: 5}.get(view[0], 1)
    length = int.from_bytes(view[1:start]) if start > 1 else view[0] & 0x0F
    return msgspec.msgpack.decode(b"\xdd" + (2 * length).to_bytes(4) + view[start:], type=list[Raw])


def _may_have_large_map(encoded: bytes | Raw) -> bool:
    """Search for the first bytes of msgpack's map 16 and map 32. Any other map has at most 15 keys."""
    data = bytes(encoded)
    return 0xDE in data or 0xDF in data


def _has_string_keys(encoded: bytes | Raw) -> bool:
    try:
        split_map("msgpack", encoded)
    except msgspec.MsgspecError, ValueError:
        return False
    return True


def _decode_msgpack_key(key: Raw) -> object:
    """Decode a key as msgspec would inside a map, where an array becomes a tuple. The bytes form `{key: None}`."""
    return next(iter(msgspec.msgpack.decode(b"\x81%b\xc0" % key)))


def _check_readable(items: Iterable[Any], read: Callable[[Any], object], *, for_dict: bool) -> None:
    """Decode the items with `read` and check them as keys, up to the first invalid one, where msgspec stops too."""
    keys = []
    with suppress(msgspec.MsgspecError, TypeError, ValueError):
        for item in items:
            hash(key := read(item))
            keys.append(key)
    check_keys(keys, for_dict=for_dict)


def _is_slow(keys: Sequence[object], *, for_dict: bool) -> bool:
    started_s = thread_time()
    # Time the hashing alone, so that keys which are merely expensive to hash get a larger budget.
    max(map(hash, keys))
    hashed_s = thread_time()
    deadline_s = hashed_s + _BASE_BUDGET_S + _BUDGET_PER_KEY_S * len(keys) + _BUDGET_PER_HASH * (hashed_s - started_s)
    table: Any = {} if for_dict else set()
    for start in range(0, len(keys), _BATCH_SIZE):
        batch = keys[start : start + _BATCH_SIZE]
        table.update(zip(batch, repeat(None)) if for_dict else batch)
        if thread_time() > deadline_s:
            return True
    return False


_UNTYPED_MSGPACK: Final = KeyChecker((), "msgpack")
