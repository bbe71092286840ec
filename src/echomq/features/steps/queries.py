"""Inspects and derives Django QuerySets for `Context.iterate`. No I/O, and Django is only imported for a QuerySet."""

# Django has no public way to ask what a QuerySet selects, or how it sorts.
# ruff: noqa: SLF001

import re
import sys
from collections.abc import Callable, Sequence
from operator import attrgetter, itemgetter
from typing import Any, Final

from echomq.features.steps.identity import InvalidItemsError

_OVER: Final = re.compile(r"\bover\b", re.IGNORECASE)


def model_label(queryset: Any) -> str:
    """Return the name of the model, such as `shop.Order`."""
    return str(queryset.model._meta.label)


def list_ordering(queryset: Any) -> tuple[Any, ...]:
    """Return the terms by which the rows are sorted, whether they come from `order_by` or from the model."""
    query = queryset.query
    return tuple(query.extra_order_by or query.order_by or queryset.model._meta.ordering) if queryset.ordered else ()


def is_in_key_order(queryset: Any) -> bool:
    """Return whether the order of the primary key is one in which a `for` loop could get the rows."""
    ordering = list_ordering(queryset)
    is_by_key = ordering in ((), ("pk",)) or (ordering == ("id",) and _key_field(queryset).name == "id")
    return is_by_key and queryset.query.standard_ordering and not queryset.query.distinct_fields


def has_growing_keys(queryset: Any) -> bool:
    """Return whether the database gives each new row a greater primary key than the existing rows have."""
    return bool(_key_field(queryset).get_internal_type().endswith("AutoField"))


def _key_field(queryset: Any) -> Any:
    field = queryset.model._meta.pk
    while field.remote_field is not None and field.remote_field.parent_link:
        field = field.target_field
    return field


def may_repeat_rows(queryset: Any) -> bool:
    """Return whether a join can give several rows the same primary key."""
    fields = [join.join_field for join in queryset.query.alias_map.values() if join.join_type]
    return bool(queryset.query.extra_tables) or any(field.one_to_many or field.many_to_many for field in fields)


def list_windows(queryset: Any) -> list[str]:
    """Return the names of the selected values that depend on other rows, as a rank does."""
    query = queryset.query
    texts = {name: sql for name, (sql, _) in query.extra_select.items()}
    for name, annotation in query.annotation_select.items():
        parts = annotation.flatten() if hasattr(annotation, "flatten") else ()
        texts[name] = " ".join(f"{getattr(part, 'template', '')} {getattr(part, 'sql', '')}" for part in parts)
    return [name for name, text in texts.items() if _OVER.search(text)]


def select_keys(queryset: Any, *columns: str) -> Any:
    """Return a query with a tuple for each row, which starts with the primary key and these columns."""
    query = queryset.query
    # `distinct` and `GROUP BY` would merge rows that only differ in an annotation.
    kept = [*query.annotation_select, *query.extra_select] if may_repeat_rows(queryset) else []
    return queryset.values_list(*dict.fromkeys(["pk", *columns, *kept]))


class SortValues:
    """The values by which `Meta.ordering` sorts a row, which end with its primary key.

    Attributes:
        queryset: The rows, with an annotation for each value.
        columns: The names of those annotations.
    """

    def __init__(self, queryset: Any) -> None:
        queryset = queryset.order_by(*list_ordering(queryset), "pk")
        self._terms = [term for term, _ in queryset.query.get_compiler(queryset.db)._order_by_pairs()]
        self.columns = [f"echomq_sort_{index}" for index in range(len(self._terms))]
        values = {name: term.expression for name, term in zip(self.columns, self._terms, strict=True)}
        self.queryset = queryset.annotate(**values)

    @property
    def are_stable(self) -> bool:
        """Whether the values are neither random nor changed by every `save`."""
        parts = [part for name in self.columns for part in self.queryset.query.annotations[name].flatten()]
        return not any(
            type(part).__name__ == "Random" or getattr(getattr(part, "target", None), "auto_now", False)
            for part in parts
        )

    def filter_after(self, values: Sequence[object]) -> Any:
        """Return the rows that come after a row with these values. The database compares, as it does to sort."""
        q = sys.modules["django.db"].models.Q
        is_null_largest = sys.modules["django.db"].connections[self.queryset.db].features.nulls_order_largest
        after, equal = q(pk__in=[]), q()
        for name, term, value in zip(self.columns, self._terms, values, strict=True):
            is_null = q((f"{name}__isnull", True))
            is_null_last = term.nulls_last or (not term.nulls_first and is_null_largest != term.descending)
            if value is not None:
                later = q((f"{name}__{'lt' if term.descending else 'gt'}", value))
                after |= equal & ((later | is_null) if is_null_last else later)
            elif not is_null_last:
                after |= equal & q((f"{name}__isnull", False))
            equal &= is_null if value is None else q((name, value))
        return self.queryset.filter(after)


def pk_reader(queryset: Any) -> Callable[[Any], object]:
    """Return a function that reads the primary key of a row, whether that is a model, a dict, a tuple or a value.

    Raises `InvalidOptionError` if the rows lack the primary key, or if several rows can have the same key.
    """
    if queryset._fields is None:
        return attrgetter("pk")
    pk = queryset.model._meta.pk
    key = next((name for name in _list_columns(queryset) if name in ("pk", pk.name, pk.attname)), None)
    if key is None or any(_has_many_values(queryset.model, path) for path in queryset.query.values_select):
        expected = "a QuerySet whose `values()` include the primary key and no to-many relation"
        raise InvalidItemsError("items", "QuerySet", expected, hint='For example, use `values_list("pk", "email")`.')
    return column_reader(queryset, key)


def column_reader(queryset: Any, name: str) -> Callable[[Any], object]:
    """Return a function that reads a selected value from a row."""
    if queryset._fields is None:
        return attrgetter(name)
    shape = queryset._iterable_class.__name__
    if shape == "FlatValuesListIterable":
        return lambda row: row
    return itemgetter(name if shape == "ValuesIterable" else _list_columns(queryset).index(name))


def _list_columns(queryset: Any) -> list[str]:
    query, fields = queryset.query, queryset.model._meta.concrete_fields
    names = queryset._fields or [*query.extra_select, *(field.attname for field in fields)]
    return list(dict.fromkeys([*names, *query.annotation_select]))


def _has_many_values(model: Any, path: str) -> bool:
    """Return whether a lookup follows a to-many relation, so that several rows can have the same primary key."""
    name, _, rest = path.partition("__")
    relation = next((field for field in model._meta.get_fields() if field.name == name and field.is_relation), None)
    if relation is None:
        return False
    return bool(relation.one_to_many or relation.many_to_many or _has_many_values(relation.related_model, rest))
