"""Undo the changes that `__post_init__` makes to stored fields while a value is decoded.

Decoding a dataclass runs its `__post_init__` again, possibly hours later and on another machine. For example, if that
method stores a file's size in a field, and the file has grown since, the task would receive a size that the caller
never sent. The method still has to run, because it may check the fields or set attributes that are not stored.

Neither msgspec nor pydantic reveals the fields before that method runs. The functions here therefore compare the
decoded value with the stored data, and convert again whatever differs. In this module, `stored` is that data, decoded
without an annotation.
"""

import sys
import typing
from collections.abc import Callable, Iterator
from dataclasses import fields, is_dataclass
from functools import lru_cache
from typing import Any, Final

import msgspec
from msgspec import inspect as info

from echomq.serialization.codecs import SCALAR_TYPES, encode, reraise_if_from_signal_handler
from echomq.serialization.hints import to_hint, walk_types
from echomq.serialization.models import is_pydantic_model, is_pydantic_validator, to_json

Convert = Callable[[object, Any], Any]
"""Converts stored data to an annotation, and restores the fields of the records in the result."""

_COLLECTIONS: Final = (list, tuple, set, frozenset)


def has_post_init(cls: Any) -> bool:
    """Return whether a record class has code that runs after its fields are set, and so could change them."""
    if hasattr(cls, "__post_init__") or hasattr(cls, "__attrs_post_init__"):
        return True
    has_model_hook = getattr(cls, "__pydantic_post_init__", None) or getattr(cls, "__pydantic_custom_init__", False)
    return bool(has_model_hook) or "after" in _model_validator_modes(cls)


def copy_containers(stored: Any) -> Any:
    """Copy stored data. msgspec puts an untyped dict or list into a record as is, where `__post_init__` can edit it."""
    if type(stored) is dict:
        return {key: copy_containers(item) for key, item in stored.items()}
    return type(stored)(map(copy_containers, stored)) if type(stored) in _COLLECTIONS else stored


def _is_unchanged(value: object, stored: object) -> bool:
    """Return whether a value would be stored in the same way again.

    This is not `==`, so that a `__post_init__` may still convert a field, such as from a `str` to a `Path`.
    """
    try:
        return encode("json", value) == encode("json", stored)
    except Exception as error:  # A registered type, for example, has no plain form.
        reraise_if_from_signal_handler(error)
        return False


def _set_field(record: object, name: str, value: object) -> None:
    """Assign a field, even if the record is frozen or validates assignments."""
    setter = msgspec.structs.force_setattr if isinstance(record, msgspec.Struct) else object.__setattr__
    setter(record, name, value)  # type: ignore[arg-type]


# Dataclasses, attrs classes and structs, which msgspec decodes


def find_type_to_restore(hint: Any) -> info.Type | None:
    """Return msgspec's description of an annotation, or None if no record in the annotation has a `__post_init__`."""
    try:
        return _find_type_to_restore(hint)
    except TypeError:  # The metadata of an `Annotated` need not be hashable.
        return _find_type_to_restore.__wrapped__(hint)


@lru_cache(maxsize=1024)
def _find_type_to_restore(hint: Any) -> info.Type | None:
    root = info.type_info(hint)
    records = (part for part in walk_types(root) if isinstance(part, info.DataclassType | info.StructType))
    return root if any(has_post_init(_class_of(record)) for record in records) else None


def restore_fields(value: Any, stored: Any, part: info.Type, convert: Convert) -> Any:
    """Return `value`, which was just decoded from `stored` as the type `part`, with the stored field values."""
    if _is_unchanged(value, stored):
        return value

    def read(item: object, item_type: info.Type) -> Any:
        return convert(item, to_hint(item_type))

    if isinstance(part, info.Metadata):
        return restore_fields(value, stored, part.type, convert)
    if isinstance(part, info.UnionType):  # The members have distinct stored forms, so only one of them has any effect.
        for member in part.types:
            value = restore_fields(value, stored, member, convert)
        return value
    if not isinstance(part, info.DataclassType | info.StructType):
        return _rebuild_container(value, stored, part, read)
    # If the record's class is registered, `stored` is already an instance, whose fields have been restored.
    if type(value) is _class_of(part) and value is not stored:
        for field, item in _stored_fields(part, stored):
            # A `Raw` field holds bytes that `stored` no longer has.
            if not (isinstance(field.type, info.RawType) or _is_unchanged(getattr(value, field.name), item)):
                _set_field(value, field.name, read(item, field.type))
    return value


def _rebuild_container(value: Any, stored: Any, part: info.Type, read: Callable[[object, info.Type], Any]) -> Any:
    """Convert each item of a container again. Return `value` itself if `part` is not that kind of container."""
    is_array, is_map = isinstance(stored, _COLLECTIONS), isinstance(stored, dict)
    match part:
        case info.TypedDictType() if is_map:
            return {field.name: read(item, field.type) for field, item in _stored_fields(part, stored)}
        case info.DictType() if is_map:
            return {key: read(item, part.value_type) for key, item in zip(value, stored.values(), strict=True)}
        case info.NamedTupleType() if is_array:
            items = {field.name: read(item, field.type) for field, item in _stored_fields(part, stored)}
            return value._replace(**items)
        case info.TupleType() if is_array:
            return tuple(map(read, stored, part.item_types))
        case info.CollectionType() if is_array:
            return type(value)(read(item, part.item_type) for item in stored)
    return value


def _class_of(record: info.DataclassType | info.StructType) -> Any:
    return typing.get_origin(record.cls) or record.cls


def _stored_fields(record: Any, stored: Any) -> Iterator[tuple[info.Field, object]]:
    """Pair the fields of a record type with their stored values. A job that is older than a field has no value."""
    if isinstance(stored, dict):
        return ((field, stored[field.encode_name]) for field in record.fields if field.encode_name in stored)
    has_tag = getattr(record, "tag", None) is not None
    return zip(record.fields, list(stored)[1:] if has_tag else stored, strict=False)


# Pydantic models, and the dataclasses inside them, which pydantic decodes


def restore_model_fields(value: Any, stored: Any, config: Any = None) -> None:
    """Give the models and dataclasses in `value`, which pydantic has just decoded, their stored field values.

    `config` is the configuration of the nearest enclosing model, which also applies to a dataclass inside the model.
    """
    cls: Any = type(value)
    if is_pydantic_model(cls) or is_dataclass(cls):
        config = getattr(cls, "model_config", config)
        stored = {"root": stored} if getattr(cls, "__pydantic_root_model__", False) else stored
        for name, keys, annotation in _fields_without_validator(cls) if isinstance(stored, dict) else ():
            if (key := next((key for key in keys if key in stored), None)) is None:
                continue
            if has_post_init(cls) and not _is_unchanged(getattr(value, name), stored[key]):
                _set_field(value, name, _validate_field(stored[key], annotation, config))
            restore_model_fields(getattr(value, name), stored[key], config)
    elif isinstance(value, dict) and isinstance(stored, dict):
        restore_model_fields(list(value.values()), list(stored.values()), config)
    elif isinstance(value, list | tuple) and isinstance(stored, list | tuple) and len(value) == len(stored):
        for item, stored_item in zip(value, stored, strict=True):
            if type(item) not in SCALAR_TYPES:
                restore_model_fields(item, stored_item, config)


@lru_cache(maxsize=1024)
def _fields_without_validator(cls: Any) -> list[tuple[str, tuple[str, ...], Any]]:
    """Return the name, the possible stored names and the annotation of each field that no validator rewrites.

    A validator may clean up what a producer in another language has sent, so the validator's result has to stay.
    """
    if _model_validator_modes(cls) - {"after"}:  # The other modes rewrite the input for all fields.
        return []
    decorators = getattr(cls, "__pydantic_decorators__", None)
    validators = [*decorators.field_validators.values(), *decorators.validators.values()] if decorators else []
    validated = {name for validator in validators for name in validator.info.fields}
    if is_pydantic_model(cls):
        found = [
            (name, (field.serialization_alias or name, name), field.rebuild_annotation())
            for name, field in cls.model_fields.items()
        ]
    else:
        hints = typing.get_type_hints(cls, include_extras=True)
        found = [(field.name, (field.name, field.name), hints[field.name]) for field in fields(cls)]
    return [
        (name, keys, annotation)
        for name, keys, annotation in found
        if validated.isdisjoint((name, "*")) and not _mentions_validator(annotation)
    ]


def _mentions_validator(annotation: Any) -> bool:
    return is_pydantic_validator(annotation) or any(map(_mentions_validator, typing.get_args(annotation)))


def _model_validator_modes(cls: Any) -> set[str]:
    decorators = getattr(cls, "__pydantic_decorators__", None)
    return {validator.info.mode for validator in decorators.model_validators.values()} if decorators else set()


def _validate_field(stored: object, annotation: Any, config: Any) -> object:
    # An adapter refuses a configuration if the annotation is itself a model, but accepts one for a list of models.
    adapter = sys.modules["pydantic"].TypeAdapter(list[annotation], config=config)
    text = to_json([stored])
    [value] = adapter.validate_python([stored], strict=False) if text is None else adapter.validate_json(text)
    return value
