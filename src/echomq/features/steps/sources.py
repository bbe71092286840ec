"""Checks the items of `Context.iterate`, and chooses the iteration that can resume them. No I/O."""

from collections.abc import AsyncIterable, Generator, Iterable, Sequence
from typing import Any

from echomq.engine.tasks.context import Loop
from echomq.features.steps.identity import InvalidItemsError, format_content, format_key
from echomq.features.steps.iteration import (
    MAX_KEYED_ITEMS,
    NO_DIGEST,
    ByKey,
    ByPosition,
    PagedIteration,
    StreamIteration,
    hash_keys,
    is_queryset,
    start_of,
)
from echomq.features.steps.queries import pk_reader
from echomq.features.steps.querysets import plan_queryset
from echomq.features.steps.replay import Replay
from echomq.protocol.steps.records import Record


def plan_iteration(
    loop: Loop, cursor: Record | None, replay: Replay
) -> Generator[Any, Any, PagedIteration | StreamIteration]:
    """Return the iteration over items that have passed `check_iterable`. `cursor` is that of an earlier attempt.

    The caller sends back the rows of each QuerySet that this yields.
    """
    name, items, key, total = loop.name, loop.items, loop.key, loop.total
    if is_queryset(items):
        return (yield from plan_queryset(loop, cursor, replay))
    # A loop that has begun as a stream stays one, even if a deploy has put its items in a list.
    may_change_kind = cursor is None or start_of(cursor) != NO_DIGEST
    if isinstance(items, range) and key is None and may_change_kind:
        return ByPosition(name, items, total, replay)
    if isinstance(items, Sequence) and len(items) <= MAX_KEYED_ITEMS:
        items = tuple(items)  # A copy, because the loop's body may change a list.
        if may_change_kind and (hashes := hash_keys(items, key)) is not None:
            return ByKey(name, items, hashes, total, replay)
    return StreamIteration(name, items, key, total, replay)


def check_iterable(loop: Loop) -> None:
    """Raise `InvalidOptionError` unless an iteration over the items can be resumed. Reads no item."""
    items, kind = loop.items, type(loop.items).__name__
    if is_queryset(items):
        if items.query.is_sliced or items.query.combinator or loop.key is not None:
            expected = "a QuerySet without a slice, a union or `key`"
            raise InvalidItemsError("items", kind, expected, hint="Pass `list(queryset)` instead.")
        pk_reader(items)
    elif isinstance(items, set | frozenset):
        raise InvalidItemsError("items", kind, "in the same order in every process", hint="Pass `sorted(items)`.")
    elif not (isinstance(items, Iterable) or hasattr(items, "__getitem__")):
        if not isinstance(items, AsyncIterable):
            raise InvalidItemsError("items", kind, "iterable")
        if not loop.is_async:
            raise InvalidItemsError("items", kind, "a synchronous iterable", hint="Use `async for` and `aiterate`.")


def check_item(item: object, loop: Loop) -> None:
    """Raise `InvalidOptionError` if an iteration could not identify an item."""
    if not (is_queryset(loop.items) or (isinstance(loop.items, Sequence) and format_key(item, loop.key))):
        format_content(item, loop.key)
