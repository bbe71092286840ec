"""The positions of `Context.iterate` in a sequence or a Django QuerySet. No I/O."""

import hashlib
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from operator import attrgetter, itemgetter
from typing import Any, Final

from echomq.errors import InvalidOptionError
from echomq.tasks.serialization.steps import fingerprint
from echomq.tasks.serialization.tags import TypeRegistry

__all__ = ["check_iterable", "next_page", "pk_reader", "resume_sequence"]

_PAGE_SIZE: Final = 500


def check_iterable(items: Any) -> None:
    """Raise `InvalidOptionError` unless an iteration over `items` can be resumed. Does not import Django."""
    if isinstance(items, Sequence):
        return
    if not (hasattr(items, "order_by") and hasattr(items, "query")):
        raise InvalidOptionError("items", type(items).__name__, "a list, a tuple, a range or a Django QuerySet")
    query = items.query
    is_reordered = not query.standard_ordering or query.order_by not in ((), ("pk",), ("id",))
    if is_reordered or query.is_sliced or query.combinator:
        expected = "a QuerySet without an ordering, a slice or a union"
        raise InvalidOptionError("items", "QuerySet", expected, hint="It is read in the order of its primary key.")
    pk_reader(items)


def pk_reader(queryset: Any) -> Callable[[Any], object]:
    """Return a function that reads the primary key of a row, or raise `InvalidOptionError` if that is no position."""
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
