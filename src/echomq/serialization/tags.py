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
from datetime import UTC, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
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
from echomq.serialization.hashing import check_keys
from echomq.serialization.models import ModelFields, dump_model, is_pydantic_model, load_model, to_jsonable
from echomq.serialization.roundtrip import check_equivalent, field_names, has_partial_equality

TAG_KEY: Final = "$echomq"
UNCHECKED_TAG: Final = "unchecked"

find_tag: Final = re.compile(re.escape(TAG_KEY.encode())).search
"""Searches encoded data for a tag. A match inside a string is harmless, because it only selects the slower decoder."""

# For these classes, `==` notices any change that serialization makes, so `needs_tags` need not look at them.
_COMPARABLE_CLASSES: Final = frozenset({UUID, RealClasses.date, timedelta, Decimal, bytes})
_TYPE_NAME: Final = re.compile(r"[\w.-]{1,128}")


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
    folds = (value.replace(tzinfo=zone, fold=fold) for fold in (0, 1))
    return next((local for local in folds if local.utcoffset() == value.utcoffset()), None) or value.astimezone(zone)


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
_COLLECTION_TAGS: Final = ((tuple, "tuple"), (frozenset, "frozenset"), (set, "set"))

# The type of each tag's value, and the function that restores the original from it.
_READERS: Final[dict[str, tuple[type, Callable[[Any], object]]]] = {
    "uuid": (str, UUID),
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

    def can_restore(self, cls: type) -> bool:
        """Return whether instances of a class come back equal without an annotation."""
        is_scalar = issubclass(cls, str | int | float | PurePath)
        return is_scalar or cls in BUILT_IN_CLASSES or self.find(cls) is not None

    def find(self, cls: object) -> RegisteredType | None:
        """Return the registration of a class or of its nearest registered base."""
        if not self.by_class or not isinstance(cls, type):
            return None
        return next((self.by_class[base] for base in cls.__mro__ if base in self.by_class), None)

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
    """

    __slots__ = ("_convert", "_encoding", "_fallback", "_is_json", "_types")

    def __init__(
        self,
        types: TypeRegistry,
        encoding: Encoding,
        convert: Callable[[Any, Any], object],
        fallback: Callable[[object], object] | None = None,
    ) -> None:
        self._encoding: Encoding = encoding
        self._fallback = fallback
        self._types = types
        self._is_json = encoding == "json"
        self._convert = convert

    def needs_tags(self, value: Any) -> bool:
        """Return whether a value has parts that plain serialization could change without `==` noticing.

        For example, a datetime in `Europe/Berlin` would come back with a fixed offset, and still compare equal.
        """
        cls: Any = type(value)
        if cls in SCALAR_TYPES or cls in _COMPARABLE_CLASSES:
            return False
        items: Iterable[object]
        if cls is dict:
            items = value.values() if SCALAR_TYPES.issuperset(map(type, value)) else (*value, *value.values())
        elif cls in (list, tuple, set, frozenset):
            items = value
        elif cls is RealClasses.datetime or cls is time:
            zone = value.tzinfo  # msgpack converts datetimes to UTC.
            return not (zone is None or zone is UTC or (self._is_json and type(zone) is timezone))
        elif (
            issubclass(cls, dict | list | JobId)
            or self._types.find(cls) is not None
            or is_pydantic_model(cls)
            or has_partial_equality(cls)
        ):
            return True
        elif issubclass(cls, tuple):
            items = value
        else:
            items = [getattr(value, name, None) for name in field_names(value) or ()]
        return not SCALAR_TYPES.issuperset(map(type, items)) and any(map(self.needs_tags, items))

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
            return self._pack_items(enumerate(value), "[{}]")
        custom = self._types.find(cls)
        if custom is None:
            return self._pack_object(value)
        packed = self._pack_object(value) if custom.encode is None else self.pack(custom.encode(value))
        return tagged(custom.name, packed)

    def unpack(self, value: Any) -> Any:
        """Restore the tagged values in decoded data, in place, or raise `InvalidValueError`."""
        cls = type(value)
        if cls is dict and TAG_KEY in value:
            return self._unpack_tag(value[TAG_KEY], value.get("value"))
        if cls is dict or cls is list:
            for key, item in value.items() if cls is dict else enumerate(value):
                if type(item) not in SCALAR_TYPES:
                    try:
                        value[key] = self.unpack(item)
                    except InvalidValueError as error:
                        error.path = f"[{key!r:.50}]{error.path}"
                        raise
        return value

    def _unpack_tag(self, tag: object, content: object) -> object:
        if not isinstance(tag, str):
            raise InvalidValueError(f"a type tag must be a string, got {type_name(tag)}")
        custom = self._types.find_named(tag)
        if custom is None and tag not in _READERS:
            raise UnknownNameError(f"type {tag!r:.130} is not registered; call `app.register_type` in this process")
        content = self.unpack(content)
        if custom is not None and custom.decode is None:
            return self._convert(content, custom.cls)
        expected, read = _READERS[tag] if custom is None or custom.decode is None else (object, custom.decode)
        if not isinstance(content, expected):
            raise InvalidValueError(f"invalid {tag}: expected {expected.__name__}, got {type_name(content)}")
        try:
            return read(content)
        except Exception as error:
            reraise_if_from_signal_handler(error)
            raise InvalidValueError(f"invalid {tag}: {describe_codec_error(error)}") from error

    def _pack_items(self, items: Iterable[tuple[object, object]], step: str) -> list[object]:
        packed = []
        for key, item in items:
            try:
                packed.append(self.pack(item))
            except InvalidValueError as error:
                error.path = step.format(key) + error.path
                raise
        return packed

    def _pack_dict(self, value: Mapping[Any, Any]) -> object:
        keys = [self.pack(key) for key in value]
        values = self._pack_items(value.items(), "[{!r:.50}]")
        # A dict is stored as a list of pairs if it has keys other than strings, or would be mistaken for a tag.
        if all(type(key) is str for key in keys) and TAG_KEY not in keys:
            return dict(zip(keys, values, strict=True))
        return tagged("dict", list(zip(keys, values, strict=True)))

    def _pack_object(self, value: Any) -> object:
        cls = type(value)
        if not self._is_json and cls in (bytes, bytearray, memoryview):
            return value
        for base, tag, write in _SCALAR_TAGS:
            if issubclass(cls, base):
                return tagged(tag, write(value))
        if (scalar := _base_value(value)) is not value:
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
        items = self._pack_items(enumerate(value), "[{}]")
        # Records are unpacked as dicts, which cannot be in a set. Store a plain list, which the annotation converts.
        if isinstance(value, set | frozenset) and any(type(item) is dict and TAG_KEY not in item for item in items):
            return items
        return next((tagged(tag, items) for base, tag in _COLLECTION_TAGS if isinstance(value, base)), items)

    def _pack_record(self, value: Any, names: Iterable[str]) -> object:
        fields = {name: item for name in names if (item := getattr(value, name, msgspec.UNSET)) is not msgspec.UNSET}
        values = self._pack_items(fields.items(), ".{}")
        if not isinstance(value, msgspec.Struct):
            return dict(zip(fields, values, strict=True))
        config = value.__struct_config__
        renamed = dict(zip(value.__struct_fields__, value.__struct_encode_fields__, strict=True))
        packed: dict[Any, object] = {} if config.tag is None else {config.tag_field: config.tag}
        packed.update(zip(map(renamed.get, fields), values, strict=True))
        return list(packed.values()) if config.array_like else packed

    def _pack_model(self, model: Any) -> object:
        """Pack a pydantic model in its own JSON form, or as Python objects with tags if that form would change it.

        The JSON form cannot represent values such as NaN, or a UUID in an `Any` field.
        """
        try:
            fields = dump_model(model, "json")
            loaded = load_model(type(model), fields)
            check_equivalent(model, loaded, find_type=self._types.find, exact_sequences=True, skip_root=True)
        except ValueError as error:
            reraise_if_from_signal_handler(error)
            packer = Packer(self._types, self._encoding, self._convert, fallback=to_jsonable)
            return packer.pack(dump_model(model, "python"))
        return self.pack(fields)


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
