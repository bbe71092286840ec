"""*Pack* a value into plain data with the type tags of `tags.py`, and *unpack* it again.

A *record* is a dataclass, a struct, a pydantic model or a similar class with declared fields. Rows that form a table
are handled a column at a time (see `columns.py`). A column's `path` leads from each row to its part in that column,
such as `['price']`, so that an error can name the part.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from functools import lru_cache, partial
from pathlib import Path, PurePath
from typing import Any, Final

import msgspec

from echomq.serialization.codecs import (
    FROZEN_DICTS,
    SCALAR_TYPES,
    Encoding,
    InvalidValueError,
    UnknownNameError,
    describe_codec_error,
    reraise_if_from_signal_handler,
    suggest_primary_key,
    type_name,
)
from echomq.serialization.columns import Column, are_finite, have_only, split_rows
from echomq.serialization.models import (
    ModelFields,
    ObjectFields,
    dump_model,
    dump_models,
    is_pydantic_model,
    load_model,
    to_jsonable,
)
from echomq.serialization.roundtrip import check_equivalent, field_names
from echomq.serialization.tags import (
    CLASS_KEY,
    COLLECTION_TAGS,
    COLUMN_READERS,
    EXACT_TAGS,
    READERS,
    SCALAR_TAGS,
    TAG_KEY,
    UNCHECKED_TAG,
    TypeRegistry,
    has_structure,
    tagged,
)

_Reader = tuple[type | None, Callable[[Any], object]]
"""The type of a tag's value, and the function that restores the original. Without a type, the function validates."""

_NEVER_TAGGED: Final = SCALAR_TYPES - {float}
_STRINGS: Final = frozenset({str})
_OBJECTS_NOTE: Final = "$objects"
_PURE_PATH: Final = type(PurePath())
_BUILT_IN_NOTES: Final[dict[str, tuple[type, Callable[[Any], object]]]] = {
    _OBJECTS_NOTE: (object, ObjectFields),
    "PurePath": (Path, PurePath),
    **{cls.__name__: (dict, cls) for cls in FROZEN_DICTS},
}
"""The type of each note's value, and the function that restores the original from it."""


class Packer:
    """Converts between Python values and their tagged form.

    Args:
        types: The application's registered types.
        encoding: The format that packed values are written in.
        convert: Converts an unpacked value to a class, given the value and the class.
        fallback: Converts a value of an unknown class, which is otherwise rejected.
        checks_models: Whether to verify that a pydantic model survives in its JSON form. If not, the caller has to.
        union_classes: The classes between which the annotation's unions choose. See `find_union_classes`.
        reads_notes: Whether to restore the classes that class notes name (see `tags.py`).
    """

    __slots__ = (
        "_checks_models",
        "_convert",
        "_encoding",
        "_fallback",
        "_has_noted",
        "_is_json",
        "_noted",
        "_reads_notes",
        "_types",
        "_union_classes",
    )

    def __init__(
        self,
        types: TypeRegistry,
        encoding: Encoding,
        convert: Callable[[Any, Any], object],
        fallback: Callable[[object], object] | None = None,
        *,
        checks_models: bool = True,
        union_classes: frozenset[type] = frozenset(),
        reads_notes: bool = True,
    ) -> None:
        self._union_classes = union_classes
        self._noted = {cls.__name__: cls for cls in union_classes if _equals_plain_form(cls)}
        self._reads_notes = reads_notes
        self._has_noted = False
        self._checks_models = checks_models
        self._encoding: Encoding = encoding
        self._fallback = fallback
        self._types = types
        self._is_json = encoding == "json"
        self._convert = convert

    def pack(self, value: Any) -> object:
        """Return the tagged form of a value, or raise `InvalidValueError`.

        Enums and records are reduced to their value or fields, from which only an annotation can restore them.
        """
        cls = type(value)  # Proxies such as Django's `request.user` would mislead isinstance().
        if cls in SCALAR_TYPES:
            if cls is float and self._is_json and not math.isfinite(value):
                return tagged("float", str(value))
            return value
        if cls is dict:
            return self._pack_dict(value)
        if cls is list:
            return self._pack_column(value)
        if cls is tuple:
            return {TAG_KEY: "tuple", "value": self._pack_column(value)}
        if cls in EXACT_TAGS:
            tag, write = EXACT_TAGS[cls]
            return {TAG_KEY: tag, "value": write(value)}
        custom = self._types.find(cls)
        if custom is None:
            packed = self._pack_object(value)
            return self._add_note(cls.__name__, packed) if self._noted and cls in self._noted.values() else packed
        if custom.encode is None:
            return tagged(custom.name, self._pack_object(value))
        return tagged(custom.name, self._with_model_checks().pack(custom.encode(value)))

    def unpack(self, value: Any) -> Any:
        """Restore the tagged values in decoded data, in place, or raise `InvalidValueError`."""
        cls = type(value)
        if cls is list:
            return self._unpack_column(value)
        if cls is not dict:
            return value
        if TAG_KEY in value:
            reader = self._find_reader(tag := value[TAG_KEY])
            content = value.get("value")
            restored = _read_tag(tag, reader, content if type(content) is str else self.unpack(content))
            return self._apply_note(value[CLASS_KEY], restored) if CLASS_KEY in value else restored
        for key, item in value.items():
            if type(item) not in SCALAR_TYPES:
                try:
                    value[key] = self.unpack(item)
                except InvalidValueError as error:
                    error.path = f"[{key!r:.50}]{error.path}"
                    raise
        return value

    def _add_note(self, name: str, packed: object) -> object:
        self._has_noted = True
        return {TAG_KEY: UNCHECKED_TAG, CLASS_KEY: name, "value": packed}

    def _apply_note(self, name: object, value: Any) -> object:
        if not self._reads_notes or type(name) is not str:
            return value
        if name in self._noted:
            return self._convert(value, self._noted[name])
        return _read_tag(name, _BUILT_IN_NOTES[name], value) if name in _BUILT_IN_NOTES else value

    def _derive(self, fallback: Callable[[object], object] | None) -> "Packer":
        return Packer(self._types, self._encoding, self._convert, fallback, union_classes=self._union_classes)

    def _with_model_checks(self) -> "Packer":
        """Return the packer for a set's items or an encoder's output, which `check_equivalent` does not look into."""
        return self if self._checks_models else self._derive(self._fallback)

    def _unpack_column(self, parts: Column, path: str = "") -> Column:
        """Unpack the items of a list, or what each of those items has at `path`. Rows are unpacked in place."""
        classes = set(map(type, parts))
        if classes <= SCALAR_TYPES or (classes == {list} and have_only(SCALAR_TYPES, parts)):
            return parts
        columns = split_rows(parts) if classes in ({dict}, {list}) else None
        if columns is None:
            return _map_items(self.unpack, parts, path)
        if TAG_KEY not in columns:
            _update_rows(parts, columns, self._unpack_column, path)
            return parts
        tag = columns[TAG_KEY][0]
        have_one_built_in_tag = type(tag) is str and tag in READERS and columns[TAG_KEY].count(tag) == len(parts)
        if have_one_built_in_tag and "value" in columns and CLASS_KEY not in columns:
            return _read_tags(tag, self._unpack_column(columns["value"], path), path)
        return _map_items(self.unpack, parts, path)

    def _find_reader(self, tag: object) -> _Reader:
        if not isinstance(tag, str):
            raise InvalidValueError(f"a type tag must be a string, got {type_name(tag)}")
        if tag in READERS:
            return READERS[tag]
        if (custom := self._types.find_named(tag)) is None:
            raise UnknownNameError(f"type {tag!r:.130} is not registered; call `app.register_type` in this process")
        if custom.decode is None:
            return None, lambda content: self._convert(content, custom.cls)
        return object, custom.decode

    def _pack_column(self, parts: Column, path: str = "") -> Column:
        """Pack the items of a list, or what each of those items has at `path`. Returns `parts` if none changes."""
        classes = set(map(type, parts))
        if classes <= _NEVER_TAGGED:
            return parts
        if classes <= SCALAR_TYPES and are_finite(list(filter(float.__instancecheck__, parts))):
            return parts
        packed = self._pack_alike(classes.pop(), parts, path) if len(classes) == 1 else None
        return _map_items(self.pack, parts, path) if packed is None else packed

    def _pack_alike(self, cls: type, parts: Column, path: str) -> Column | None:
        """Pack parts of one class together, or return None if they have to be packed one at a time."""
        if cls in EXACT_TAGS:
            tag, write = EXACT_TAGS[cls]
            return [{TAG_KEY: tag, "value": text} for text in map(write, parts)]
        if cls is list and have_only(_NEVER_TAGGED, parts):
            return parts
        if cls in (dict, list, tuple):
            return self._pack_rows(cls, parts, path)
        if not self._checks_models and is_pydantic_model(cls) and self._types.find(cls) is None:
            dumped = dump_models(parts)
            return list(map(_tag_unset_fields, dumped)) if ModelFields in map(type, dumped) else dumped
        return None

    def _pack_rows(self, cls: type, parts: Column, path: str) -> Column | None:
        if (columns := split_rows(parts)) is None:
            return None
        if cls is dict and (TAG_KEY in columns or not have_only(_STRINGS, parts)):
            return None
        rows = list(map(dict if cls is dict else list, parts))
        _update_rows(rows, columns, self._pack_column, path)
        return [{TAG_KEY: "tuple", "value": row} for row in rows] if cls is tuple else rows

    def _pack_values(self, items: Iterable[tuple[Any, object]], step: str) -> dict[Any, object]:
        packed = {}
        for key, item in items:
            try:
                packed[key] = item if type(item) in _NEVER_TAGGED else self.pack(item)
            except InvalidValueError as error:
                error.path = step.format(key) + error.path
                raise
        return packed

    def _pack_dict(self, value: Mapping[Any, Any]) -> object:
        if _STRINGS.issuperset(map(type, value)) and TAG_KEY not in value:
            if not self._checks_models:  # The values may be models. The caller does not need the path of an error.
                return dict(zip(value, self._pack_column(list(value.values())), strict=True))
            return self._pack_values(value.items(), "[{!r:.50}]")
        keys = [self.pack(key) for key in value]
        values = self._pack_values(value.items(), "[{!r:.50}]").values()
        # A dict is stored as a list of pairs if it has keys other than strings, or would be mistaken for a tag.
        if _STRINGS.issuperset(map(type, keys)) and TAG_KEY not in keys:
            return dict(zip(keys, values, strict=True))
        return tagged("dict", list(zip(keys, values, strict=True)))

    def _pack_object(self, value: Any) -> object:
        cls: Any = type(value)
        if not self._is_json and cls in (bytes, bytearray, memoryview):
            return value
        if (scalar_tag := _find_scalar_tag(cls)) is not None:
            tag, write = scalar_tag
            packed = tagged(tag, write(value))
            return self._add_note("PurePath", packed) if cls is _PURE_PATH else packed
        if _may_have_base_value(cls) and (scalar := _base_value(value)) is not value:
            return self.pack(scalar)
        if issubclass(cls, dict | list | tuple | set | frozenset):
            return self._pack_collection(value)
        if isinstance(value, FROZEN_DICTS):
            return self._add_note("frozendict", self._pack_dict(value))
        if is_pydantic_model(cls):
            return self._pack_model(value)
        if (names := field_names(value)) is not None:
            return self._pack_record(value, names)
        if self._fallback is not None:
            return self.pack(self._fallback(value))
        raise InvalidValueError(f"cannot serialize a value of type {cls.__qualname__}. {_suggest_fix(cls)}")

    def _pack_collection(self, value: Any) -> object:
        if isinstance(value, ModelFields):
            return tagged("model", [self._pack_dict(value), self.pack(value.unset)])
        if isinstance(value, dict):
            # A multi-value dict, such as Django's `QueryDict`, would silently lose values.
            if hasattr(type(value), "getlist"):
                problem = f"{type_name(value)} can have several values per key"
                raise InvalidValueError(f"{problem}. Use `dict(value.items())` or `dict(value.lists())` instead")
            return self._pack_dict(value)
        is_set = isinstance(value, set | frozenset)
        items: Any = (self._with_model_checks() if is_set else self).pack(list(value))
        # Records are unpacked as dicts, which cannot be in a set. Store a plain list, which the annotation converts.
        if is_set and any(type(item) is dict and TAG_KEY not in item for item in items):
            return items
        return next((tagged(tag, items) for base, tag in COLLECTION_TAGS if isinstance(value, base)), items)

    def _pack_record(self, value: Any, names: Iterable[str]) -> object:
        fields = {name: item for name in names if (item := getattr(value, name, msgspec.UNSET)) is not msgspec.UNSET}
        values = self._pack_values(fields.items(), ".{}")
        if not isinstance(value, msgspec.Struct):
            return values
        config = value.__struct_config__
        renamed = dict(zip(value.__struct_fields__, value.__struct_encode_fields__, strict=True))
        packed: dict[Any, object] = {} if config.tag is None else {config.tag_field: config.tag}
        packed.update(zip(map(renamed.get, values), values.values(), strict=True))
        return list(packed.values()) if config.array_like else packed

    def _pack_model(self, model: Any) -> object:
        """Pack a pydantic model in its own JSON form, or as Python objects with tags if that form would change it.

        The JSON form cannot represent values such as NaN, or a UUID in an `Any` field.
        """
        if not self._checks_models:
            return _tag_unset_fields(dump_model(model, "json"))
        try:
            fields = dump_model(model, "json")
            loaded = load_model(type(model), fields)
            check_equivalent(
                model,
                loaded,
                find_type=self._types.find,
                union_classes=self._union_classes,
                exact_sequences=True,
                skip_root=True,
            )
        except ValueError as error:
            reraise_if_from_signal_handler(error)
            return self._derive(to_jsonable).pack_objects(dump_model(model, "python"))
        return self.pack(fields)

    def pack_objects(self, fields: object) -> object:
        """Pack the fields of a model as Python objects. The packer must be new."""
        packed = self.pack(fields)
        return self._add_note(_OBJECTS_NOTE, packed) if self._has_noted else packed


def _equals_plain_form(cls: type) -> bool:
    """Return whether a class has no tag, and a reader that ignores its note still gets an equal value."""
    is_scalar = issubclass(cls, str | int | float | bytearray) and cls not in SCALAR_TYPES
    return is_scalar or (issubclass(cls, tuple) and hasattr(cls, "_fields"))


def _map_items(convert: Callable[[Any], object], parts: Column, path: str) -> Column:
    converted: list[object] = []
    try:
        for part in parts:
            converted.append(convert(part))  # noqa: PERF401 - the length tells which part has failed
    except InvalidValueError as error:
        error.path = f"[{len(converted)}]{path}{error.path}"
        raise
    return converted


def _update_rows(rows: Column, columns: dict[Any, Column], convert: Callable[[Column, str], Column], path: str) -> None:
    """Convert each column of the rows, and store the results in the rows."""
    for key, column in columns.items():
        if (converted := convert(column, f"{path}[{key!r:.50}]")) is not column:
            for row, item in zip(rows, converted, strict=True):
                row[key] = item


def _read_tag(tag: str, reader: _Reader, content: object) -> object:
    expected, read = reader
    if expected is None:
        return read(content)
    if not isinstance(content, expected):
        raise InvalidValueError(f"invalid {tag}: expected {expected.__name__}, got {type_name(content)}")
    try:
        return read(content)
    except Exception as error:
        reraise_if_from_signal_handler(error)
        raise InvalidValueError(f"invalid {tag}: {describe_codec_error(error)}") from error


def _read_tags(tag: str, contents: Column, path: str) -> Column:
    """Restore many values that have one built-in tag, together or else one at a time."""
    expected, read = reader = READERS[tag]
    try:
        if {expected}.issuperset(map(type, contents)):
            return COLUMN_READERS[tag](contents) if tag in COLUMN_READERS else list(map(read, contents))
    except Exception as error:
        reraise_if_from_signal_handler(error)
    return _map_items(partial(_read_tag, tag, reader), contents, path)


def _tag_unset_fields(fields: object) -> object:
    return {TAG_KEY: "model", "value": [dict(fields), fields.unset]} if isinstance(fields, ModelFields) else fields


@lru_cache(maxsize=1024)
def _find_scalar_tag(cls: type) -> tuple[str, Callable[[Any], object]] | None:
    return next(((tag, write) for base, tag, write in SCALAR_TAGS if issubclass(cls, base)), None)


@lru_cache(maxsize=1024)
def _may_have_base_value(cls: type) -> bool:
    return issubclass(cls, Enum | str | int | float) or not has_structure(cls)


def _base_value(value: Any) -> object:
    """Return the plain value behind an enum member, a subclass of a scalar, a NumPy scalar or a lazy Django string.

    Any other value is returned as it is.
    """
    cls = type(value)
    if issubclass(cls, Enum):
        return value.value
    for base, to_base in ((str, str.__str__), (int, int.__int__), (float, float.__float__)):
        if issubclass(cls, base):
            return to_base(value)
    if cls.__module__ == "numpy" and getattr(value, "shape", None) == () and value.dtype.kind in "biuf":
        item = value.item()
        return item if type(item) in SCALAR_TYPES else float(item)
    if any((base.__module__, base.__name__) == ("django.utils.functional", "Promise") for base in cls.__mro__):
        return str(value)
    return value


def _suggest_fix(cls: type) -> str:
    if advice := suggest_primary_key(cls):
        return advice
    if hasattr(cls, "tolist"):
        return "Use `value.tolist()` instead"
    if hasattr(cls, "read"):
        return "Use its contents or its location instead"
    if issubclass(cls, Mapping):
        return "Use `dict(value)` instead"
    if issubclass(cls, Iterable) and not hasattr(cls, "__getattr__"):
        return "Use `list(value)` instead"
    return "Use an id or plain data instead, or register the type with `app.register_type`"
