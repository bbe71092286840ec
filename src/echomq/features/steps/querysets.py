"""Makes `Context.iterate` yield the rows of a QuerySet as a `for` loop would, but a page at a time. No I/O.

If the rows come in the order of their primary key, and that key is auto-incremented or has too many values to load,
each page follows the last key. For any other QuerySet, an attempt first reads all primary keys, and then the rows of
500 keys at a time. The progress is stored as in `iteration.py`. A QuerySet in the order of its `Meta.ordering` may have
too many keys to store, and then stores the values by which the last finished row was sorted.

A `for` loop does not see the rows that are added while it runs. An iteration therefore stores its *extent*, which tells
later attempts what rows it has begun with: the greatest primary key, or a short hash of each key if keys do not grow.
"""

import hashlib
from collections import Counter, defaultdict, deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from itertools import batched
from typing import Any, Final

from echomq.engine.tasks.context import Loop
from echomq.features.steps.identity import InvalidItemsError
from echomq.features.steps.iteration import (
    BY_SORT_VALUES,
    HASH_BYTES,
    KEYED,
    MAX_KEYED_ITEMS,
    NO_POSITION,
    OTHER_ORDER,
    START_AGAIN,
    ByKey,
    ByPosition,
    PagedIteration,
    Selection,
    hash_keys,
    start_of,
)
from echomq.features.steps.queries import (
    SortValues,
    column_reader,
    has_growing_keys,
    is_in_key_order,
    list_ordering,
    list_windows,
    may_repeat_rows,
    model_label,
    pk_reader,
    select_keys,
)
from echomq.features.steps.replay import Replay
from echomq.protocol.steps.records import MIN_STEP_BYTES, NewRecord, Record, RecordKind

_Plan = Generator[Any, Any, PagedIteration]
"""Yields QuerySets, is sent their rows, and returns the iteration."""

_PAGE_SIZE: Final = 500
_MAX_EXTENT_KEYS: Final = 10_000
_MAX_LOADED_KEYS: Final = 100_000
_EXTENT_SUFFIX: Final = "\textent"


class _Extent:
    """The rows that a loop has begun with.

    The record's value is a line with the loop's name and model, followed by the greatest key or the hashes. A loop
    takes over the emptied record of an earlier loop, so that a job with many loops does not run out of records.
    """

    def __init__(self, loop: Loop, replay: Replay) -> None:
        self._header = f"{loop.name}\t{model_label(loop.items)}\n".encode()
        self._is_bound = has_growing_keys(loop.items)
        records = [step for step in list(replay.steps.values()) if step.name.endswith(_EXTENT_SUFFIX)]
        own = next((step for step in records if step.value.startswith(self._header)), None)
        # Concurrent loops could take the same record.
        emptied = (step.name for step in records if not (step.value or replay.is_concurrent))
        self._name = own.name if own else next(emptied, loop.name + _EXTENT_SUFFIX)
        self._value = own.value.removeprefix(self._header) if own else b""

    @property
    def record(self) -> NewRecord | None:
        """The record to store. None if there are no rows, or too many keys that do not grow."""
        value = self._header + self._value
        return NewRecord(self._name, RecordKind.KEYS, value, is_progress=False) if self._value else None

    def limit_query(self, queryset: Any) -> Generator[Any, Any, Any]:
        """Return the QuerySet without later rows, if their keys show which rows those are."""
        if not self._is_bound:
            return queryset
        if not self._value:
            table = queryset.model._base_manager.using(queryset.db)  # noqa: SLF001 - a documented attribute
            greatest = yield table.order_by("-pk").values_list("pk", flat=True)[:1]
            self._value = b"%d" % (greatest[0] if greatest else 0)
        return queryset.filter(pk__lte=int(self._value))

    def limit_rows(self, rows: list[Any], pks: Iterable[object]) -> list[Any]:
        """Return the rows without the later rows that `limit_query` has let through."""
        if self._is_bound or (not self._value and len(rows) > _MAX_EXTENT_KEYS):
            return rows
        hashes = [hashlib.blake2b(str(pk).encode(), digest_size=4).digest() for pk in pks]
        self._value = self._value or b"".join(hashes)
        known = set(map(bytes, batched(self._value, 4, strict=False)))
        return [row for row, hashed in zip(rows, hashes, strict=True) if hashed in known]


class _Pages:
    """Reads the rows with the primary keys `pks[index]`. Rows that no longer match the QuerySet are left out."""

    def __init__(self, queryset: Any, pks: Sequence[object], indexes: Iterable[int]) -> None:
        self._pks = pks
        self._pages = deque(batched(indexes, _PAGE_SIZE, strict=False))
        self._repeats: dict[int, int] = {}  # By index, how many earlier rows have the same key.
        counts = Counter[object]()
        for index, pk in enumerate(pks if _has_duplicates(pks) else ()):
            self._repeats[index] = counts[pk]
            counts[pk] += 1
        # Rows with the same key can differ in their annotations, and must come in the same order for every page.
        ties = list(queryset.query.annotation_select) if self._repeats else []
        self._queryset = queryset.order_by(*list_ordering(queryset), *ties) if ties else queryset

    def next_query(self) -> Any:
        return self._queryset.filter(pk__in=[self._pks[index] for index in self._pages[0]]) if self._pages else None

    def match(self, rows: Sequence[Any]) -> Iterator[tuple[Any, int]]:
        """Yield the rows of the last query in the order of `pks`, each with its index."""
        by_pk, read_pk = defaultdict(list), pk_reader(self._queryset)
        for row in rows:
            by_pk[read_pk(row)].append(row)
        for index in self._pages.popleft():
            if (repeat := self._repeats.get(index, 0)) < len(same := by_pk[self._pks[index]]):
                yield same[repeat], index


class _RowsByGrowingKey(ByPosition):
    """Iterates in the order of the primary key, without reading all keys first."""

    def query_to_count(self) -> Any:
        # A primary key does not say how many rows came before it.
        return None if self.total is None or self._last is None else self._rest()

    def next_query(self) -> Any:
        return None if self._has_ended else self._rest().order_by("pk")[:_PAGE_SIZE]

    def select(self, rows: Sequence[Any]) -> Selection:
        self._has_ended, read_pk = not rows, pk_reader(self.items)
        # Read the key before the loop's body runs, because Django clears it if the body deletes the row.
        return ((row, self._advance(read_pk(row))) for row in rows)

    def _rest(self) -> Any:
        return self.items if self._last is None else self.items.filter(pk__gt=self._last)


class _RowsByKey(ByKey):
    """Iterates over the rows with these keys, and stores a hash of each finished key."""

    def __init__(self, loop: Loop, pks: Sequence[object], replay: Replay) -> None:
        super().__init__(loop.name, loop.items, _hash_pks(pks), loop.total, replay)
        self._pks = pks
        self._pages = _Pages(self.items, pks, self._unfinished)

    def resume(self, cursor: Record) -> None:
        super().resume(cursor)
        self._pages = _Pages(self.items, self._pks, self._unfinished)

    def next_query(self) -> Any:
        return self._pages.next_query()

    def select(self, rows: Sequence[Any]) -> Selection:
        return ((row, self._advance(index)) for row, index in self._pages.match(rows))


class _RowsWithWindow(ByKey):
    """Iterates over rows that one query has read, because their windows depend on each other and are in their keys."""

    def resume(self, cursor: Record) -> None:
        super().resume(cursor)
        if len(self._hashes) - len(self._unfinished) < len(self._finished) // HASH_BYTES:
            raise self._replay.fail(
                self._name,
                "cannot resume: finished rows have left the QuerySet, or their `Window` has other values now. Restore"
                f" those rows, and retry the job. {START_AGAIN}. A loop that changes such rows has to store their keys"
                " with `ctx.step`, and iterate over those keys",
            )


class _RowsByPosition(PagedIteration):
    """Iterates over the unfinished rows with these keys, and stores the position of the last finished row."""

    def __init__(
        self, loop: Loop, start: bytes, pks: Sequence[object], positions: Sequence[object], replay: Replay
    ) -> None:
        super().__init__(loop.name, loop.items, loop.total, replay)
        self._start, self._positions = start, positions
        self._pages = _Pages(self.items, pks, range(len(pks)))
        self._codec = replay.codec(loop.name, Any)
        self._cursor = start
        self.set_remaining(len(pks))

    def resume(self, cursor: Record) -> None:
        super().resume(cursor)
        self._cursor = cursor.value

    def next_query(self) -> Any:
        return self._pages.next_query()

    def select(self, rows: Sequence[Any]) -> Selection:
        prefix = b"" if self._start == NO_POSITION else self._start
        for row, index in self._pages.match(rows):
            self.count += 1
            position, *following = self._positions[index : index + 2]
            if following != [position]:  # Rows with the same key finish together.
                self._cursor = prefix + self._replay.encode(self._name, self._codec, position)
            yield row, NewRecord(self._name, RecordKind.CURSOR, self._cursor)


def plan_queryset(loop: Loop, cursor: Record | None, replay: Replay) -> _Plan:
    """Return the iteration over a QuerySet. A loop that has begun continues in the way that its cursor shows."""
    extent = _Extent(loop, replay)
    iteration = yield from _Planner(loop, cursor, extent, replay).plan()
    iteration.extent = extent.record
    return iteration


class _Planner:
    """Reads the keys of a QuerySet as far as is needed to choose its iteration."""

    def __init__(self, loop: Loop, cursor: Record | None, extent: _Extent, replay: Replay) -> None:
        self._loop, self._cursor, self._extent, self._replay = loop, cursor, extent, replay
        self._start = None if cursor is None else start_of(cursor)

    def plan(self) -> _Plan:
        loop, start = self._loop, self._start
        queryset = yield from self._extent.limit_query(loop.items)
        query = queryset.query
        if query.where.contains_over_clause or list_windows(queryset):
            return (yield from self._plan_window(queryset))
        if start == BY_SORT_VALUES:
            return (yield from self._plan_sort_values(queryset))
        # A loop that has begun in the order of the primary key keeps that order, whatever `Meta.ordering` says.
        keeps_key_order = start == NO_POSITION and query.standard_ordering and query.order_by in ((), ("id",))
        if keeps_key_order or (start != KEYED and is_in_key_order(queryset)):
            return (yield from self._plan_key_order(queryset))
        pks = yield from _read_keys(queryset if start else queryset[: MAX_KEYED_ITEMS + 1])
        if start or (len(pks) <= MAX_KEYED_ITEMS and (query.order_by or self._has_room_for(len(pks)))):
            return _RowsByKey(loop, self._extent.limit_rows(pks, pks), self._replay)
        return (yield from self._plan_sort_values(queryset))

    def _has_room_for(self, count: int) -> bool:
        """Return whether the hashes of keys fit beside the job's results. Larger results imply a raised limit."""
        stored = sum(len(step.value) for step in list(self._replay.steps.values()))
        return not stored <= MIN_STEP_BYTES < stored + count * HASH_BYTES

    def _plan_key_order(self, queryset: Any) -> _Plan:
        loop, replay = self._loop, self._replay
        if has_growing_keys(queryset) and not may_repeat_rows(queryset):
            return _RowsByGrowingKey(loop.name, queryset, loop.total, replay)
        if self._start == NO_POSITION:
            queryset = queryset.filter(pk__gt=self._decode_position(b""))
        by_key, may_repeat = queryset.order_by("pk"), may_repeat_rows(queryset)
        pks = yield from _read_keys(by_key if may_repeat else by_key[: _MAX_LOADED_KEYS + 1])
        if len(pks) > _MAX_LOADED_KEYS and not may_repeat:
            # The bound leaves out later rows if keys grow with time, as those of UUID version 7 do.
            greatest = (yield from _read_keys(by_key.reverse()[:1])) or pks
            return _RowsByGrowingKey(loop.name, queryset.filter(pk__lte=greatest[-1]), loop.total, replay)
        pks = self._extent.limit_rows(pks, pks)
        # A position cannot tell the rows with the same key apart.
        if self._start is None and len(pks) <= MAX_KEYED_ITEMS and _has_duplicates(pks):
            return _RowsByKey(loop, pks, replay)
        return _RowsByPosition(loop, NO_POSITION, pks, pks, replay)

    def _plan_sort_values(self, queryset: Any) -> _Plan:
        loop, query = self._loop, queryset.query
        if query.order_by or query.extra_order_by or query.distinct_fields:
            raise _refuse_size() if self._start is None else self._replay.fail(loop.name, OTHER_ORDER)
        sort, ordering = SortValues(queryset), f"{list_ordering(queryset)} {query.standard_ordering}"
        if not sort.are_stable:
            raise _refuse_size()
        last: list[object] = []
        if self._start is not None:
            stored_ordering, *last = self._decode_position(BY_SORT_VALUES)
            if stored_ordering != ordering:
                raise self._replay.fail(loop.name, OTHER_ORDER)
        rows = yield select_keys(sort.filter_after(last[1:]) if last else sort.queryset, *sort.columns)
        rows = self._extent.limit_rows(rows, (row[0] for row in rows))
        pks = [row[0] for row in rows]
        if _has_duplicates(pks):
            raise _refuse_size()
        if last and last[0] in pks:
            problem = "cannot resume: it changes the fields of `Meta.ordering`, so finished rows would come again"
            raise self._replay.fail(loop.name, f'{problem}. Use `order_by("pk")`, and rerun the job from this step')
        for index, row in enumerate(rows):  # In place, because there may be millions.
            rows[index] = (ordering, *row[: len(sort.columns) + 1])
        return _RowsByPosition(loop, BY_SORT_VALUES, pks, rows, self._replay)

    def _plan_window(self, queryset: Any) -> _Plan:
        loop, read_pk = self._loop, pk_reader(queryset)
        rows = yield queryset[: MAX_KEYED_ITEMS + 1]
        if len(rows) > MAX_KEYED_ITEMS:
            expected = f"a QuerySet of at most {MAX_KEYED_ITEMS:,} rows, if it has a `Window`"
            raise InvalidItemsError("items", "QuerySet", expected, hint="Pass `queryset.iterator()` instead.")
        pks = [*map(read_pk, rows)]
        if added := set(pks).difference(self._extent.limit_rows(pks, pks)):
            rows = yield queryset.exclude(pk__in=added)
        # A window that filters the rows, as for the latest order of each customer, shows its changes in their keys.
        names = [] if queryset.query.where.contains_over_clause else list_windows(queryset)
        readers = [column_reader(queryset, name) for name in names]
        keys = [(read_pk(row), *(str(read(row)) for read in readers)) if readers else read_pk(row) for row in rows]
        return _RowsWithWindow(loop.name, tuple(rows), _hash_pks(keys), loop.total, self._replay)

    def _decode_position(self, prefix: bytes) -> Any:
        assert self._cursor is not None
        name, replay = self._loop.name, self._replay
        return replay.decode(name, replay.codec(name, Any), self._cursor.value.removeprefix(prefix))


def _read_keys(queryset: Any) -> Generator[Any, Any, list[Any]]:
    return [row[0] for row in (yield select_keys(queryset))]


def _has_duplicates(pks: Sequence[object]) -> bool:
    return len(set(pks)) < len(pks)


def _hash_pks(pks: Sequence[object]) -> list[bytes]:
    # `str` only affects the types that `hash_keys` has no format for, such as a time or a custom field's class.
    return hash_keys(pks, lambda pk: pk) or hash_keys(pks, str) or []


def _refuse_size() -> InvalidItemsError:
    expected = (
        f"a QuerySet of at most {MAX_KEYED_ITEMS:,} rows, if it has an `order_by`, or if its `Meta.ordering` is random,"
        " has an `auto_now` field or meets a to-many join"
    )
    return InvalidItemsError("items", "QuerySet", expected, hint='Use `order_by("pk")`, or pass `queryset.iterator()`.')
