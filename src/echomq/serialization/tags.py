"""Type tags: a language-neutral form for the values that JSON and msgpack would change.

    {"$echomq": "uuid", "value": "5f0c1b7e-9d0a-4a57-8a1e-0c6f1f1d2b3c"}

For example, JSON returns a UUID as a string and a tuple as a list, unless an annotation converts them back. In such
cases, the codecs in `values.py` have `packing.py` write the value with tags. This module defines the tags.

A tag is looked up in a fixed table and among the types that the application registered, so a payload can never import
the application's or a library's code. The table has these tags:

    uuid, date, timedelta, decimal, path, job_id   the string that JSON has for an annotated value
    datetime, time          ISO 8601 with an optional offset and IANA zone: "2030-01-31T09:00:00+01:00[Europe/Berlin]"
    bytes                   standard base64 with padding
    float                   "nan", "inf" or "-inf"
    tuple, set, frozenset   an array of the items
    dict                    an array of [key, value] pairs
    model                   [fields, unset] of a pydantic model; `unset` has paths such as ["items", 0, "id"]
    unchecked               a whole argument or result that did not match its annotation

A reader ignores the other keys of a tagged value, so `unchecked` can carry a *class note* at any depth:
`{"$echomq": "unchecked", "class": "Plan", "value": "gold"}`. The note is for a value that equals its plain form. It
names `frozendict`, `PurePath`, a class in one of the annotation's unions, or `$objects` for the fields of a model that
has such a value. A reader that does not know the class uses the plain form.

A reader restores the tagged values first, and then validates them against the annotation. It treats every object with
the key `$echomq` as tagged, so write that key without escape sequences. Use the tag `dict` for an application's dict
that has this key, or has keys that are not strings.

With an annotation, a value needs no tag. A dict's keys are then converted to strings in JSON, and a Decimal may be a
number. In msgpack, an int ranges from -2^63 to 2^64 - 1, and an aware datetime is a timestamp, which decodes as UTC.
"""

import base64
import re
from collections import ChainMap
from collections.abc import Callable, MutableMapping
from dataclasses import is_dataclass
from datetime import datetime, time, timedelta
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
from echomq.serialization.codecs import SCALAR_TYPES, type_name
from echomq.serialization.columns import Column
from echomq.serialization.hashing import check_keys
from echomq.serialization.models import ModelFields, is_pydantic_model

TAG_KEY: Final = "$echomq"
UNCHECKED_TAG: Final = "unchecked"
CLASS_KEY: Final = "class"

_search_tag: Final = re.compile(re.escape(TAG_KEY.encode())).search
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
SCALAR_TAGS: Final[tuple[tuple[Any, str, Callable[[Any], object]], ...]] = (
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
EXACT_TAGS: Final[dict[type, tuple[str, Callable[[Any], object]]]] = {
    **{cls: (tag, write) for cls, tag, write in SCALAR_TAGS if tag in ("datetime", "date", "timedelta", "decimal")},
    UUID: ("uuid", msgspec.to_builtins),  # Faster than `str`.
}
COLLECTION_TAGS: Final = ((tuple, "tuple"), (frozenset, "frozenset"), (set, "set"))

# The type of each tag's value, and the function that restores the original from it.
READERS: Final[dict[str, tuple[type, Callable[[Any], object]]]] = {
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
COLUMN_READERS: Final[dict[str, Callable[[Column], Column]]] = {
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
        if name in taken or name in READERS or name == "error":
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


def has_structure(cls: type) -> bool:
    """Return whether a class is an enum, or declares the fields that its instances consist of."""
    is_record = is_dataclass(cls) or is_pydantic_model(cls) or hasattr(cls, "__attrs_attrs__")
    return is_record or issubclass(cls, Enum | msgspec.Struct) or (issubclass(cls, tuple) and hasattr(cls, "_fields"))
