"""Convert pydantic models to and from their fields. Pydantic is detected by duck typing and never imported.

A model remembers which fields were set explicitly, and code such as `model_dump(exclude_unset=True)` depends on that.
Unset fields are therefore left out when a model is serialized as a task's argument or result, and get their defaults
again when the model is loaded. If that would not restore the value, as with `default_factory=uuid4`, the field is
stored anyway. Its path is then listed in `ModelFields.unset`, so that loading can mark the field as unset again.
"""

import sys
import typing
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, Literal

import msgspec

from echomq.serialization.codecs import SCALAR_TYPES, InvalidValueError, UnknownNameError

# The base classes behind `Field(gt=0)`, `PositiveInt` and similar constraints.
_CONSTRAINT_BASES: Final = {("annotated_types", "BaseMetadata"), ("annotated_types", "GroupedMetadata")}
# Pydantic's errors for data that another release of the application may accept, such as a new member of an enum.
_UNKNOWN_NAME_ERRORS: Final = frozenset({"enum", "literal_error", "extra_forbidden", "missing", "union_tag_invalid"})


class ModelFields(dict[str, Any]):
    """The fields of a model. `unset` holds the paths of those that must not count as explicitly set."""

    def __init__(self, fields: dict[str, Any], unset: Sequence[Sequence[Any]]) -> None:
        super().__init__(fields)
        self.unset = unset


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
    unset = list(_find_unset_to_store(model, []))
    if unset:
        # Mark these fields as set, on a copy, so that `exclude_unset` does not leave them out.
        model = model.model_copy(deep=True)
        for *parents, name in unset:
            _follow(model, parents).model_fields_set.add(name)
    fields = dump_set_fields(model, mode)
    return ModelFields(fields, unset) if unset and isinstance(fields, dict) else fields


def dump_set_fields(model: Any, mode: Literal["json", "python"]) -> object:
    """Like `dump_model`, but leave out every field that is unset."""
    # A model's JSON form uses its aliases. But an alias may apply only to writing or only to reading, so the fallback
    # mode, "python", uses the field names if pydantic can read those.
    by_alias = mode == "json" or not _by_name(type(model))
    return model.model_dump(mode=mode, by_alias=by_alias, round_trip=True, exclude_unset=True, warnings=False)


def load_model(cls: Any, value: object, restore: Callable[[Any, object], None] | None = None) -> object:
    """Validate the result of `dump_model`, or raise `InvalidValueError` with pydantic's errors in one line.

    `restore` is called with the new model and `value`, while the model still counts every stored field as set.
    """
    try:
        # Strict models accept strings for dates and similar types only when they parse JSON.
        text = to_json(value)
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
    for *parents, name in value.unset if isinstance(value, ModelFields) else ():
        if is_pydantic_model(type(owner := _follow(model, parents))):
            owner.model_fields_set.discard(name)
    return model


def to_jsonable(value: object) -> object:
    """Return pydantic's JSON form of a field value such as a URL."""
    return sys.modules["pydantic_core"].to_jsonable_python(value)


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


def _find_unset_to_store(value: Any, path: list[Any]) -> Iterator[list[Any]]:
    """Yield the path of every unset field, in this model or a nested one, that cannot be left out."""
    if is_pydantic_model(type(value)):
        for name, field in type(value).model_fields.items():
            item = getattr(value, name, None)
            if name not in value.model_fields_set:
                if _is_restored_by_default(field, item):
                    continue
                yield [*path, name]
            if type(item) not in SCALAR_TYPES:
                yield from _find_unset_to_store(item, [*path, name])
    elif isinstance(value, list | tuple | dict):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            if type(item) not in SCALAR_TYPES:
                yield from _find_unset_to_store(item, [*path, key])


def _is_restored_by_default(field: Any, value: object) -> bool:
    if typing.get_origin(field.annotation) is Literal:
        # A literal may be the discriminator of a union, which pydantic needs in order to choose the model.
        return False
    if field.default_factory is not None:
        return field.default_factory in (list, dict, set) and not value
    return bool(value is field.default or value == field.default)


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
