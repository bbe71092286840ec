"""Serialize a task's return value and validate it against the return annotation.

Results are JSON, or msgpack prefixed with the byte 0xC1. Neither format can start with that byte, so readers do not
need to know the writer's encoding.

A value is valid if it decodes to an equivalent value of the annotated type. A tuple is valid for `list`, and a dict
for a dataclass with the same fields. Bytes are not valid for `str`, because the caller would receive base64.
"""

import inspect
import types
import typing
from collections.abc import Callable
from typing import Any, Final

from echomq.errors import DecodeError, InvalidResultError
from echomq.tasks.serialization.codecs import (
    NON_FINITE_HINT,
    Encoding,
    describe_codec_error,
    get_encoder,
    make_decoder,
    reraise_if_from_signal_handler,
)
from echomq.tasks.serialization.hints import format_hint, name_expected_class, type_name
from echomq.tasks.serialization.roundtrip import contains_non_finite

__all__ = ["ResultCodec"]

_MSGPACK_PREFIX: Final = b"\xc1"
_SCALAR_TYPES: Final[frozenset[type]] = frozenset({bool, int, float, str, bytes, types.NoneType})
_NUMBER_TYPES: Final = frozenset({int, float})
_BYTES_TYPES: Final = (bytes, bytearray, memoryview)


class ResultCodec:
    """Encodes and decodes the results of one task.

    Attributes:
        returns_none: Whether the task is annotated `-> None`.
        warned_discarded: Whether the worker has already warned that such a task returned a value.
    """

    __slots__ = (
        "_decoders",
        "_encode",
        "_encoding",
        "_hint",
        "_is_any",
        "_scalars",
        "_task",
        "returns_none",
        "warned_discarded",
    )

    def __init__(self, task: str, hint: object, encoding: Encoding) -> None:
        self._task = task
        self._hint = hint
        self._encoding: Encoding = encoding
        self._encode = get_encoder(encoding)
        self._decoders: dict[Encoding, Callable[[bytes], Any]] = {}
        self._is_any = hint is Any or hint is object
        self._scalars = _scalar_types(hint)
        self.returns_none: bool = hint is types.NoneType
        self.warned_discarded = False

    def encode(self, value: object) -> bytes:
        """Serialize a result. Raises `InvalidResultError` if that fails or the value does not match the annotation."""
        try:
            encoded = self._encode(value)
        except Exception as error:
            raise self._serialization_error(value, error) from error
        # A scalar of exactly the annotated type needs no validation, unless JSON turned NaN or infinity into null.
        is_scalar = type(value) in self._scalars
        if not (is_scalar or self._is_any) or (is_scalar and encoded == b"null" and value is not None):
            if type(value) is bool and self._scalars & _NUMBER_TYPES:
                return self.encode(int(value))  # Type checkers accept bool as int; msgspec does not.
            self._validate(value, encoded)
        return encoded if self._encoding == "json" else _MSGPACK_PREFIX + encoded

    def check_encodable(self, value: object) -> None:
        """Raise `InvalidResultError` if a value that will be discarded cannot be serialized. Ignores the annotation."""
        try:
            self._encode(value)
        except Exception as error:
            raise self._serialization_error(value, error) from error

    def decode(self, encoded: bytes) -> Any:
        """Deserialize a result. Raises `DecodeError` if it does not match the annotation."""
        try:
            if encoded[:1] == _MSGPACK_PREFIX:
                return self._decoder("msgpack")(encoded[1:])
            return self._decoder("json")(encoded)
        except Exception as error:
            reraise_if_from_signal_handler(error)
            reason = name_expected_class(describe_codec_error(error), self._hint)
            raise DecodeError(self._task, reason, kind="result") from error

    def _decoder(self, encoding: Encoding) -> Callable[[bytes], Any]:
        decoder = self._decoders.get(encoding)
        if decoder is None:
            decoder = self._decoders[encoding] = make_decoder(encoding, self._hint)
        return decoder

    def _validate(self, value: object, encoded: bytes) -> None:
        try:
            decoded = self._decoder(self._encoding)(encoded)
        except Exception as error:
            raise self._mismatch_error(value, name_expected_class(describe_codec_error(error), self._hint)) from error
        if isinstance(value, _BYTES_TYPES) != isinstance(decoded, _BYTES_TYPES) or (value is None) != (decoded is None):
            raise self._mismatch_error(value, f"it would be decoded as {type_name(decoded)}")

    def _mismatch_error(self, value: object, detail: str) -> InvalidResultError:
        advice = "Fix the annotation or the return value."
        if self._encoding == "json" and contains_non_finite(value):
            advice = NON_FINITE_HINT
        problem = f"returned {type_name(value)}, but its return type is {format_hint(self._hint):.200}: {detail}"
        return InvalidResultError(self._task, f"{problem}. The job will not be retried. {advice}")

    def _serialization_error(self, value: object, error: Exception) -> InvalidResultError:
        if inspect.iscoroutine(value):
            value.close()  # Avoid a "never awaited" warning that would point at unrelated code.
        advice = "Await the value before returning it." if inspect.isawaitable(value) else "Return JSON data or None."
        problem = f"returned {type_name(value)}, which cannot be encoded: {describe_codec_error(error)}"
        return InvalidResultError(self._task, f"{problem}. The job will not be retried. {advice}")


def _scalar_types(hint: object) -> frozenset[type]:
    """Return the scalar types that the annotation allows directly or in a union."""
    is_union = typing.get_origin(hint) in (typing.Union, types.UnionType)
    members = typing.get_args(hint) if is_union else (hint,)
    return frozenset(cls for cls in _SCALAR_TYPES if cls in members)
