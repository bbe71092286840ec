"""Serialize the results of durable steps and the values of signals.

Both are JSON with type tags, because the code that reads them can be days younger than the code that wrote them.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any

import msgspec

from echomq.errors import InvalidOptionError
from echomq.tasks.serialization.codecs import InvalidValueError
from echomq.tasks.serialization.hints import (
    UnregisteredTypeError,
    UnresolvedHintError,
    UnsupportedHintError,
    check_hint,
    resolve_hints,
)
from echomq.tasks.serialization.tags import TypeRegistry
from echomq.tasks.serialization.values import ValueCodec

__all__ = ["codec_for", "encode_signal", "fingerprint", "return_hint", "signal_from_json"]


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
        return msgspec.json.encode(msgspec.json.decode(text.strip() or "null"))
    except (msgspec.MsgspecError, ValueError, RecursionError):
        # The text is not repeated, because it may hold a secret.
        raise InvalidOptionError("the signal's value", "…", """JSON, such as {"by": "ada"}, "text" or 5""") from None


def fingerprint(item: object, types: TypeRegistry) -> bytes:
    """Return bytes that identify an item of an iteration in any process, as far as that is possible."""
    with suppress(InvalidValueError):
        return codec_for(Any, types).canonicalize(getattr(item, "pk", item))
    return ascii(item).encode()
