"""Type tags: a language-neutral form for the values that JSON and msgpack would change.

    {"$echomq": "uuid", "value": "5f0c1b7e-9d0a-4a57-8a1e-0c6f1f1d2b3c"}

For example, JSON returns a UUID as a string and a tuple as a list, unless an annotation converts them back. In such
cases, the codecs in `values.py` use `Packer` to *pack* the value into plain data with tags, and to *unpack* it again.
A *record* is a dataclass, a struct, a pydantic model or a similar class with declared fields.

A tag is looked up in a fixed table and among the types that the application registered, so a payload can never import
the application's or a library's code. See docs/protocol/envelope.md for the list.
"""

import base64
import math
import re
from collections import ChainMap
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from dataclasses import is_dataclass
from datetime import datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from pathlib import Path, PurePath
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
from msgspec import Struct

from echomq._utils.clock import RealClasses
from echomq._utils.declaration import Declaration
from echomq._utils.validation import is_zone_name
from echomq.errors import InvalidOptionError
from echomq.protocol.ids import JobId
from echomq.serialization.codecs import (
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
from echomq.serialization.hashing import check_keys
from echomq.serialization.models import ModelFields, dump_model, dump_models, is_pydantic_model, load_model, to_jsonable
from echomq.serialization.roundtrip import check_equivalent, field_names

_Reader = tuple[type | None, Callable[[Any], object]]
"""The type of a tag's value, and the function that restores the original. Without a type, the function validates."""

TAG_KEY: Final = "$echomq"
UNCHECKED_TAG: Final = "unchecked"

_search_tag: Final = re.compile(re.escape(TAG_KEY.encode())).search
_NEVER_TAGGED: Final = SCALAR_TYPES - {float}
_STRINGS: Final = frozenset({str})
_TYPE_NAME: Final = re.compile(r"[\w.-]{1,128}")


def find_tag(encoded: bytes | msgspec.Raw) -> re.Match[bytes] | None:
    """Search encoded data for a tag. A match inside a string is harmless, because it only selects a slower decoder."""
    data = bytes(encoded)
    start = data.find(b"$")  # The search for one byte is twenty times as fast as that for a word.
    return None if start < 0 else _search_tag(data, start)


def tagged(tag: str, value: object) -> dict[str, object]:
    """Return the tagged form of a value that is already packed."""
    return {TAG_KEY: tag, "value": value}


def _format_zoned(value: datetime | time) -> str:
    text = datetime.isoformat(value) if isinstance(value, datetime) else time.isoformat(value)
    zone = value.tzinfo
    return f"{text}[{zone.key}]" if isinstance(zone, ZoneInfo) and zone.key else text


def _load_zone(key: str) -> ZoneInfo:
    if not is_zone_name(key):
        raise ValueError(f"{key[:50]!r} is not the name of a time zone, such as Europe/Berlin")
    return ZoneInfo(key)


def _parse_datetime(text: str) -> datetime:
    text, _, key = text.removesuffix("]").partition("[")
    value = RealClasses.datetime.fromisoformat(text)
    if not key:
        return value
    # astimezone() would move a time that the clocks skip, so it is only for hosts whose zone rules differ.
    zone = _load_zone(key)
    for fold in (0, 1):
        if (local := value.replace(tzinfo=zone, fold=fold)).utcoffset() == value.utcoffset():
            return local
    return value.astimezone(zone)


def _parse_uuid(text: str) -> UUID:
    try:
        return msgspec.convert(text, UUID)
    except msgspec.ValidationError:  # `UUID` is slower, but accepts more spellings.
        return UUID(text)


def _parse_time(text: str) -> time:
    text, _, key = text.removesuffix("]").partition("[")
    value = time.fromisoformat(text)
    return value.replace(tzinfo=_load_zone(key)) if key else value


def _read_set(cls: type, items: list[object]) -> object:
    check_keys(items, for_dict=False)
    return cls(items)


def _read_dict(pairs: list[Any]) -> object:
    check_keys([key for key, _ in pairs], for_dict=True)
    return dict(pairs)


def _read_model(fields: object, unset: list[Any]) -> object:
    if not isinstance(fields, dict):  # A list of pairs would become a dict without `check_keys`.
        raise TypeError(f"expected its fields as a dict, got {type_name(fields)}")
    return ModelFields(fields, unset)


def _format_timedelta(value: timedelta) -> object:
    return msgspec.to_builtins(timedelta(value.days, value.seconds, value.microseconds))


# The class, the tag and the string form of each scalar. Subclasses come before their bases.
_SCALAR_TAGS: Final[tuple[tuple[Any, str, Callable[[Any], object]], ...]] = (
    (UUID, "uuid", str),
    (RealClasses.datetime, "datetime", _format_zoned),
    (RealClasses.date, "date", RealClasses.date.isoformat),
    (time, "time", _format_zoned),
    (timedelta, "timedelta", _format_timedelta),
    (Decimal, "decimal", Decimal.__str__),
    (PurePath, "path", str),
    (JobId, "job_id", str),
    ((bytes, bytearray, memoryview), "bytes", lambda value: base64.b64encode(value).decode()),
)
# The tag and the string form of the most common classes, by exact class. An application cannot register these.
_EXACT_TAGS: Final[dict[type, tuple[str, Callable[[Any], object]]]] = {
    **{cls: (tag, write) for cls, tag, write in _SCALAR_TAGS if tag in ("datetime", "date", "timedelta", "decimal")},
    UUID: ("uuid", msgspec.to_builtins),  # Faster than `str`.
}
_COLLECTION_TAGS: Final = ((tuple, "tuple"), (frozenset, "frozenset"), (set, "set"))

# The type of each tag's value, and the function that restores the original from it.
_READERS: Final[dict[str, tuple[type, Callable[[Any], object]]]] = {
    "uuid": (str, _parse_uuid),
    "datetime": (str, _parse_datetime),
    "date": (str, RealClasses.date.fromisoformat),
    "time": (str, _parse_time),
    "timedelta": (str, lambda text: msgspec.convert(text, timedelta)),
    "decimal": (str, Decimal),
    "path": (str, Path),
    "job_id": (str, JobId.parse),
    "bytes": (str, lambda text: base64.b64decode(text, validate=True)),
    "float": (str, float),
    "tuple": (list, tuple),
    "frozenset": (list, lambda items: _read_set(frozenset, items)),
    "set": (list, lambda items: _read_set(set, items)),
    "dict": (list, _read_dict),
    UNCHECKED_TAG: (object, lambda value: value),
    "model": (list, lambda pair: _read_model(*pair)),
}
# Faster readers for a whole column. They reject the rarer forms, such as a datetime with the name of a zone.
_COLUMN_READERS: Final[dict[str, Callable[[Column], Column]]] = {
    "uuid": lambda texts: msgspec.convert(texts, list[UUID]),
    "datetime": lambda texts: list(map(RealClasses.datetime.fromisoformat, texts)),
}
BUILT_IN_CLASSES: Final = SCALAR_TYPES | {
    *(object, list, dict, tuple, set, frozenset, bytes),
    *(UUID, RealClasses.datetime, RealClasses.date, time, timedelta, Decimal, Path, PurePath, JobId),
}


class RegisteredType(Struct, frozen=True):
    """A class that the application registered. `encode` and `decode` are None if its fields are stored."""

    cls: type
    name: str
    encode: Callable[[Any], object] | None
    decode: Callable[[Any], object] | None


class TypeRegistry:
    """The classes that an application registered. Codecs consult it on every use, so it can grow at any time.

    A registry with a `parent` also has the parent's classes.
    """

    __slots__ = ("_declarations", "by_class", "by_name")

    def __init__(self, parent: "TypeRegistry | None" = None) -> None:
        self.by_class: MutableMapping[type, RegisteredType] = ChainMap({}, parent.by_class) if parent else {}
        self.by_name: MutableMapping[str, RegisteredType] = ChainMap({}, parent.by_name) if parent else {}
        self._declarations: dict[str, Declaration] = {}

    def add(
        self,
        cls: type,
        *,
        encode: Callable[[Any], object] | None = None,
        decode: Callable[[Any], object] | None = None,
        name: str | None = None,
    ) -> None:
        """Register a class, or raise `InvalidOptionError`. See `EchoMQ.register_type`."""
        declaration = Declaration.of(cls)
        # A class that is declared again, as when its module is reloaded, may replace its earlier registration.
        taken = {
            name: self.by_name[name].cls for name, old in self._declarations.items() if not declaration.replaces(old)
        }
        if not isinstance(cls, type) or cls in BUILT_IN_CLASSES or cls in taken.values():
            raise InvalidOptionError("cls", cls, "a class that is neither built in nor already registered")
        if encode is not None or decode is not None or not has_structure(cls):
            for option, function in (("encode", encode), ("decode", decode)):
                if not callable(function):
                    hint = "Only enums, dataclasses, named tuples, structs and models can omit `encode` and `decode`."
                    raise InvalidOptionError(option, function, "a function", hint=hint)
        # The default omits the module, so that moving the class does not orphan queued jobs.
        name = re.sub(r"\W", "_", cls.__name__) if name is None else name
        if not isinstance(name, str) or _TYPE_NAME.fullmatch(name) is None:
            raise InvalidOptionError("name", name, "1 to 128 letters, digits or characters from . _ -")
        if name in taken or name in _READERS or name == "error":
            raise InvalidOptionError("name", name, "unique", hint=f"Pass another `name=` for {cls.__qualname__}.")
        self.by_class[cls] = self.by_name[name] = RegisteredType(cls, name, encode, decode)
        self._declarations[name] = declaration

    @property
    def has_strings(self) -> bool:
        """Whether an instance of a registered class could be a string, as a member of a `StrEnum` is."""
        return bool(self.by_class) and any(issubclass(cls, str) for cls in self.by_class)

    def can_restore(self, cls: type) -> bool:
        """Return whether instances of a class come back equal without an annotation."""
        is_scalar = issubclass(cls, str | int | float | PurePath)
        return is_scalar or cls in BUILT_IN_CLASSES or self.find(cls) is not None

    def find(self, cls: object) -> RegisteredType | None:
        """Return the registration of a class or of its nearest registered base."""
        if not self.by_class or not isinstance(cls, type):
            return None
        for base in cls.__mro__:
            if base in self.by_class:
                return self.by_class[base]
        return None

    def find_named(self, name: str) -> RegisteredType | None:
        """Return the registration that a tag refers to."""
        return self.by_name.get(name)


class Packer:
    """Converts between Python values and their tagged form.

    Args:
        types: The application's registered types.
        encoding: The format that packed values are written in.
        convert: Converts an unpacked value to a class, given the value and the class.
        fallback: Converts a value of an unknown class, which is otherwise rejected.
        checks_models: Whether to verify that a pydantic model survives in its JSON form. If not, the caller has to.
    """

    __slots__ = ("_checks_models", "_convert", "_encoding", "_fallback", "_is_json", "_types")

    def __init__(
        self,
        types: TypeRegistry,
        encoding: Encoding,
        convert: Callable[[Any, Any], object],
        fallback: Callable[[object], object] | None = None,
        *,
        checks_models: bool = True,
    ) -> None:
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
        if cls in _EXACT_TAGS:
            tag, write = _EXACT_TAGS[cls]
            return {TAG_KEY: tag, "value": write(value)}
        custom = self._types.find(cls)
        if custom is None:
            return self._pack_object(value)
        packed = self._pack_object(value) if custom.encode is None else self.pack(custom.encode(value))
        return tagged(custom.name, packed)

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
            return _read_tag(tag, reader, content if type(content) is str else self.unpack(content))
        for key, item in value.items():
            if type(item) not in SCALAR_TYPES:
                try:
                    value[key] = self.unpack(item)
                except InvalidValueError as error:
                    error.path = f"[{key!r:.50}]{error.path}"
                    raise
        return value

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
        have_one_built_in_tag = type(tag) is str and tag in _READERS and columns[TAG_KEY].count(tag) == len(parts)
        if have_one_built_in_tag and "value" in columns:
            return _read_tags(tag, self._unpack_column(columns["value"], path), path)
        return _map_items(self.unpack, parts, path)

    def _find_reader(self, tag: object) -> _Reader:
        if not isinstance(tag, str):
            raise InvalidValueError(f"a type tag must be a string, got {type_name(tag)}")
        if tag in _READERS:
            return _READERS[tag]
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
        if cls in _EXACT_TAGS:
            tag, write = _EXACT_TAGS[cls]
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
            return tagged(tag, write(value))
        if _may_have_base_value(cls) and (scalar := _base_value(value)) is not value:
            return self.pack(scalar)
        if issubclass(cls, dict | list | tuple | set | frozenset):
            return self._pack_collection(value)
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
        items = self._pack_column(list(value))
        # Records are unpacked as dicts, which cannot be in a set. Store a plain list, which the annotation converts.
        if isinstance(value, set | frozenset) and any(type(item) is dict and TAG_KEY not in item for item in items):
            return items
        return next((tagged(tag, items) for base, tag in _COLLECTION_TAGS if isinstance(value, base)), items)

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
            check_equivalent(model, loaded, find_type=self._types.find, exact_sequences=True, skip_root=True)
        except ValueError as error:
            reraise_if_from_signal_handler(error)
            packer = Packer(self._types, self._encoding, self._convert, fallback=to_jsonable)
            return packer.pack(dump_model(model, "python"))
        return self.pack(fields)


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
    expected, read = reader = _READERS[tag]
    try:
        if {expected}.issuperset(map(type, contents)):
            return _COLUMN_READERS[tag](contents) if tag in _COLUMN_READERS else list(map(read, contents))
    except Exception as error:
        reraise_if_from_signal_handler(error)
    return _map_items(partial(_read_tag, tag, reader), contents, path)


def _tag_unset_fields(fields: object) -> object:
    return {TAG_KEY: "model", "value": [dict(fields), fields.unset]} if isinstance(fields, ModelFields) else fields


@lru_cache(maxsize=1024)
def _find_scalar_tag(cls: type) -> tuple[str, Callable[[Any], object]] | None:
    return next(((tag, write) for base, tag, write in _SCALAR_TAGS if issubclass(cls, base)), None)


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


def has_structure(cls: type) -> bool:
    """Return whether a class is an enum, or declares the fields that its instances consist of."""
    is_record = is_dataclass(cls) or is_pydantic_model(cls) or hasattr(cls, "__attrs_attrs__")
    return is_record or issubclass(cls, Enum | msgspec.Struct) or (issubclass(cls, tuple) and hasattr(cls, "_fields"))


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
