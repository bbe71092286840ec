"""Find the items of `Context.iterate` that no attempt has finished. No I/O.

`ctx.iterate` is a loop that a later attempt of the job resumes. Its progress is stored in records among the job's
steps, in one of three ways:

If the items come in key order, the loop's `CURSOR` record holds the last finished key. For example, a loop over a
QuerySet that has finished primary key 41 resumes with `pk__gt=41`.

For other QuerySets, and for a sequence whose items have keys, the `CURSOR` record holds the word `keys`, and `KEYS`
records hold a hash of each finished key, 256 to a record. The loop resumes by skipping the items with those hashes.

Any other iterable is a *stream*. Its `CURSOR` record holds the number of finished items and one digest of them all. The
loop resumes by reading that many items again, and fails unless they have the same digest. It also fails if a deploy
has changed the kind of iterable, except that a stream can become a sequence. To continue such a job, restore the items
and retry the job, or rerun the job from the loop's step, which starts at the first item.

`querysets.py` extends these ways for Django. All of a loop's records are emptied when it ends.
"""

import hashlib
import re
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence, Sized
from contextlib import suppress
from typing import Any, Final

from echomq._utils.text import pluralize
from echomq.features.steps.identity import KeyFunction, format_content, format_key
from echomq.features.steps.replay import Replay
from echomq.protocol.steps.records import NewRecord, Record, RecordKind

Selection = Iterator[tuple[Any, NewRecord]]

MAX_KEYED_ITEMS: Final = 100_000
HASH_BYTES: Final = 8
_RECORD_BYTES: Final = 256 * HASH_BYTES
KEYED: Final = b"keys"
NO_POSITION: Final = b"null"
BY_SORT_VALUES: Final = b"after "
NO_DIGEST: Final = b"digest 0"
_DIGEST: Final = re.compile(rb"digest (\d{1,18})(?: [0-9a-f]{32})?")
_SAVE_INTERVAL_S: Final = 0.01
_MAX_UNSAVED_ITEMS: Final = 1_000
START_AGAIN: Final = "To start from the first item instead, rerun the job from this step"
OTHER_ORDER: Final = (
    f"has begun in another order, or with another kind of iterable. Restore that, and retry the job. {START_AGAIN}"
)


class Iteration(ABC):
    """One call of `Context.iterate`.

    Attributes:
        items: What the loop reads.
        total: The number of items, if it is known.
        count: The number of items that are finished or have been yielded. Only reliable if `total` is known.
        extent: The record to store before the first item, if the loop leaves out items that are added later.
    """

    _start: bytes
    """The cursor before any item has finished."""

    def __init__(self, name: str, items: Any, total: int | None, replay: Replay) -> None:
        self._name = name
        self._replay = replay
        self.items = items
        self.total = total
        self.count = 0
        self.extent: NewRecord | None = None
        if total is None and isinstance(items, Sized) and not is_queryset(items):
            with suppress(OverflowError, TypeError):  # A huge range has no `len`, nor has `tqdm` around a generator.
                self.total = len(items)

    def start(self) -> NewRecord:
        """Return the record of an iteration that has finished no item."""
        return NewRecord(self._name, RecordKind.CURSOR, self._start, is_progress=False)

    def resume(self, cursor: Record) -> None:
        """Skip the finished items."""
        if start_of(cursor) != self._start:
            raise self._replay.fail(self._name, OTHER_ORDER)

    def is_save_due(self, unsaved: int, elapsed_s: float) -> bool:
        """Return whether to store the record of the item that has just finished, given what the last write lacks."""
        return True

    def identify(self, finished: NewRecord) -> str:
        """Return a name for the item that a record finishes. It is the same in every attempt."""
        return (finished.value[-HASH_BYTES:] if finished.kind is RecordKind.KEYS else finished.value).hex()

    def finish(self) -> list[NewRecord]:
        """Return the records that end the iteration."""
        extent = [] if self.extent is None else [NewRecord(self.extent.name, self.extent.kind)]
        return [NewRecord(self._name, RecordKind.CURSOR), *extent]


class StreamIteration(Iteration):
    """Iterates over any iterable that yields the same items again. The caller passes each item to `advance`."""

    _start = NO_DIGEST

    def __init__(self, name: str, items: Any, key: KeyFunction | None, total: int | None, replay: Replay) -> None:
        super().__init__(name, items, total, replay)
        self._key = key
        self._digest = hashlib.blake2b(digest_size=16)
        self._stored, self._stored_count = NO_DIGEST, 0

    def resume(self, cursor: Record) -> None:
        """Skip the finished items."""
        super().resume(cursor)
        self._stored, self._stored_count = cursor.value, int(cursor.value.split()[1])

    def advance(self, item: Any) -> NewRecord | None:
        """Return the record that finishes the next item, or None if an earlier attempt has finished the item."""
        self._digest.update(f"{format_content(item, self._key)}\n".encode())
        self.count += 1
        cursor = f"digest {self.count} {self._digest.hexdigest()}".encode()
        if self.count == self._stored_count and cursor != self._stored:
            raise self._fail("those items have since been edited, reordered, removed or had others put among them")
        return NewRecord(self._name, RecordKind.CURSOR, cursor) if self.count > self._stored_count else None

    def check_end(self) -> None:
        """Raise if the items have ended before the last finished one."""
        if self.count < self._stored_count:
            raise self._fail(f"the iterable now ends after {self.count:,}")

    def is_save_due(self, unsaved: int, elapsed_s: float) -> bool:
        """Let fast items share a write, which takes far longer than reading a row of a file."""
        return elapsed_s >= _SAVE_INTERVAL_S or unsaved >= _MAX_UNSAVED_ITEMS

    def identify(self, finished: NewRecord) -> str:
        """Return the item's number. The item that was in progress may have been edited since the last attempt."""
        return finished.value.split()[1].decode()

    def _fail(self, change: str) -> BaseException:
        return self._replay.fail(
            self._name,
            f"cannot resume: it has finished {pluralize(self._stored_count, 'item')}, but {change}. The iterable must"
            " yield the finished items again, so do not filter them out, and pass `key=` if the loop edits them."
            f" Restore the items, and retry the job. {START_AGAIN}",
        )


class PagedIteration(Iteration):
    """Iterates over a sequence or a QuerySet. The caller runs each query, and passes its rows to `select`."""

    def query_to_count(self) -> Any:
        """Return a QuerySet whose count the caller has to pass to `set_remaining` first, or None."""
        return None

    def set_remaining(self, remaining: int) -> None:
        """Take in the number of unfinished items."""
        self.count = max((self.total or 0) - remaining, 0)

    @abstractmethod
    def next_query(self) -> Any:
        """Return the next QuerySet or sequence, or None at the end."""

    @abstractmethod
    def select(self, rows: Sequence[Any]) -> Selection:
        """Yield the unfinished items among the rows of the last query, each with the record that finishes it."""


class ByPosition(PagedIteration):
    """Iterates over a range. The position is the last finished key, which stays correct when items are removed."""

    _start = NO_POSITION

    def __init__(self, name: str, items: Any, total: int | None, replay: Replay) -> None:
        super().__init__(name, items, total, replay)
        self._codec = replay.codec(name, Any)
        self._last: Any = None
        self._has_ended = False

    def resume(self, cursor: Record) -> None:
        """Skip the finished items."""
        super().resume(cursor)
        self._last = self._replay.decode(self._name, self._codec, cursor.value)

    def next_query(self) -> Any:
        """Return the rest of the range."""
        if self._has_ended:
            return None
        items, last, self._has_ended = self.items, self._last, True
        self.count = 0 if last is None else max((last - items.start) // items.step + 1, 0)
        return items[self.count :]

    def select(self, rows: Sequence[Any]) -> Selection:
        """Yield every number."""
        return ((number, self._advance(number)) for number in rows)

    def _advance(self, key: object) -> NewRecord:
        self._last = key
        self.count += 1
        return NewRecord(self._name, RecordKind.CURSOR, self._replay.encode(self._name, self._codec, key))


class ByKey(PagedIteration):
    """Iterates over a tuple whose keys have these `hashes`."""

    _start = KEYED

    def __init__(self, name: str, items: Any, hashes: Sequence[bytes], total: int | None, replay: Replay) -> None:
        super().__init__(name, items, len(hashes) if total is None else total, replay)
        self._hashes = hashes
        self._finished = bytearray()
        self._unfinished = list(range(len(hashes)))
        """The indexes of the items that have yet to be selected."""
        self.set_remaining(len(hashes))

    def resume(self, cursor: Record) -> None:
        """Skip the finished items. A key that was finished once skips only one item."""
        super().resume(cursor)
        offset = 0
        while record := self._replay.steps.get(self._record_name(offset)):
            self._finished += record.value
            offset += _RECORD_BYTES
        stored, self._unfinished = bytes(self._finished), []
        finished = Counter(stored[start : start + HASH_BYTES] for start in range(0, len(stored), HASH_BYTES))
        for index, hashed in enumerate(self._hashes):
            if finished[hashed]:
                finished[hashed] -= 1
            else:
                self._unfinished.append(index)
        self.set_remaining(len(self._unfinished))

    def next_query(self) -> Any:
        """Return all items, once."""
        return self.items if self._unfinished else None

    def select(self, rows: Sequence[Any]) -> Selection:
        """Yield the unfinished items."""
        indexes, self._unfinished = self._unfinished, []
        return ((rows[index], self._advance(index)) for index in indexes)

    def finish(self) -> list[NewRecord]:
        """Return the records that end the iteration."""
        offsets = range(0, len(self._finished), _RECORD_BYTES)
        return [*super().finish(), *(NewRecord(self._record_name(offset), RecordKind.KEYS) for offset in offsets)]

    def _advance(self, index: int) -> NewRecord:
        # Each item rewrites the last `KEYS` record with one more hash, or starts a new record if that is full.
        offset = len(self._finished) // _RECORD_BYTES * _RECORD_BYTES
        self._finished += self._hashes[index]
        self.count += 1
        return NewRecord(self._record_name(offset), RecordKind.KEYS, bytes(self._finished[offset:]))

    def _record_name(self, offset: int) -> str:
        return f"{self._name}\t{offset // _RECORD_BYTES}"


def has_finished_items(cursor: Record, replay: Replay) -> bool:
    """Return whether an iteration that has not ended has stored any item as finished."""
    return cursor.value != start_of(cursor) or f"{cursor.name}\t0" in replay.steps


def start_of(cursor: Record) -> bytes:
    """Return the cursor that a stored iteration has begun with, which tells its kind."""
    if cursor.value == KEYED:
        return KEYED
    if cursor.value.startswith(BY_SORT_VALUES):
        return BY_SORT_VALUES
    return NO_DIGEST if _DIGEST.fullmatch(cursor.value) else NO_POSITION


def is_queryset(items: object) -> bool:
    """Return whether the items are a Django QuerySet, without importing Django."""
    return hasattr(items, "order_by") and hasattr(items, "query")


def hash_keys(items: Iterable[Any], key: KeyFunction | None) -> list[bytes] | None:
    """Return the hash of each item's key, or None if an item has no key."""
    hashes = []
    for item in items:
        if (text := format_key(item, key)) is None:
            return None
        hashes.append(hashlib.blake2b(text.encode(), digest_size=HASH_BYTES).digest())
    return hashes
