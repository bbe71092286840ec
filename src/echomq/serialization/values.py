"""Serialize one value according to its annotation, and verify that the reader will get the same value.

Each parameter of a task, and its result, has a `ValueCodec`. The codec decodes what it has just encoded and
compares the copy, so that a value which would change is rejected at the sender. A value that only consists of JSON's
own types cannot change (see `plain.py`), and is merely validated if its annotation asks for no conversion.

Most values take the fast, *plain* route, on which msgspec writes and reads them directly. If that fails or would change
the value, it is written with *type tags* instead. For example, a UUID for a parameter of type `UUID` is a plain string.
For a parameter of type `Any`, it is `{"$echomq": "uuid", "value": "..."}`.

A reader restores the tagged values first and then converts the result to the annotated type. It therefore accepts both
forms at every position, whether or not the writer knew the annotation. A *record* is a dataclass, a struct or a similar
class with declared fields.

A record that was an instance at the sender gets back the fields that were sent (see `post_init.py`). *Untyped input*,
such as JSON that an operator has typed, was never an instance, and keeps what `__post_init__` makes of it.
"""

import re
import typing
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from enum import Enum
from functools import cache, partial
from itertools import islice
from pathlib import Path, PurePath
from types import UnionType
from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET
from msgspec import inspect as info

from echomq.protocol.ids import JobId
from echomq.serialization.codecs import (
    DICTS,
    SCALAR_TYPES,
    DecodeHook,
    Encoding,
    InvalidValueError,
    UnknownNameError,
    describe_codec_error,
    get_encoder,
    make_decoder,
    reraise_if_from_signal_handler,
    type_name,
)
from echomq.serialization.hashing import KeyChecker, decode_untyped
from echomq.serialization.hints import (
    DICT_TYPES,
    OneOf,
    adapt_hint,
    find_key_hints,
    find_union_classes,
    format_hint,
    is_native,
    name_expected_class,
    walk_types,
)
from echomq.serialization.models import ModelFields, ObjectFields, is_pydantic_model, load_model
from echomq.serialization.packing import Packer
from echomq.serialization.plain import Risk, assess
from echomq.serialization.post_init import (
    Convert,
    copy_containers,
    find_type_to_restore,
    restore_fields,
    restore_model_fields,
)
from echomq.serialization.roundtrip import check_equivalent, field_names, has_partial_equality
from echomq.serialization.tags import UNCHECKED_TAG, TypeRegistry, find_tag, tagged

Warn = Callable[[str, str], None]
"""Reports a type mismatch, given the name of the parameter, or "return", and the problem."""

_MAX_ITERATED_ITEMS: Final = 1_000_000
"""Stops an endless generator. The default payload limit is reached long before."""

_MESSAGE_END_LENGTH: Final = 1000
_ARRAY_ORIGINS: Final = (list, tuple, Sequence, Iterable, Collection)
_SET_ORIGINS: Final = (set, frozenset, AbstractSet)
_SCALARS: Final = frozenset({str, int, bool, type(None)})
_MODEL_FIELDS: Final = (ModelFields, ObjectFields)
_MAPPING_ORIGINS: Final = (dict, Mapping)
_NOT_ITERATED: Final = (str, bytes, bytearray, memoryview, Mapping, list, tuple, set, frozenset)
_join: Final = msgspec.msgpack.encode

# Parts of msgspec's messages, such as "Invalid enum value 'gold' - at `$.plan`".
_LOCATED_MESSAGE: Final = re.compile(r"(.*?)(?: - at `(key` in `)?\$(.*)`)?", re.DOTALL)
_UNKNOWN_NAME_MESSAGE: Final = re.compile(r"Invalid (?:enum )?value|Object (?:contains unknown|missing required) field")


class RandomizedValueError(InvalidValueError):
    """Equal values have different encodings, so no key can be derived from them."""


class ValueCodec:
    """Encodes and decodes the values of one annotation. All methods raise `InvalidValueError`.

    Attributes:
        has_classes: Whether the annotation contains a class such as a record, an enum or a model.
        hint: The annotation in the form that msgspec understands.
        may_have_slow_keys: Whether a value can have a set or dict that `KeyChecker` has to check for hash collisions.
    """

    __slots__ = (
        "_annotation",
        "_decode_input",
        "_decode_plain",
        "_decode_untyped",
        "_dicts_as_records",
        "_encode",
        "_encoding",
        "_has_custom",
        "_has_dicts",
        "_has_iterables",
        "_is_native",
        "_is_untyped",
        "_key_checker",
        "_may_convert",
        "_model_packer",
        "_model_reader",
        "_needs_inspection",
        "_packer",
        "_type_to_restore",
        "_types",
        "_union_classes",
        "has_classes",
        "hint",
        "may_have_slow_keys",
    )

    def __init__(
        self,
        hint: object,
        encoding: Encoding,
        types: TypeRegistry,
        *,
        dicts_as_records: bool = False,
        reads_notes: bool = True,
    ) -> None:
        self._annotation = hint
        self.hint: Any = adapt_hint(hint, types)
        self._types = types
        self._encoding: Encoding = encoding
        self._dicts_as_records = dicts_as_records
        self._encode = get_encoder(encoding)
        self._decode_untyped = partial(decode_untyped, encoding=encoding)
        self._decode_plain = make_decoder(encoding, self.hint, decode_hook)
        self._type_to_restore = find_type_to_restore(self.hint)
        parts = list(walk_types(info.type_info(self.hint)))
        custom = [part.cls for part in parts if isinstance(part, info.CustomType)]
        # msgspec's own unions are unambiguous. Only a `OneOf` or a model can choose a member that is merely equal.
        self._union_classes = find_union_classes(hint) if custom else frozenset()
        make_packer = partial(Packer, types, encoding, _convert, union_classes=self._union_classes)
        self._packer = make_packer(reads_notes=reads_notes)
        self._is_untyped = any(isinstance(part, info.AnyType) for part in parts) or any(
            cls is object or isinstance(cls, OneOf) for cls in custom
        )
        self._is_native = all(map(is_native, parts))
        # A native annotation can still turn an integer into a float, or drop the keys that a TypedDict lacks.
        self._may_convert = any(isinstance(part, info.FloatType | info.TypedDictType) for part in parts)
        self._has_dicts = any(isinstance(part, DICT_TYPES) for part in parts)
        # `encode` normally trusts `==` to show that the plain form is exact. But equality ignores the name of a time
        # zone, the order of an OrderedDict and some fields of records, so such values need a closer inspection.
        is_lossy = self._has_dicts or any(isinstance(part, info.DateTimeType | info.TimeType) for part in parts)
        classes = [typing.get_origin(part.cls) or part.cls for part in parts if hasattr(part, "cls")]
        is_lossy = is_lossy or any(isinstance(cls, type) and has_partial_equality(cls) for cls in classes)
        self._needs_inspection = self._is_untyped or is_lossy or bool(custom)
        self._key_checker = KeyChecker(find_key_hints(self.hint), encoding, decode_hook)
        has_any_keys = encoding == "msgpack" and (self._is_untyped or bool(custom))
        self.may_have_slow_keys = has_any_keys or self._key_checker.has_typed_keys
        self._has_custom = bool(custom)
        self._model_packer = self._model_reader = None
        members = (member for cls in custom for member in (cls.members if isinstance(cls, OneOf) else (cls,)))
        if any(map(is_pydantic_model, members)):
            from echomq.serialization.model_reader import ModelReader  # noqa: PLC0415 - few tasks need it

            self._model_packer = make_packer(checks_models=False)
            self._model_reader = ModelReader.find(self.hint)
        self.has_classes = bool(classes)
        self._decode_input = make_decoder(encoding, self.hint, _input_hook) if custom else self._decode_plain
        self._has_iterables = bool(custom) or any(
            isinstance(part, info.CollectionType | info.TupleType | info.DictType) for part in parts
        )

    @property
    def accepts_objects(self) -> bool:
        """Whether msgspec could mistake a tagged value for a dict or record instead of rejecting it."""
        return self._is_untyped or self.has_classes or self._has_dicts

    @property
    def needs_own_decoding(self) -> bool:
        """Whether `decode` does more than msgspec would: it reads models in bulk, or undoes a `__post_init__`."""
        return self._type_to_restore is not None or self._model_reader is not None

    def may_use_custom_encoder(self, encoded: bytes) -> bool:
        """Return whether a registered type or a model's serializer may have written a value in this data."""
        return self._has_custom or (bool(self._types.by_class) and find_tag(encoded) is not None)

    def encode(self, value: object, *, with_tags: bool = False) -> bytes:
        """Serialize a value, and verify that nothing is lost.

        `with_tags` writes the tags that this annotation makes redundant, for a reader with another annotation.
        """
        return self.collect_and_encode(value, with_tags=with_tags)[1]

    def collect_and_encode(self, value: object, *, with_tags: bool = False) -> tuple[object, bytes]:
        """Like `encode`, but first return the value that was written, in which lists have replaced any generators."""
        try:
            try:
                return value, self._encode_checked(value, with_tags=with_tags)
            except Exception as error:
                reraise_if_from_signal_handler(error)
                # Iterables such as generators are rare, and the first attempt rejects them without consuming them.
                if not self._has_iterables or (collected := self._collect(value, self._annotation)) is value:
                    raise
            return collected, self._encode_checked(collected, with_tags=with_tags)
        except Exception as error:
            raise self._translate(error) from _root_cause(error)

    def encode_unchecked(self, value: object) -> bytes:
        """Serialize a value with type tags, leaving it to `decode` to validate it."""
        try:
            return self._encode(self._packer.pack(value))
        except Exception as error:
            raise self._translate(error) from _root_cause(error)

    def decode(self, encoded: bytes | msgspec.Raw) -> Any:
        """Deserialize and validate a value. Raises `UnknownNameError` if another deployed release may accept it."""
        try:
            return self._decode(encoded)
        except Exception as error:
            raise self._translate(error) from _root_cause(error)

    def decode_input(self, encoded: bytes | msgspec.Raw) -> Any:
        """Like `decode`, for untyped input. Only a record with a type tag has its fields restored."""
        try:
            if find_tag(encoded) is None:
                self._key_checker.check_encoded(encoded)
                return self._decode_input(encoded)
            value = self._packer.unpack(self._decode_untyped(encoded))
            self._key_checker.check_decoded(value)
            return _convert_input(value, self.hint)
        except Exception as error:
            raise self._translate(error) from _root_cause(error)

    def canonicalize(self, value: Any) -> bytes:
        """Return bytes that identify a decoded value, whatever the order of its dicts and sets.

        Keys that are derived from arguments, such as that of a unique job, use these bytes.

        Raises:
            RandomizedValueError: The encoder of a registered type returns something else each time.
        """
        walk = _Canonicalizer(self._types, self._encode, self.encode_unchecked)
        canonical = walk.canonicalize(value)
        if walk.encoded_types and canonical != walk.canonicalize(value):
            names = " or ".join(sorted(walk.encoded_types))
            raise RandomizedValueError(f"{names} is encoded differently each time")
        return canonical

    def _decode(self, encoded: bytes | msgspec.Raw) -> Any:
        if find_tag(encoded) is None:
            self._key_checker.check_encoded(encoded)
            return self._decode_untagged(encoded)
        value = self._packer.unpack(self._decode_untyped(encoded))
        self._key_checker.check_decoded(value)
        models = None if self._model_reader is None else self._model_reader.read(value)
        return _convert(value, self.hint) if models is None else models

    def _decode_untagged(self, encoded: bytes | msgspec.Raw) -> Any:
        if (reader := self._model_reader) is not None:
            is_json = self._encoding == "json"
            models = reader.read_json(bytes(encoded)) if is_json else reader.read(self._decode_untyped(encoded))
            if models is not None:
                return models
        value = self._decode_plain(encoded)
        if self._type_to_restore is None:
            return value
        return restore_fields(value, self._decode_untyped(encoded), self._type_to_restore, _convert_with_msgspec)

    def _encode_checked(self, value: object, *, with_tags: bool) -> bytes:
        is_inspected = self._needs_inspection or (self.has_classes and bool(self._types.by_class))
        risk = assess(value, self._types, self._encoding) if is_inspected or self._is_native else Risk.VISIBLE
        if with_tags and risk is not Risk.NONE:
            try:
                return self._encode_tagged(value)
            except Exception as error:  # A few types, such as `msgspec.Raw`, only have the plain form.
                reraise_if_from_signal_handler(error)
        encoded = None if risk is Risk.HIDDEN and is_inspected else self._encode_plain(value, risk)
        return self._encode_tagged(value) if encoded is None else encoded

    def _encode_tagged(self, value: object) -> bytes:
        if self._model_packer is not None:
            # Most models survive in their JSON form. Only if one does not is each model tried on its own.
            try:
                encoded = self._encode(self._model_packer.pack(value))
                check_equivalent(
                    value,
                    self._decode(encoded),
                    find_type=self._types.find,
                    union_classes=self._union_classes,
                    exact_sequences=True,
                )
            except Exception as error:
                reraise_if_from_signal_handler(error)
            else:
                return encoded
        encoded = self._encode(self._packer.pack(value))
        self._check(value, self._decode(encoded))
        return encoded

    def _encode_plain(self, value: object, risk: Risk) -> bytes | None:
        """Serialize a value without tags, or return None if it would not survive that."""
        try:
            encoded = self._encode(value)
            # The value itself contains the text of a tag, which a reader would misread in the plain form.
            if find_tag(encoded) is not None:
                return None
            if risk is Risk.NONE and self._is_native:
                # The reader will parse exactly this value, so it only remains to validate it.
                decoded = msgspec.convert(value, self.hint)
                if not self._may_convert:
                    return encoded
            else:
                decoded = self._decode_untagged(encoded)
            if decoded != value:
                if self._is_untyped:  # Nothing would turn a list back into a tuple.
                    return None
                self._check(value, decoded)
            elif self._union_classes:
                self._check(value, decoded)
        except Exception as error:
            reraise_if_from_signal_handler(error)
            return None
        return encoded

    def _check(self, value: object, decoded: object) -> None:
        if type(value) in _SCALARS and type(decoded) is type(value) and decoded == value:
            return
        check_equivalent(
            value,
            decoded,
            find_type=self._types.find,
            union_classes=self._union_classes,
            dicts_as_records=self._dicts_as_records,
        )

    def _collect(self, value: Any, hint: Any) -> Any:
        """Replace generators, ranges, views and similar objects wherever the annotation asks for a collection."""
        origin, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
        if origin is Annotated:
            return self._collect(value, arguments[0])
        if origin in (typing.Union, UnionType):
            for member in arguments:
                value = self._collect(value, member)
            return value
        if self._types.find(type(value)) is not None:
            return value
        value = _to_collection(value, origin)
        if not arguments or not typing.get_args(item_hint := arguments[-1]):
            return value
        if type(value) is list and _are_collected(value, item_hint):
            return value
        if type(value) is dict and origin in _MAPPING_ORIGINS:
            return {key: self._collect(item, item_hint) for key, item in value.items()}
        if type(value) is list and len(arguments) == 1:
            return [self._collect(item, item_hint) for item in value]
        return value

    def _translate(self, error: Exception) -> InvalidValueError:
        """Convert any error from msgspec or from user code to an `InvalidValueError` with a one-line reason."""
        reraise_if_from_signal_handler(error)
        located = _locate(error, self.hint)
        return type(located)(describe_codec_error(located), located.path)


class LenientCodec(ValueCodec):
    """Warns about a value that does not match the annotation, and then serializes it without the annotation.

    Tasks with `on_type_mismatch="warn"` use this codec.

    The value is wrapped in an `unchecked` tag, the *mark*, so that the reader ignores the annotation too. `can_mark`
    is False for `*args` and `**kwargs`, whose containers are taken apart and so cannot be wrapped.
    """

    __slots__ = ("_can_mark", "_mark", "_name", "_untyped", "_warn")

    def __init__(
        self, hint: object, encoding: Encoding, types: TypeRegistry, warn: Warn, name: str, *, can_mark: bool = True
    ) -> None:
        super().__init__(hint, encoding, types, dicts_as_records=name == "return")
        self._untyped = ValueCodec(Any, encoding, types)
        self._warn = warn
        self._name = name
        self._can_mark = can_mark
        self._mark = self._encode(tagged(UNCHECKED_TAG, 0)).rstrip(b"0}\0")  # Everything before the value.

    def collect_and_encode(self, value: object, *, with_tags: bool = False) -> tuple[object, bytes]:
        """Serialize a value. Raises `InvalidValueError` only if it cannot be serialized without the annotation."""
        try:
            return super().collect_and_encode(value, with_tags=with_tags)
        except InvalidValueError as error:
            encoded = self._fall_back(error, lambda: self._untyped.encode(value, with_tags=with_tags))
        # Without the mark, the reader would convert what it can, such as a string to a UUID.
        return value, self._encode(tagged(UNCHECKED_TAG, msgspec.Raw(encoded))) if self._can_mark else encoded

    def decode(self, encoded: bytes | msgspec.Raw) -> Any:
        """Deserialize a value. Raises `InvalidValueError` only if that also fails without the annotation."""
        return self._decode_leniently(super().decode, encoded)

    def decode_input(self, encoded: bytes | msgspec.Raw) -> Any:
        """Like `decode`, for untyped input."""
        return self._decode_leniently(super().decode_input, encoded)

    def _decode_leniently(self, decode: Callable[[bytes | msgspec.Raw], Any], encoded: bytes | msgspec.Raw) -> Any:
        if memoryview(encoded)[: len(self._mark)] == self._mark:
            return self._untyped.decode(encoded)
        try:
            return decode(encoded)
        except InvalidValueError as error:
            return self._fall_back(error, lambda: self._untyped.decode(encoded))

    def _fall_back[T](self, mismatch: InvalidValueError, convert: Callable[[], T]) -> T:
        try:
            converted = convert()
        except InvalidValueError:
            raise mismatch from mismatch.__cause__
        self._warn(self._name, mismatch.describe())
        return converted


class _Canonicalizer:
    """One call of `ValueCodec.canonicalize`.

    Attributes:
        encoded_types: The names of the registered types whose encoders have been called.
    """

    __slots__ = ("_encode_plain", "_encode_tagged", "_known_keys", "_types", "encoded_types")

    def __init__(
        self, types: TypeRegistry, encode_plain: Callable[[object], bytes], encode_tagged: Callable[[object], bytes]
    ) -> None:
        self._types = types
        self._encode_plain = encode_plain
        self._encode_tagged = encode_tagged
        # The rows of a list repeat their keys. Only strings are remembered, because 1, 1.0 and True are equal.
        self._known_keys: dict[str, bytes] = {}
        self.encoded_types: set[str] = set()

    def canonicalize(self, value: Any) -> bytes:
        cls = type(value)
        if cls in _SCALARS:
            try:
                return _join(("", (self._encode_plain(value),)))
            except Exception as error:  # Such as a lone surrogate. `_encode_tagged` raises the usual error.
                reraise_if_from_signal_handler(error)
        if cls in SCALAR_TYPES:
            return _join(("", (self._encode_tagged(value),)))
        custom = self._types.find(cls)
        if custom is not None and custom.encode is not None:
            self.encoded_types.add(custom.name)
            kind, parts = custom.name, [self.canonicalize(custom.encode(value))]
        elif isinstance(value, DICTS):
            kind, parts = "dict", self._canonicalize_pairs(value.items())
        elif isinstance(value, set | frozenset):
            kind, parts = "set", sorted(map(self.canonicalize, value))
        elif isinstance(value, list | tuple):
            kind, parts = "list", list(map(self.canonicalize, value))
        elif (names := field_names(value)) is not None:
            fields = dict(value) if is_pydantic_model(cls) else {name: getattr(value, name, UNSET) for name in names}
            kind = cls.__name__
            parts = self._canonicalize_pairs(field for field in fields.items() if field[1] is not UNSET)
        else:  # The class note of a `PurePath` is not part of its key.
            kind, parts = "", [self._encode_tagged(Path(str(value)) if isinstance(value, PurePath) else value)]
        return _join((kind, parts))

    def _canonicalize_pairs(self, pairs: Iterable[tuple[Any, Any]]) -> list[bytes]:
        parts, known_keys = [], self._known_keys
        for key, item in pairs:
            if type(key) is not str:
                canonical_key = self.canonicalize(key)
            elif key in known_keys:
                canonical_key = known_keys[key]
            else:
                canonical_key = known_keys[key] = self.canonicalize(key)
            parts.append(_join(("list", (canonical_key, self.canonicalize(item)))))
        parts.sort()
        return parts


def decode_stored_arguments(encoded: bytes | msgspec.Raw, encoding: Encoding) -> dict[str, Any]:
    """Deserialize arguments without knowing their task. One that needs a registered type keeps its tags."""
    decode = msgspec.json.decode if encoding == "json" else msgspec.msgpack.decode
    arguments = decode(encoded, type=dict[str, msgspec.Raw])
    return {name: decode_stored_value(raw, encoding) for name, raw in arguments.items()}


def decode_stored_value(encoded: bytes | msgspec.Raw, encoding: Encoding) -> Any:
    """Deserialize a value without an annotation. If it needs a registered type, it keeps its tags."""
    try:
        return _untyped_codec(encoding).decode(encoded)
    except InvalidValueError:
        return decode_untyped(encoded, encoding)


@cache
def _untyped_codec(encoding: Encoding) -> ValueCodec:
    return ValueCodec(Any, encoding, TypeRegistry(), reads_notes=False)


def decode_hook(cls: Any, value: Any, *, is_input: bool = False) -> object:
    """Convert a decoded value to a class that msgspec does not support natively."""
    if isinstance(cls, OneOf):
        member = _convert_to_member(value, cls.members, _convert_input if is_input else _convert)
        if cls.choices and member not in cls.choices:
            raise UnknownNameError(f"Invalid enum value {member!r:.100}")
        return member
    cls = typing.get_origin(cls) or cls
    if isinstance(value, cls):
        return value
    if is_pydantic_model(cls):
        return load_model(cls, value, None if is_input else restore_model_fields)
    if isinstance(value, PurePath) and issubclass(cls, PurePath):
        return cls(value)
    expected = str if cls is JobId or issubclass(cls, PurePath) else _scalar_base(cls)
    if type(value) is not expected and (expected, type(value)) != (float, int):
        raise InvalidValueError(f"Expected `{cls.__name__}`, got `{type_name(value)}`")
    return cls(value)


_input_hook: Final = partial(decode_hook, is_input=True)


def _scalar_base(cls: type) -> type | None:
    return next((base for base in (str, int, float) if issubclass(cls, base)), None)


def _convert(value: object, hint: Any) -> Any:
    """Convert untyped data to an annotation. The records in the result have the field values of that data."""
    if (part := find_type_to_restore(hint)) is None:
        return _convert_with_msgspec(value, hint)
    return restore_fields(_convert_with_msgspec(copy_containers(value), hint), value, part, _convert_with_msgspec)


def _convert_input(value: object, hint: Any) -> Any:
    # A union tries its members in turn, and the `__post_init__` of one must not edit the data for the next.
    return _convert_with_msgspec(copy_containers(value), hint, _input_hook)


def _convert_with_msgspec(value: object, hint: Any, hook: DecodeHook = decode_hook) -> Any:
    try:
        return msgspec.convert(value, hint, str_keys=True, dec_hook=hook)
    except msgspec.ValidationError as error:
        # A tag may already have restored an enum member. If the enum has integer values but is not an `IntEnum`,
        # msgspec rejects the member, so try again with the plain integers.
        if "Expected `int" in str(error):
            with suppress(msgspec.ValidationError, RecursionError):
                return msgspec.convert(_unwrap_int_members(value), hint, str_keys=True, dec_hook=hook)
        raise _locate(error, hint) from error


def _unwrap_int_members(value: Any) -> Any:
    if type(value) in DICTS:
        return type(value)({_unwrap_int_members(key): _unwrap_int_members(item) for key, item in value.items()})
    if type(value) in (list, tuple, set, frozenset):
        return type(value)(map(_unwrap_int_members, value))
    return value.value if isinstance(value, Enum) and type(value.value) is int else value


def _convert_to_member(value: object, members: tuple[Any, ...], convert: Convert) -> object:
    """Convert a value to the member of a union that has its class, or else to the first member that accepts it."""
    errors: list[InvalidValueError] = []
    for member in sorted(members, key=lambda member: not _is_instance(value, member)):
        if (
            _is_instance(value, member)
            and type(value).__module__ != "builtins"
            and not isinstance(value, _MODEL_FIELDS)
        ):
            return value  # It was restored from its tag.
        try:
            return convert(value, member)
        except InvalidValueError as error:
            errors.append(error)
        except Exception as error:
            reraise_if_from_signal_handler(error)
            errors.append(InvalidValueError(describe_codec_error(error)))
    if len(errors) == 1:
        raise errors[0]
    problem = f"Expected `{' | '.join(map(format_hint, members))}`, got `{type_name(value)}`"
    unknown = next((error for error in errors if isinstance(error, UnknownNameError)), None)
    raise InvalidValueError(problem) if unknown is None else UnknownNameError(f"{problem} ({unknown.reason})")


def _is_instance(value: object, hint: object) -> bool:
    cls = typing.get_origin(hint) or hint
    return is_pydantic_model(cls) if isinstance(value, _MODEL_FIELDS) else cls in type(value).__mro__


def _to_collection(value: Any, origin: object) -> object:
    cls = type(value)
    if origin in _MAPPING_ORIGINS:
        is_view = issubclass(cls, Mapping) and not issubclass(cls, dict) and not hasattr(cls, "getlist")
        return dict(value) if is_view else value
    if origin in (Iterable, Collection) and issubclass(cls, set | frozenset):
        return list(value)
    if origin not in (*_ARRAY_ORIGINS, *_SET_ORIGINS) or not _is_lazy_iterable(cls):
        return value
    items = list(islice(value, _MAX_ITERATED_ITEMS + 1))
    if len(items) > _MAX_ITERATED_ITEMS:
        raise InvalidValueError(f"{cls.__name__} yields more than {_MAX_ITERATED_ITEMS:,} items")
    return set(items) if origin in _SET_ORIGINS else items


def _are_collected(items: list[Any], hint: Any) -> bool:
    """Return whether some items are lists or dicts, and their annotation asks for no collection inside them."""
    is_flat = typing.get_origin(hint) in (list, dict) and not typing.get_args(typing.get_args(hint)[-1])
    return is_flat and {list, dict}.issuperset(map(type, items))


def _is_lazy_iterable(cls: type) -> bool:
    # Models, files and proxies such as Django's lazy strings are iterable too, but are not collections of items.
    if issubclass(cls, _NOT_ITERATED) or not issubclass(cls, Iterable):
        return False
    return not (is_pydantic_model(cls) or hasattr(cls, "read") or hasattr(cls, "encode"))


def _locate(error: Exception, hint: object) -> InvalidValueError:
    """Split an error into its reason and its path."""
    if isinstance(error, InvalidValueError):
        return error
    if not isinstance(error, msgspec.ValidationError):
        return InvalidValueError(describe_codec_error(error))
    message = str(error)
    # A long message quotes a large value, on which the patterns below could take quadratic time.
    if len(message) > 2 * _MESSAGE_END_LENGTH:
        message = f"{message[:_MESSAGE_END_LENGTH]}…{message[-_MESSAGE_END_LENGTH:]}"
    match = _LOCATED_MESSAGE.fullmatch(name_expected_class(message, hint))
    assert match is not None
    reason, path = f"{match[1]} as a key" if match[2] else match[1], match[3] or ""
    if isinstance(cause := error.__cause__, InvalidValueError):  # Raised by decode_hook().
        return type(cause)(cause.reason, path + cause.path)
    # Only msgspec's own messages are matched. An error with a cause has the application's message, such as from a
    # `__post_init__`.
    is_unknown_name = cause is None and _UNKNOWN_NAME_MESSAGE.match(str(error))
    return (UnknownNameError if is_unknown_name else InvalidValueError)(reason, path)


def _root_cause(error: Exception) -> BaseException | None:
    return error.__cause__ if isinstance(error, InvalidValueError) else error
