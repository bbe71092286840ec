"""The positions of `Context.iterate` in a sequence or a Django QuerySet. No I/O."""

import hashlib
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, Final

from echomq.errors import InvalidOptionError
from echomq.tasks.serialization.steps import fingerprint
from echomq.tasks.serialization.tags import TypeRegistry

__all__ = ["check_iterable", "next_page", "resume_sequence"]

_PAGE_SIZE: Final = 500


def check_iterable(items: Any) -> None:
    """Raise `InvalidOptionError` unless an iteration over `items` can be resumed. Does not import Django."""
    if isinstance(items, Sequence):
        return
    if not (hasattr(items, "order_by") and hasattr(items, "query")):
        raise InvalidOptionError("items", type(items).__name__, "a list, a tuple, a range or a Django QuerySet")
    query = items.query
    is_reordered = not query.standard_ordering or query.order_by not in ((), ("pk",), ("id",))
    if is_reordered or query.is_sliced or query.combinator or query.values_select or not query.default_cols:
        hint = "It is read in the order of its primary key. To load fewer columns, use `only()`."
        expected = "a QuerySet without an ordering, a slice, a union or `values()`"
        raise InvalidOptionError("items", type(items).__name__, expected, hint=hint)


def next_page(queryset: Any, last_pk: object) -> Any:
    """Return the query for the rows after a primary key. Unlike an offset, it is not affected by deleted rows."""
    remaining = queryset if last_pk is None else queryset.filter(pk__gt=last_pk)
    return remaining.order_by("pk")[:_PAGE_SIZE]


def resume_sequence(items: Sequence[Any], position: object, types: TypeRegistry) -> Iterator[tuple[Any, object]]:
    """Yield the items after `position`, each with the position that follows it.

    A position includes a digest of the items before it. If those have changed, an index could skip an item, so the
    iteration starts again.
    """

    def walk() -> Iterator[tuple[Any, object]]:
        digest = hashlib.sha256()
        for count, item in enumerate(snapshot, start=1):
            digest.update(hashlib.sha256(fingerprint(item, types)).digest())
            yield item, [count, digest.hexdigest()[:24]]

    snapshot = items if isinstance(items, range) else tuple(items)  # The loop may change a list.
    remaining = walk()
    match position:
        case [int(count), str()] if any(reached == position for _, reached in islice(remaining, count - 1, count)):
            return remaining
        case _:
            return walk()
