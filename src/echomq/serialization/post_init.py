"""Undo the changes that `__post_init__` makes to stored fields while a value is decoded.

Decoding a dataclass runs its `__post_init__` again, possibly hours later and on another machine. For example, if that
method stores a file's size in a field, and the file has grown since, the task would receive a size that the caller
never sent. The method still has to run, because it may check the fields or set attributes that are not stored.

Neither msgspec nor pydantic reveals the fields before that method runs. The functions here therefore compare the
decoded value with the stored data, and convert again whatever differs. In this module, `stored` is that data, decoded
without an annotation. A *record* is a dataclass, an attrs class, a struct or a model.

`stored` mostly consists of dicts, lists and scalars. The exception is a value that was saved with a *type tag*, the
marker with which echomq records a value's class (see `tags.py`). Such a value is already an instance of its class.

Only what is stored can be restored. That leaves out an attribute that is not a field, a field that was added to the
class later, a pydantic field that was never set, and a default that a struct omits. A value whose annotation contains
`msgspec.Raw` is not restored either.

`values.py` calls `restore_fields` for what msgspec has decoded, and `restore_model_fields` for a pydantic model.
"""

import sys
import typing
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import fields, is_dataclass
from functools import lru_cache
from typing import Any, Final

import msgspec
from msgspec import inspect as info

from echomq.serialization.codecs import DICTS, SCALAR_TYPES, encode, reraise_if_from_signal_handler
from echomq.serialization.hints import DICT_TYPES, to_hint, walk_types
from echomq.serialization.models import (
    dump_list,
    dump_model,
    dump_set_fields,
    find_list_adapter,
    is_pydantic_model,
    is_pydantic_validator,
    to_json,
)

Convert = Callable[[object, Any], Any]
"""Converts stored data to an annotation."""

_COLLECTIONS: Final = (list, tuple, set, frozenset)
_RECORD_TYPES: Final = (info.DataclassType, info.StructType)
_MAP_TYPES: Final[tuple[type[info.Type], ...]] = (info.DataclassType, *DICT_TYPES, info.TypedDictType)
_ARRAY_TYPES: Final = (info.CollectionType, info.TupleType, info.NamedTupleType)


def has_post_init(cls: Any) -> bool:
    """Return whether a record class has code that runs after its fields are set, and so could change them."""
    if hasattr(cls, "__post_init__") or hasattr(cls, "__attrs_post_init__"):
        return True
    has_model_hook = getattr(cls, "__pydantic_post_init__", None) or getattr(cls, "__pydantic_custom_init__", False)
    return bool(has_model_hook) or "after" in _model_validator_modes(cls)


def copy_containers(stored: Any) -> Any:
    """Copy stored data. msgspec puts an untyped dict or list into a record as is, where `__post_init__` can edit it."""
    if type(stored) in DICTS:
        return type(stored)({key: copy_containers(item) for key, item in stored.items()})
    return type(stored)(map(copy_containers, stored)) if type(stored) in _COLLECTIONS else stored


def _is_unchanged(value: Any, stored: Any) -> bool:
    """Return whether a value would be stored in the same way again.

    More than `==` is accepted, so that a `__post_init__` may still convert a field, such as from a `str` to a `Path`.
    """
    try:
        if value is stored or value == stored:
            return True
        if isinstance(value, set | frozenset) and isinstance(stored, list) and value == set(stored):
            return True
        return _encode(value) == _encode(stored)
    except Exception as error:
        # Some values cannot be compared. For example, `_encode` rejects the classes added with `app.register_type`.
        reraise_if_from_signal_handler(error)
        return False


def _to_stored_form(value: object) -> object:
    return dump_model(value, "json") if is_pydantic_model(type(value)) else msgspec.Raw(encode("json", value))


_encode: Final = msgspec.json.Encoder(enc_hook=_to_stored_form).encode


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
    parts = list(walk_types(root := info.type_info(hint)))
    if any(isinstance(part, info.RawType) for part in parts):  # Its bytes cannot be recovered from `stored`.
        return None
    classes = (typing.get_origin(part.cls) or part.cls for part in parts if isinstance(part, _RECORD_TYPES))
    return root if any(map(has_post_init, classes)) else None


def restore_fields(value: Any, stored: Any, root: info.Type, convert: Convert) -> Any:
    """Return `value`, which was just decoded from `stored` as the type `root`, or a copy with the stored fields.

    The copy is built from the inside out, so that each record is converted once more, however deeply it is nested.
    For an `Order` with a list of `Item` records, each `Item` is built first, and is given its stored fields. The
    `Order` is then built from a dict that contains those finished items.
    """
    if _is_unchanged(value, stored):
        return value
    records: list[tuple[object, dict[str, object]]] = []  # Each new record, and the fields that the caller sent.

    def read(data: Any, part: info.Type) -> Any:
        """Convert the items or fields of `data` recursively, and then convert `data` itself to the type `part`."""
        part = _select_member(part, data)
        children = _read_children(data, part, read)
        result = convert(copy_containers(children), to_hint(part))
        # If `data` was already an instance, `convert` has returned it as is, without running `__post_init__`.
        if isinstance(part, _RECORD_TYPES) and result is not data:
            sent = {field.name: children[key] for key, field in _stored_fields(part, children)}
            _assign_fields(result, sent)
            records.append((result, sent))
        return result

    result = read(stored, root)
    for record, sent in records:  # The `__post_init__` of one record may have changed the records inside it.
        _assign_fields(record, sent)
    return result


def _select_member(part: info.Type, stored: object) -> info.Type:
    """Return the member of a union that a stored map or array belongs to. Return any other type unchanged."""
    if isinstance(part, info.Metadata):
        return _select_member(part.type, stored)
    if not isinstance(part, info.UnionType):
        return part
    members = (_select_member(member, stored) for member in part.types)
    return next((member for member in members if _has_form_of(member, stored)), part)


def _has_form_of(part: info.Type, stored: Any) -> bool:
    """Return whether stored data belongs to this member of a union.

    msgspec allows at most one map type and one array type in a union. Only structs can repeat, and msgspec tells
    them apart by their `tag` option, which is unrelated to echomq's type tags.
    """
    if not isinstance(part, info.StructType):
        if isinstance(stored, DICTS):
            return isinstance(part, _MAP_TYPES)
        return isinstance(stored, _COLLECTIONS) and isinstance(part, _ARRAY_TYPES)
    if part.array_like:
        return isinstance(stored, list | tuple) and (part.tag is None or stored[0] == part.tag)
    return isinstance(stored, dict) and (part.tag is None or stored.get(part.tag_field) == part.tag)


def _is_container(stored: object) -> bool:
    return isinstance(stored, (*DICTS, *_COLLECTIONS))


def _read_children(stored: Any, part: info.Type, read: Callable[[object, info.Type], Any]) -> Any:
    """Return a copy of a stored map or array in which each item is converted. Return anything else unchanged."""
    if not _is_container(stored):
        return stored
    if isinstance(part, DICT_TYPES):
        return {key: read(item, part.value_type) for key, item in stored.items()}
    if isinstance(part, info.CollectionType):
        return [item if type(item) in SCALAR_TYPES else read(item, part.item_type) for item in stored]
    if isinstance(part, info.TupleType):
        return list(map(read, stored, part.item_types, strict=False))
    if not hasattr(part, "fields"):
        return stored
    children = dict(stored) if isinstance(stored, DICTS) else list(stored)
    for key, field in _stored_fields(part, stored):
        children[key] = read(children[key], field.type)
    return children


def _stored_fields(record: Any, stored: Any) -> Iterable[tuple[Any, info.Field]]:
    """Return a pair of key or index and field for each field that is stored. An old job lacks the newer fields."""
    if isinstance(stored, DICTS):
        return ((field.encode_name, field) for field in record.fields if field.encode_name in stored)
    # A struct that is stored as an array has its tag, if any, at index 0.
    first = 0 if getattr(record, "tag", None) is None else 1
    return zip(range(first, len(stored)), record.fields, strict=False)


def _assign_fields(record: object, sent: dict[str, object]) -> None:
    for name, value in sent.items():
        if not _is_unchanged(getattr(record, name), value):
            _set_field(record, name, copy_containers(value))


# Pydantic models, and the dataclasses inside them, which pydantic decodes


def restore_model_fields(model: Any, stored: object) -> None:
    """Give a model that pydantic has just validated, and the models and dataclasses inside it, their stored fields."""
    cls: Any = type(model)
    if contains_post_init(cls) and not _is_dumped_as(model, stored):
        _restore_nested(model, stored, cls)


def restore_list_fields(cls: Any, models: list[Any], stored: list[object]) -> None:
    """Like `restore_model_fields`, for the result of `load_list`."""
    with suppress(ValueError):
        if dump_list(find_list_adapter(cls), models) == stored:
            return
    for model, item in zip(models, stored, strict=True):
        restore_model_fields(model, item)


@lru_cache(maxsize=1024)
def contains_post_init(model_class: Any) -> bool:
    """Search the schema of a model, which names each class that the model can contain."""

    def search(node: object) -> bool:
        if isinstance(node, dict | list | tuple):
            return any(map(search, node.values() if isinstance(node, dict) else node))
        return isinstance(node, type) and has_post_init(node)

    return search(model_class.__pydantic_core_schema__)


def _is_dumped_as(model: Any, stored: object) -> bool:
    """Return whether the model would be stored in the same way again, in either of the modes of `dump_model`."""
    with suppress(ValueError):
        if dump_set_fields(model, "json") == stored:
            return True
    with suppress(ValueError):
        return dump_set_fields(model, "python") == stored
    return False


def _restore_nested(value: Any, stored: Any, model_class: Any) -> None:
    """Walk a value and its stored data together, and reset the fields that differ.

    `model_class` is the nearest enclosing model, whose configuration also applies to a dataclass inside it.
    """
    cls: Any = type(value)
    if is_pydantic_model(cls) or is_dataclass(cls):
        model_class = cls if is_pydantic_model(cls) else model_class
        stored = {"root": stored} if getattr(cls, "__pydantic_root_model__", False) else stored
        if not isinstance(stored, dict):
            return
        may_have_changed = has_post_init(cls)
        for name, (alias, _) in _fields_without_validator(cls).items():
            if (item := stored.get(alias, stored.get(name, msgspec.UNSET))) is msgspec.UNSET:
                continue
            if may_have_changed and not _is_unchanged(getattr(value, name), item):
                _set_field(value, name, _validate_field(item, _field_adapter(cls, name, model_class)))
            _restore_nested(getattr(value, name), item, model_class)
    elif isinstance(value, DICTS) and isinstance(stored, DICTS):
        _restore_nested(list(value.values()), list(stored.values()), model_class)
    elif isinstance(value, list | tuple) and isinstance(stored, list | tuple) and len(value) == len(stored):
        for item, stored_item in zip(value, stored, strict=True):
            if type(item) not in SCALAR_TYPES:
                _restore_nested(item, stored_item, model_class)


@lru_cache(maxsize=1024)
def _fields_without_validator(cls: Any) -> dict[str, tuple[str, Any]]:
    """Return the stored name and the annotation of each field that no validator rewrites.

    A validator may clean up what a producer in another language has sent, so the validator's result has to stay.
    """
    if _model_validator_modes(cls) - {"after"}:  # The other modes rewrite the input for all fields.
        return {}
    decorators = getattr(cls, "__pydantic_decorators__", None)
    validators = [*decorators.field_validators.values(), *decorators.validators.values()] if decorators else []
    validated = {name for validator in validators for name in validator.info.fields}
    if is_pydantic_model(cls):
        found = {
            name: (field.serialization_alias or name, field.rebuild_annotation())
            for name, field in cls.model_fields.items()
        }
    else:
        try:
            hints = typing.get_type_hints(cls, include_extras=True)
        except NameError:  # Only pydantic can resolve the name of a class that was defined inside a function.
            return {}
        found = {field.name: (field.name, hints[field.name]) for field in fields(cls)}
    return {
        name: (alias, annotation)
        for name, (alias, annotation) in found.items()
        if validated.isdisjoint((name, "*")) and not _mentions_validator(annotation)
    }


def _mentions_validator(annotation: Any) -> bool:
    return is_pydantic_validator(annotation) or any(map(_mentions_validator, typing.get_args(annotation)))


def _model_validator_modes(cls: Any) -> set[str]:
    decorators = getattr(cls, "__pydantic_decorators__", None)
    return {validator.info.mode for validator in decorators.model_validators.values()} if decorators else set()


@lru_cache(maxsize=1024)
def _field_adapter(cls: Any, name: str, model_class: Any) -> Any:
    """Return a validator for one field, whose value has to be wrapped in a list.

    The list is needed because `TypeAdapter` refuses a `config` if the type itself is a model.
    """
    _, annotation = _fields_without_validator(cls)[name]
    return sys.modules["pydantic"].TypeAdapter(list[annotation], config=model_class.model_config)  # type: ignore[valid-type]


def _validate_field(stored: object, adapter: Any) -> object:
    text = to_json([stored])
    [value] = adapter.validate_python([stored], strict=False) if text is None else adapter.validate_json(text)
    return value
