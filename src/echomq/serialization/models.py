"""Convert pydantic models to and from their fields. Pydantic is detected by duck typing and never imported.

A model remembers which fields were set explicitly, and code such as `model_dump(exclude_unset=True)` depends on that.
Unset fields are therefore left out when a model is serialized as a task's argument or result, and get their defaults
again when the model is loaded. If that would not restore the value, as with `default_factory=uuid4`, the field is
stored anyway. Its path is then listed in `ModelFields.unset`, so that loading can mark the field as unset again.
"""

import operator
import sys
import typing
from collections.abc import Callable, Sequence
from copy import copy
from datetime import time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import starmap
from types import NoneType, UnionType
from typing import Any, Final, Literal, NamedTuple
from uuid import UUID

import msgspec

from echomq._utils.clock import RealClasses
from echomq.serialization.codecs import (
    SCALAR_TYPES,
    InvalidValueError,
    UnknownNameError,
    reraise_if_from_signal_handler,
)
from echomq.serialization.columns import Column, group_by_class

get_fields_set: Final = operator.attrgetter("__pydantic_fields_set__")
"""Returns the `model_fields_set` of a model, without a call of Python code."""

# The base classes behind `Field(gt=0)`, `PositiveInt` and similar constraints.
_CONSTRAINT_BASES: Final = {("annotated_types", "BaseMetadata"), ("annotated_types", "GroupedMetadata")}
# Pydantic's errors for data that another release of the application may accept, such as a new member of an enum.
_UNKNOWN_NAME_ERRORS: Final = frozenset({"enum", "literal_error", "extra_forbidden", "missing", "union_tag_invalid"})
_DUMP_OPTIONS: Final = {"round_trip": True, "exclude_unset": True, "warnings": False}
_CONTAINER_ORIGINS: Final = (list, tuple, set, frozenset, dict, typing.Union, UnionType)
_LEAF_CLASSES: Final = (NoneType, str, int, float, bytes, Enum, UUID, Decimal, RealClasses.date, time, timedelta)


class ModelFields(dict[str, Any]):
    """The fields of a model. `unset` holds the paths of those that must not count as explicitly set."""

    def __init__(self, fields: dict[str, Any], unset: Sequence[Sequence[Any]]) -> None:
        self.update(fields)
        self.unset = unset


class ObjectFields:
    """The fields of a model that have to be validated as Python objects, because JSON would change their classes."""

    def __init__(self, fields: object) -> None:
        self.fields = fields


def is_pydantic_model(cls: object) -> bool:
    """Return whether `cls` is a pydantic model class."""
    return isinstance(cls, type) and hasattr(cls, "__pydantic_validator__") and hasattr(cls, "model_validate_json")


def is_pydantic_constraint(metadata: object) -> bool:
    """Return whether `Annotated` metadata is a constraint or validator that only pydantic would enforce."""
    bases = {(cls.__module__, cls.__name__) for cls in type(metadata).__mro__}
    if ("pydantic.fields", "FieldInfo") in bases:
        return bool(getattr(metadata, "metadata", None))
    return is_pydantic_validator(metadata) or not bases.isdisjoint(_CONSTRAINT_BASES)


def is_pydantic_validator(metadata: object) -> bool:
    """Return whether `Annotated` metadata is a validator, such as `AfterValidator(str.lower)`."""
    return type(metadata).__module__ == "pydantic.functional_validators"


def dump_model(model: Any, mode: Literal["json", "python"]) -> object:
    """Return a model's fields, either as JSON values or as the Python objects that it holds."""
    unset: list[list[Any]] = []
    fields = dump_set_fields(_mark_unset_to_store(model, [], unset), mode)
    return ModelFields(fields, unset) if unset and isinstance(fields, dict) else fields


def dump_models(models: Sequence[Any]) -> list[object]:
    """Like `dump_model` in the mode "json" for each of some models of one class, but with one call of pydantic."""
    cls: Any = type(models[0])
    if (adapter := find_list_adapter(cls)) is None:
        return [dump_model(model, "json") for model in models]
    if not _may_have_unset(cls, models):
        return dump_list(adapter, models)
    unset: list[list[list[Any]]] = [[] for _ in models]
    dumped = dump_list(
        adapter, [_mark_unset_to_store(model, [], paths) for model, paths in zip(models, unset, strict=True)]
    )
    return [
        ModelFields(fields, paths) if paths and isinstance(fields, dict) else fields
        for fields, paths in zip(dumped, unset, strict=True)
    ]


def dump_set_fields(model: Any, mode: Literal["json", "python"]) -> object:
    """Like `dump_model`, but leave out every field that is unset."""
    # A model's JSON form uses its aliases. But an alias may apply only to writing or only to reading, so the fallback
    # mode, "python", uses the field names if pydantic can read those.
    cls: Any = type(model)
    return model.model_dump(mode=mode, by_alias=mode == "json" or not _by_name(cls), **_DUMP_OPTIONS)


def dump_list(adapter: Any, models: Sequence[Any]) -> list[object]:
    """Like `dump_set_fields` in the mode "json" for each model, given the result of `find_list_adapter`."""
    dumped: list[object] = adapter.dump_python(list(models), mode="json", by_alias=True, **_DUMP_OPTIONS)
    return dumped


def find_list_adapter(cls: Any) -> Any:
    """Return pydantic's adapter for a list of models, or None if that would bypass a method that `cls` overrides."""
    return _build_list_adapter(cls, cls.__pydantic_validator__)  # `model_rebuild` replaces the validator.


@lru_cache(maxsize=1024)
def _build_list_adapter(cls: Any, _validator: object) -> Any:
    is_standard = {cls.model_dump.__module__, cls.model_validate_json.__module__} == {"pydantic.main"}
    return sys.modules["pydantic"].TypeAdapter(list[cls]) if is_standard and cls.__pydantic_complete__ else None


def load_model(cls: Any, value: object, restore: Callable[[Any, object], None] | None = None) -> object:
    """Validate the result of `dump_model`, or raise `InvalidValueError` with pydantic's errors in one line.

    `restore` is called with the new model and `value`, while the model still counts every stored field as set.
    """
    # Strict models accept strings for dates and similar types only when they parse JSON.
    text, value = (None, value.fields) if isinstance(value, ObjectFields) else (to_json(value), value)
    try:
        if text is None:
            model = cls.model_validate(value, strict=False, **_by_name(cls))
        else:
            model = cls.model_validate_json(text, **_by_name(cls))
    except ValueError as error:
        if not callable(list_errors := getattr(error, "errors", None)):
            raise InvalidValueError(f"{cls.__name__}: {error}") from None
        errors = list_errors()
        details = "; ".join(f"{'.'.join(map(str, item['loc'])) or 'model'}: {item['msg']}" for item in errors)
        is_unknown = any(item["type"] in _UNKNOWN_NAME_ERRORS for item in errors)
        raise (UnknownNameError if is_unknown else InvalidValueError)(f"invalid {cls.__name__} ({details})") from None
    if restore is not None:
        restore(model, value)
    if isinstance(value, ModelFields):
        forget_unset(model, value)
    return model


def load_list(cls: Any, text: bytes) -> list[Any] | None:
    """Validate a JSON array of models with one call of pydantic. Return None if `load_model` has to do it.

    That includes invalid data, for which `load_model` gives the error.
    """
    if (adapter := find_list_adapter(cls)) is None:
        return None
    try:
        models: list[Any] = adapter.validate_json(text, **_by_name(cls))
    except ValueError as error:
        reraise_if_from_signal_handler(error)
        return None
    return models


def forget_unset(model: Any, fields: ModelFields) -> None:
    """Mark the fields that were only stored for their values as unset again."""
    for *parents, name in fields.unset:
        if not parents:
            model.__pydantic_fields_set__.discard(name)
        elif is_pydantic_model(type(owner := _follow(model, parents))):
            owner.model_fields_set.discard(name)


def to_jsonable(value: object) -> object:
    """Return pydantic's JSON form of a field value such as a URL."""
    return sys.modules["pydantic_core"].to_jsonable_python(value)


@lru_cache(maxsize=1024)
def _by_name(cls: Any) -> dict[str, bool]:
    """Return the option that accepts field names as well as aliases, which needs pydantic 2.11."""
    return {"by_name": True} if "by_name" in (cls.model_validate.__kwdefaults__ or ()) else {}


def to_json(value: object) -> bytes | None:
    """Return the value as JSON, or None if that would change it."""
    try:
        text = msgspec.json.encode(value)
    except TypeError:
        return None
    return text if msgspec.json.decode(text) == value else None


class _ScannedField(NamedTuple):
    """A field of a model class. `is_default` tells whether the field's default would restore a value."""

    name: str
    is_default: Callable[[object], object]
    may_have_models: bool


class _Scan(NamedTuple):
    """The fields of a model class. If all `required` fields are set, only the `usual` ones have to be scanned."""

    required: frozenset[str]
    usual: tuple[_ScannedField, ...]
    every: tuple[_ScannedField, ...]


def _mark_unset_to_store(value: Any, path: list[Any], unset: list[list[Any]]) -> Any:
    """Add the path of every unset field, in this model or a nested one, that cannot be left out, to `unset`.

    Returns the value, or else a copy in which those fields count as set, so that `exclude_unset` keeps them.
    """
    cls: Any = type(value)
    if (scan := _plan_scan(cls)) is None:
        return _mark_items(value, path, unset) if isinstance(value, list | tuple | dict) else value
    changed = {}
    items, fields_set = value.__dict__, value.__pydantic_fields_set__
    for name, is_default, may_have_models in scan.usual if scan.required <= fields_set else scan.every:
        if name not in fields_set:
            if name not in items or is_default(items[name]):
                continue
            unset.append([*path, name])
            changed[name] = items[name]
        if may_have_models and type(item := items.get(name)) not in SCALAR_TYPES:
            marked = _mark_unset_to_store(item, [*path, name], unset)
            if marked is not item:
                changed[name] = marked
    return value.model_copy(update=changed) if changed else value


def _mark_items(container: Any, path: list[Any], unset: list[list[Any]]) -> Any:
    is_dict = isinstance(container, dict)
    groups = group_by_class(list(container.values() if is_dict else container))
    if not any(starmap(_may_have_unset, groups.items())):
        return container
    known = len(unset)
    pairs = container.items() if is_dict else enumerate(container)
    marked = {key: _mark_unset_to_store(item, [*path, key], unset) for key, item in pairs}
    if len(unset) == known:
        return container
    if isinstance(container, tuple):
        return tuple.__new__(type(container), marked.values())
    copied = copy(container)
    for key, item in marked.items():
        copied[key] = item
    return copied


def _may_have_unset(cls: type, values: Column) -> bool:
    """Return whether `_mark_unset_to_store` has to look at some values of one class."""
    if (scan := _plan_scan(cls)) is None:
        return issubclass(cls, list | tuple | dict)
    return bool(scan.usual) or not all(map(scan.required.issubset, map(get_fields_set, values)))


@lru_cache(maxsize=1024)
def _plan_scan(cls: Any) -> _Scan | None:
    """Return None if the class is not a model."""
    if not is_pydantic_model(cls):
        return None
    fields = cls.model_fields.items()
    required = frozenset(name for name, field in fields if field.is_required())
    every = tuple(
        _ScannedField(name, _default_test(field), _may_have_models(field.annotation)) for name, field in fields
    )
    return _Scan(
        required, tuple(field for field in every if field.may_have_models or field.name not in required), every
    )


def _default_test(field: Any) -> Callable[[object], object]:
    # A literal may be the discriminator of a union, which pydantic needs in order to choose the model.
    if typing.get_origin(field.annotation) is Literal or field.default_factory not in (None, list, dict, set):
        return lambda _: False
    if field.default_factory is not None:
        return operator.not_
    default = field.default
    return lambda value: value is default or value == default


def _may_have_models(annotation: Any) -> bool:
    if typing.get_origin(annotation) is Literal or annotation is ...:
        return False
    if typing.get_origin(annotation) in _CONTAINER_ORIGINS and (arguments := typing.get_args(annotation)):
        return any(map(_may_have_models, arguments))
    return not (isinstance(annotation, type) and issubclass(annotation, _LEAF_CLASSES))


def _follow(value: Any, path: Sequence[Any]) -> Any:
    """Return the object at a path of field names, indexes and keys, or None if this release has no such field."""
    for step in path:
        if is_pydantic_model(type(value)):
            value = getattr(value, step) if step in type(value).model_fields else None
        elif isinstance(value, list | tuple | dict):
            value = value[step]
        else:
            return None
    return value
