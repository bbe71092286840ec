"""Serialize the results of `ctx.step`, the values of signals, and the chunks of output that a task streams.

A *step* is a function call inside a task whose result is stored, so that a later attempt of the job reads the result
instead of repeating the call. A *signal* is a value that is sent to a job, which can wait for it.

A later release of the application may read these values days afterwards. They are therefore all JSON with *type tags*,
such as `{"$echomq": "uuid", "value": "..."}`, which name the types that JSON lacks (see `tags.py`). A *record* is a
dataclass, a struct, a pydantic model or a similar class with declared fields.
"""

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import EnumType
from functools import lru_cache, partial
from types import FunctionType, MethodType, NoneType, UnionType
from typing import Annotated, Any, ClassVar, Final, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints

import msgspec

from echomq._utils.introspection import find_loaded_class
from echomq.errors import InvalidOptionError
from echomq.serialization.codecs import DICTS, InvalidValueError, UnknownNameError, type_name
from echomq.serialization.encryption import escape_marker
from echomq.serialization.hints import (
    UnregisteredTypeError,
    UnresolvedHintError,
    UnsupportedHintError,
    check_hint,
    resolve_hints,
)
from echomq.serialization.roundtrip import field_names
from echomq.serialization.secrets import NOT_A_PARAMETER, has_secret
from echomq.serialization.tags import UNCHECKED_TAG, RegisteredType, TypeRegistry, has_structure, tagged
from echomq.serialization.values import ValueCodec, decode_stored_value

# The bytes before the value in `{"$echomq":"unchecked","value":...}` and `{"$echomq":"error","value":...}`.
_UNCHECKED_PREFIX: Final = msgspec.json.encode(tagged(UNCHECKED_TAG, 0)).removesuffix(b"0}")
_LOST_PREFIX: Final = msgspec.json.encode(tagged("error", 0)).removesuffix(b"0}")
# The bytes before a signal's value that is untyped input. A reader that does not know `untyped` only sees the tag.
_UNTYPED_PREFIX: Final = _UNCHECKED_PREFIX.replace(b'"value"', b'"untyped":true,"value"')

OVERSIZED_RESULT: Final = msgspec.json.encode(tagged("error", "the job's results would exceed `max_payload_bytes`"))
"""Stored instead of a result that does not fit. It is small enough to be accepted beyond that limit."""


class LostResultError(InvalidValueError):
    """A step has finished, but its result could not be stored."""


class ResultOf(NamedTuple):
    """Wraps the annotation of a step's result, so that `codec_for` returns a `StepCodec` for it."""

    hint: Any


class _LoadedTypes(TypeRegistry):
    """A registry in which each enum or record class that its module exposes counts as registered, as `module:qualname`.

    A stored name can only select a class that this process has already loaded, so stored data never causes an import.
    """

    __slots__ = ()

    @property
    def has_strings(self) -> bool:
        return True

    def find(self, cls: object) -> RegisteredType | None:
        if (registered := super().find(cls)) is not None or not isinstance(cls, type):
            return registered
        name = f"{cls.__module__}:{cls.__qualname__}"
        return RegisteredType(cls, name, None, None) if _find_data_class(name) is cls else None

    def find_named(self, name: str) -> RegisteredType | None:
        if ":" not in name:
            return super().find_named(name)
        if (cls := _find_data_class(name)) is None:
            raise UnknownNameError(
                f"the class {name!r:.200} is not loaded. Import its module at the top of the task's module."
                " If the class has moved, import it in its old module too"
            )
        return RegisteredType(cls, name, None, None)


def _find_data_class(name: str) -> type | None:
    module, _, qualname = name.partition(":")
    cls = find_loaded_class(module, qualname)
    return cls if cls is not None and _is_data_class(cls) else None


@lru_cache(maxsize=1024)
def _is_data_class(cls: type) -> bool:
    return has_structure(cls) and not has_secret(cls)


class StepCodec(ValueCodec):
    """Stores whatever the function of a step has returned, because calling it again would repeat its effect.

    Without a return annotation, enums and records are stored with the names of their classes. A value that does not
    match the annotation is wrapped in an `unchecked` tag, and can be read once the annotation is corrected. A value
    that cannot be serialized is replaced by `{"$echomq": "error", "value": "<reason>"}`.
    """

    __slots__ = ("_named", "_untyped")

    def __init__(self, hint: object, types: TypeRegistry) -> None:
        super().__init__(hint, "json", types, dicts_as_records=True)
        # Two fallbacks, which both know classes by name. `_named` applies the annotation, and `_untyped` does not.
        self._named = ValueCodec(hint, "json", _LoadedTypes(types), dicts_as_records=True)
        self._untyped = self_describing_codec(types)

    def encode(self, value: object, *, with_tags: bool = True) -> bytes:
        """Serialize a result without raising. `decode` raises any problem instead, in this and every later attempt."""
        try:
            if self.hint in (Any, object):
                return self._untyped.encode(value, with_tags=with_tags)
            with suppress(InvalidValueError):
                return super().encode(value, with_tags=with_tags)
            return _UNCHECKED_PREFIX + self._untyped.encode(value, with_tags=with_tags) + b"}"
        except InvalidValueError as error:
            reason = f"returned {type_name(value)}, which cannot be stored: {error.describe().rstrip('.')}"
            return msgspec.json.encode(tagged("error", reason.encode(errors="replace").decode()))

    def decode(self, encoded: bytes | msgspec.Raw) -> Any:
        """Deserialize a result. Raises `LostResultError` if it was not stored."""
        encoded = bytes(encoded)
        if encoded.startswith(_LOST_PREFIX):
            raise LostResultError(str(self._untyped.decode(encoded[len(_LOST_PREFIX) : -1])))
        # The value did not match the annotation when it was stored. Decoding it directly would convert it, and could
        # drop parts of it. Encoding it again first raises unless the current annotation preserves the value.
        if encoded.startswith(_UNCHECKED_PREFIX):
            return self._named.decode(self._named.encode(self._untyped.decode(encoded), with_tags=True))
        try:
            return super().decode(encoded)
        except UnknownNameError:
            # The value may have been stored with class names, before the function had a return annotation.
            return self._named.decode(encoded)


class _SignalCodec(ValueCodec):
    """Recognizes the value of a signal that is marked as untyped input."""

    __slots__ = ()

    def decode(self, encoded: bytes | msgspec.Raw) -> Any:
        if (data := bytes(encoded)).startswith(_UNTYPED_PREFIX):
            return self.decode_input(data[len(_UNTYPED_PREFIX) : -1])
        return super().decode(data)


def self_describing_codec(types: TypeRegistry) -> ValueCodec:
    """Return a codec without an annotation that keeps enums and records, for data that only a worker writes."""
    return ValueCodec(Any, "json", _LoadedTypes(types))


def return_hint(function: Callable[..., object]) -> ResultOf:
    """Return the type that a callable declares for its result, or `Any`."""
    while isinstance(function, partial):
        function = function.func
    if isinstance(function, type):
        return ResultOf(function)
    plain = function.__func__ if type(function) is MethodType else function
    try:
        # The cache would keep the variables of a nested function alive. `functools.wraps` replaces `__qualname__`.
        if type(plain) is FunctionType and "<locals>" not in plain.__code__.co_qualname:
            with suppress(UnresolvedHintError):
                return _cached_return_hint(plain)
        return ResultOf(resolve_hints(function, ["return"], {}).get("return", Any))
    except UnresolvedHintError, UnsupportedHintError:
        return ResultOf(Any)


@lru_cache(maxsize=1024)
def _cached_return_hint(function: Callable[..., object]) -> ResultOf:
    """Raise for an undefined name, which may be defined by the next call."""
    return ResultOf(resolve_hints(function, ["return"]).get("return", Any))


@lru_cache(maxsize=1024)
def codec_for(hint: Any, types: TypeRegistry) -> ValueCodec:
    """Return the codec for an annotation. An indefinite type, such as a type variable, counts as `Any`.

    Raises:
        UnregisteredTypeError: Values of this type cannot be serialized.
    """
    if is_result := isinstance(hint, ResultOf):
        hint = hint.hint
    if has_secret(hint):
        raise UnregisteredTypeError("the value", NOT_A_PARAMETER)
    try:
        check_hint("the value", hint, types)
    except UnregisteredTypeError:
        raise
    except UnresolvedHintError, UnsupportedHintError:
        hint = Any
    return StepCodec(hint, types) if is_result else _SignalCodec(hint, "json", types, dicts_as_records=True)


def encode_signal(value: object, types: TypeRegistry) -> bytes:
    """Serialize the value of a signal, or raise `InvalidOptionError`. Without a record in it, it is untyped input."""
    encoded = encode_unchecked(value, types)
    return encoded if _has_untagged_record(value, types) else _mark_untyped(encoded)


def _has_untagged_record(value: Any, types: TypeRegistry) -> bool:
    if types.find(type(value)) is not None:
        return False
    if issubclass(type(value), (*DICTS, list, tuple, set, frozenset)):
        return any(
            _has_untagged_record(item, types) for item in (value.values() if isinstance(value, DICTS) else value)
        )
    return field_names(value) is not None


def _mark_untyped(encoded: bytes) -> bytes:
    return encoded if encoded == b"null" else _UNTYPED_PREFIX + encoded + b"}"


def encode_unchecked(value: object, types: TypeRegistry) -> bytes:
    """Serialize a value for a reader that will validate it, or raise `InvalidOptionError`."""
    try:
        return codec_for(Any, types).encode_unchecked(value)
    except InvalidValueError as error:
        expected = "serializable, such as a number, a dict or a dataclass"
        raise InvalidOptionError("value", type(value).__name__, expected, hint=error.describe()) from error


def decode_unchecked(data: bytes, types: TypeRegistry) -> Any:
    """Deserialize what `encode_unchecked` returns. A type that is not registered keeps its tags.

    Raises:
        ValueError: The data is not valid JSON. This can also be a `MsgspecError` or a `RecursionError`.
    """
    try:
        return codec_for(Any, types).decode(data)
    except InvalidValueError:
        return decode_stored_value(data, "json")


def signal_from_json(text: str) -> bytes:
    """Serialize the value that an operator has typed, as `encode_signal` would. Raises `InvalidOptionError`."""
    try:
        return _mark_untyped(escape_marker(msgspec.json.encode(msgspec.json.decode(text.strip() or "null"))))
    except msgspec.MsgspecError, ValueError, RecursionError:
        # The text is not repeated, because it may hold a secret.
        raise InvalidOptionError("the signal's value", "…", """JSON, such as {"by": "ada"}, "text" or 5""") from None


def describe_shape(hint: Any, depth: int = 3) -> str:
    """Describe the JSON that an annotation expects, such as `{"by": str, "tags": [str]}`. Empty for `Any`."""

    def describe(inner: Any) -> str:
        return describe_shape(inner, depth - 1) or "any"

    origin, members = get_origin(hint), get_args(hint)
    if hint is Any:
        return ""
    if origin is Annotated:
        return describe_shape(members[0], depth)
    if origin is Literal or isinstance(hint, EnumType):
        values = members or [member.value for member in hint]
        return " | ".join(json.dumps(value, default=str) for value in values)
    if origin in (Union, UnionType):
        return " | ".join(map(describe, members))
    if origin in (list, set, frozenset, Sequence) and members:
        return f"[{describe(members[0])}]"
    if depth > 0 and (fields := _fields_of(hint)):
        return "{" + ", ".join(f'"{name}": {describe(each)}' for name, each in fields.items()) + "}"
    return "null" if hint is NoneType else getattr(hint, "__name__", str(hint))


def _fields_of(hint: Any) -> dict[str, Any]:
    if hasattr(hint, "model_fields"):
        return {name: field.annotation for name, field in hint.model_fields.items()}
    with suppress(NameError, TypeError):
        return {name: each for name, each in get_type_hints(hint).items() if get_origin(each) is not ClassVar}
    return {}
