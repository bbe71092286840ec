"""Serialize the results of durable steps and the values of signals.

Both are JSON with type tags, because the code that reads them can be days younger than the code that wrote them.
"""

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import EnumType
from functools import lru_cache, partial
from types import NoneType, UnionType
from typing import Annotated, Any, ClassVar, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

from echomq.errors import InvalidOptionError
from echomq.tasks.serialization.codecs import InvalidValueError
from echomq.tasks.serialization.encryption import escape_marker
from echomq.tasks.serialization.hints import (
    UnregisteredTypeError,
    UnresolvedHintError,
    UnsupportedHintError,
    check_hint,
    resolve_hints,
)
from echomq.tasks.serialization.secrets import NOT_A_PARAMETER, has_secret
from echomq.tasks.serialization.tags import TypeRegistry
from echomq.tasks.serialization.values import ValueCodec


def return_hint(function: Callable[..., object]) -> Any:
    """Return the type that a callable declares for its result, or `Any`."""
    while isinstance(function, partial):
        function = function.func
    if isinstance(function, type):
        return function
    try:
        return resolve_hints(function, ["return"], {}).get("return", Any)
    except (UnresolvedHintError, UnsupportedHintError):
        return Any


@lru_cache(maxsize=1024)
def codec_for(hint: Any, types: TypeRegistry) -> ValueCodec:
    """Return the codec for an annotation. One that names no definite type, such as a type variable, counts as `Any`.

    Raises:
        UnregisteredTypeError: Values of this type cannot be serialized.
    """
    if has_secret(hint):
        raise UnregisteredTypeError("the value", NOT_A_PARAMETER)
    try:
        check_hint("the value", hint, types)
    except UnregisteredTypeError:
        raise
    except (UnresolvedHintError, UnsupportedHintError):
        hint = Any
    return ValueCodec(hint, "json", types, dicts_as_records=True)


def encode_signal(value: object, types: TypeRegistry) -> bytes:
    """Serialize a value for a task that will validate it, or raise `InvalidOptionError`."""
    try:
        return codec_for(Any, types).encode_unchecked(value)
    except InvalidValueError as error:
        expected = "serializable, such as a number, a dict or a dataclass"
        raise InvalidOptionError("value", type(value).__name__, expected, hint=error.describe()) from error


def signal_from_json(text: str) -> bytes:
    """Serialize the value that an operator has typed, as `encode_signal` would. Raises `InvalidOptionError`."""
    try:
        return escape_marker(msgspec.json.encode(msgspec.json.decode(text.strip() or "null")))
    except (msgspec.MsgspecError, ValueError, RecursionError):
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
