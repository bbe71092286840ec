"""Find the items of `Context.iterate` that no attempt has finished. No I/O, and Django is not imported.

`ctx.iterate` is a loop that a later attempt of the job resumes. Its progress is stored in records among the job's
steps, in one of two ways:

If the items come in key order, the loop's `CURSOR` record holds the last finished key. For example, a loop over a
QuerySet that has finished primary key 41 resumes with `pk__gt=41`.

Otherwise the `CURSOR` record holds the word `keys`, and `KEYS` records hold a hash of each finished key, 256 to a
record. The loop resumes by skipping the items with those hashes. All of a loop's records are emptied when it ends.
"""

import hashlib
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import date
from enum import Enum
from itertools import islice
from numbers import Number
from operator import attrgetter, itemgetter
from pathlib import PurePath
from typing import Any, Final
from uuid import UUID

from echomq.errors import InvalidOptionError
from echomq.features.steps.replay import Replay
from echomq.protocol.steps.records import NewRecord, Record, RecordKind

_KeyFunction = Callable[[Any], object]
_Selection = Iterator[tuple[Any, NewRecord]]

_PAGE_SIZE: Final = 500
_MAX_KEYED_ITEMS: Final = 100_000
_HASH_BYTES: Final = 8
_RECORD_BYTES: Final = 256 * _HASH_BYTES
_KEYED: Final = b"keys"
_KEY_TYPES: Final = (str, bytes, Number, UUID, date, Enum, PurePath)


class Iteration(ABC):
    """One call of `Context.iterate`. The caller runs each query, and passes its rows to `select`."""

    def __init__(self, name: str, items: Any, replay: Replay) -> None:
        self._name = name
        self._items = items
        self._replay = replay

    @abstractmethod
    def start(self) -> NewRecord:
        """Return the record of an iteration that has finished no item."""

    def resume(self, cursor: Record) -> None:
        """Skip the finished items."""
        if (cursor.value == _KEYED) != (self.start().value == _KEYED):
            raise self._replay.fail(self._name, "has begun in another order. Restore that, or rename it to start again")

    @abstractmethod
    def next_query(self) -> Any:
        """Return the next QuerySet or sequence, or None at the end."""

    @abstractmethod
    def select(self, rows: Sequence[Any]) -> _Selection:
        """Yield the unfinished items among the rows of the last query, each with the record that finishes it."""

    def finish(self) -> list[NewRecord]:
        """Return the records that end the iteration."""
        return [NewRecord(self._name, RecordKind.CURSOR)]


class _ByPosition(Iteration):
    """Iterates over a range, or a QuerySet in the order of its primary key.

    The position is the last finished key. Unlike an offset, a key stays correct when rows are deleted.
    """

    def __init__(self, name: str, items: Any, replay: Replay) -> None:
        super().__init__(name, items, replay)
        self._codec = replay.codec(name, Any)
        self._last: Any = None
        self._has_ended = False

    def start(self) -> NewRecord:
        return NewRecord(self._name, RecordKind.CURSOR, b"null", is_progress=False)

    def resume(self, cursor: Record) -> None:
        super().resume(cursor)
        self._last = self._replay.decode(self._name, self._codec, cursor.value)

    def next_query(self) -> Any:
        items, last = self._items, self._last
        if self._has_ended:
            return None
        if isinstance(items, range):
            return items if last is None else items[max((last - items.start) // items.step + 1, 0) :]
        return (items if last is None else items.filter(pk__gt=last)).order_by("pk")[:_PAGE_SIZE]

    def select(self, rows: Sequence[Any]) -> _Selection:
        self._has_ended = not rows
        read_key = int if isinstance(rows, range) else _pk_reader(self._items)
        for row in rows:
            # Read the key before the loop's body runs, because Django clears it if the body deletes the row.
            self._last = read_key(row)
            position = self._replay.encode(self._name, self._codec, self._last)
            yield row, NewRecord(self._name, RecordKind.CURSOR, position)


class _ByKey(Iteration):
    """Iterates over a sequence, or a QuerySet with an order of its own.

    For a QuerySet, the first query reads all primary keys, and each later query reads one page of unfinished rows.
    """

    def __init__(self, name: str, items: Any, key: _KeyFunction | None, replay: Replay) -> None:
        super().__init__(name, items, replay)
        self._key = key or _default_key
        self._finished = bytearray()
        self._pages: list[dict[object, bytes]] | None = None
        """The pages still to read, each with the hashes of its rows by primary key. None before the first query."""

    def start(self) -> NewRecord:
        return NewRecord(self._name, RecordKind.CURSOR, _KEYED, is_progress=False)

    def resume(self, cursor: Record) -> None:
        super().resume(cursor)
        offset = 0
        while record := self._replay.steps.get(self._record_name(offset)):
            self._finished += record.value
            offset += _RECORD_BYTES

    def next_query(self) -> Any:
        if self._pages is not None:
            return self._items.filter(pk__in=list(self._pages[0])) if self._pages else None
        if isinstance(self._items, Sequence):
            return tuple(self._items)  # A copy, because the loop's body may change a list.
        return self._items.values_list("pk", flat=True)[: _MAX_KEYED_ITEMS + 1]

    def select(self, rows: Sequence[Any]) -> _Selection:
        unfinished: list[tuple[Any, bytes]] = []
        if self._pages is not None:
            by_pk = dict(zip(map(_pk_reader(self._items), rows), rows, strict=True))
            unfinished = [(by_pk[pk], hashed) for pk, hashed in self._pages.pop(0).items() if pk in by_pk]
        elif isinstance(self._items, Sequence):
            self._pages, unfinished = [], self._unfinished(rows, map(self._key, rows))
        else:
            _check_length(rows)
            pks = dict.fromkeys(rows)
            pairs = self._unfinished(pks, pks)
            self._pages = [dict(pairs[start : start + _PAGE_SIZE]) for start in range(0, len(pairs), _PAGE_SIZE)]
        for item, hashed in unfinished:
            # Each item rewrites the last `KEYS` record with one more hash, or starts a new record if that is full.
            offset = len(self._finished) // _RECORD_BYTES * _RECORD_BYTES
            self._finished += hashed
            yield item, NewRecord(self._record_name(offset), RecordKind.KEYS, bytes(self._finished[offset:]))

    def finish(self) -> list[NewRecord]:
        offsets = range(0, len(self._finished), _RECORD_BYTES)
        return [*super().finish(), *(NewRecord(self._record_name(offset), RecordKind.KEYS) for offset in offsets)]

    def _unfinished(self, items: Iterable[Any], keys: Iterable[object]) -> list[tuple[Any, bytes]]:
        """Return the unfinished items with their hashes. A key that was finished once skips only one item."""
        stored, pairs = bytes(self._finished), []
        finished = Counter(stored[start : start + _HASH_BYTES] for start in range(0, len(stored), _HASH_BYTES))
        for item, key in zip(items, keys, strict=True):
            hashed = hashlib.blake2b(_format_key(key).encode(), digest_size=_HASH_BYTES).digest()
            if finished[hashed]:
                finished[hashed] -= 1
            else:
                pairs.append((item, hashed))
        return pairs

    def _record_name(self, offset: int) -> str:
        return f"{self._name}\t{offset // _RECORD_BYTES}"


def create_iteration(name: str, items: Any, key: _KeyFunction | None, replay: Replay) -> Iteration:
    """Return the iteration over these items, or raise `InvalidOptionError`."""
    check_iterable(items, key)
    if isinstance(items, Sequence):
        is_in_key_order = isinstance(items, range) and key is None
    else:
        is_in_key_order = items.query.standard_ordering and items.query.order_by in ((), ("pk",), ("id",))
    return _ByPosition(name, items, replay) if is_in_key_order else _ByKey(name, items, key, replay)


def identify_item(finished: NewRecord) -> str:
    """Return a name for the item that a record finishes. It is the same in every attempt."""
    return (finished.value[-_HASH_BYTES:] if finished.kind is RecordKind.KEYS else finished.value).hex()


def check_iterable(items: Any, key: _KeyFunction | None) -> None:
    """Raise `InvalidOptionError` unless an iteration over `items` can be resumed."""
    if isinstance(items, range) and key is None:
        return
    if isinstance(items, Sequence):
        _check_length(items)
        # Check only the first key. The other keys are checked when they are hashed, which also happens before the first
        # item is yielded.
        for item in islice(items, 1):
            _format_key((key or _default_key)(item))
        return
    if not (hasattr(items, "order_by") and hasattr(items, "query")):
        raise InvalidOptionError("items", type(items).__name__, "a list, a tuple, a range or a Django QuerySet")
    if items.query.is_sliced or items.query.combinator or key is not None:
        expected = "a QuerySet without a slice, a union or `key`"
        raise InvalidOptionError("items", "QuerySet", expected, hint="Pass `list(queryset)` instead.")
    _pk_reader(items)


def _check_length(items: Sequence[object]) -> None:
    if len(items) > _MAX_KEYED_ITEMS:
        hint = "A range, or a QuerySet without `order_by`, can have any length."
        raise InvalidOptionError("the number of items", len(items), f"at most {_MAX_KEYED_ITEMS:,}", hint=hint)


def _default_key(item: Any) -> object:
    if isinstance(item, _KEY_TYPES):
        return item
    found = (item.get(name) if isinstance(item, Mapping) else getattr(item, name, None) for name in ("pk", "id"))
    return next((key for key in found if key is not None), None)


def _format_key(key: object) -> str:
    """Return a string that is the same in every process."""
    if isinstance(key, tuple):
        return ascii([*map(_format_key, key)])
    if not isinstance(key, _KEY_TYPES):
        expected = "a string, a number, a UUID, a date or a tuple of those"
        hint = "Items without a `pk` or an `id` need a function such as `key=lambda row: row['email']`."
        raise InvalidOptionError("the key of an item", type(key).__name__, expected, hint=hint)
    return ascii(str(key))


def _pk_reader(queryset: Any) -> Callable[[Any], object]:
    """Return a function that reads the primary key of a row, whether that is a model, a dict, a tuple or a value.

    Raises `InvalidOptionError` if the rows lack the primary key, or if several rows can have the same key.
    """
    selected, meta = queryset._fields, queryset.model._meta  # noqa: SLF001 - Django has no public way to ask
    if selected is None:
        return attrgetter("pk")
    names = selected or [*queryset.query.extra_select, *(field.attname for field in meta.concrete_fields)]
    key = next((name for name in names if name in ("pk", meta.pk.name, meta.pk.attname)), None)
    if key is None or any(_has_many_values(queryset.model, path) for path in queryset.query.values_select):
        expected = "a QuerySet whose `values()` include the primary key and no to-many relation"
        raise InvalidOptionError("items", "QuerySet", expected, hint='For example, use `values_list("pk", "email")`.')
    shape = queryset._iterable_class.__name__  # noqa: SLF001
    if shape == "FlatValuesListIterable":
        return lambda row: row
    return itemgetter(key if shape == "ValuesIterable" else names.index(key))


def _has_many_values(model: Any, path: str) -> bool:
    """Return whether a lookup follows a to-many relation, so that several rows can have the same primary key."""
    name, _, rest = path.partition("__")
    relation = next((field for field in model._meta.get_fields() if field.name == name and field.is_relation), None)  # noqa: SLF001
    if relation is None:
        return False
    return bool(relation.one_to_many or relation.many_to_many or _has_many_values(relation.related_model, rest))
