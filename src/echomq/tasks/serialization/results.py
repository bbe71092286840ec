"""What a task returns, as bytes and back, by the hint of its result.

JSON, or for a task that asks for msgpack, msgpack behind the byte C1, which begins neither: so a reader need not know
how the writer was set.

A value fits when its reader is given one of the hint that says the same. So a tuple fits where a list is hinted, and a
dict where it has the fields of a dataclass; bytes do not fit where a text is hinted, which would hold their base64.
"""

import inspect
import types
import typing
from collections.abc import Callable
from typing import Any, Final

from echomq.errors import DecodeError, InvalidResultError
from echomq.tasks.serialization.codecs import (
    Encoding,
    describe_codec_error,
    get_encoder,
    make_decoder,
    reraise_if_from_signal_handler,
)
from echomq.tasks.serialization.hints import format_hint, name_expected_class
from echomq.tasks.serialization.roundtrip import contains_non_finite

__all__ = ["ResultCodec"]

_MSGPACK: Final = b"\xc1"
_PLAIN: Final[frozenset[type]] = frozenset({bool, int, float, str, bytes, types.NoneType})
_NUMBERS: Final = frozenset({int, float})
_BYTES: Final = (bytes, bytearray, memoryview)
_DONE: Final = "Its work was done, so it does not run again: "


class ResultCodec:
    """Makes the results of a task into bytes and back. `hint` is that of the result."""

    __slots__ = (
        "_decoders",
        "_encode",
        "_encoding",
        "_hint",
        "_is_any",
        "_plain",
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
        self._plain = _plain_types(hint)
        self.returns_none: bool = hint is types.NoneType
        """Whether the task is to return nothing."""
        self.warned_discarded = False
        """Whether it was told that the task returns something all the same."""

    def encode(self, value: object) -> bytes:
        """Return a result as bytes. Raises `InvalidResultError` for a value that cannot be encoded, or does not fit the hint.

        A value of a type that is hinted as it stands costs no more than its encoding; any other is decoded once.
        """
        try:
            encoded = self._encode(value)
        except Exception as error:
            raise self._unencodable(value, error) from error
        is_plain = type(value) in self._plain
        # A number that JSON has no form for became null.
        if not (is_plain or self._is_any) or (is_plain and encoded == b"null" and value is not None):
            if type(value) is bool and self._plain & _NUMBERS:
                return self.encode(int(value))  # a bool is an int to Python and to type checkers
            self._check_fit(value, encoded)
        return encoded if self._encoding == "json" else _MSGPACK + encoded

    def check_encodable(self, value: object) -> None:
        """Raise `InvalidResultError` for a value that cannot be encoded. Whatever the hint is: nobody is to read it."""
        try:
            self._encode(value)
        except Exception as error:
            raise self._unencodable(value, error) from error

    def decode(self, encoded: bytes) -> Any:
        """Return the result that bytes hold. Raises `DecodeError` when it does not fit the hint."""
        try:
            if encoded[:1] == _MSGPACK:
                return self._decoder("msgpack")(encoded[1:])
            return self._decoder("json")(encoded)
        except Exception as error:
            reraise_if_from_signal_handler(error)
            raise DecodeError(
                self._task, name_expected_class(describe_codec_error(error), self._hint), kind="result"
            ) from error

    def _decoder(self, encoding: Encoding) -> Callable[[bytes], Any]:
        decoder = self._decoders.get(encoding)
        if decoder is None:
            decoder = self._decoders[encoding] = make_decoder(encoding, self._hint)
        return decoder

    def _check_fit(self, value: object, encoded: bytes) -> None:
        try:
            arrives = self._decoder(self._encoding)(encoded)
        except Exception as error:
            raise self._unfit(value, name_expected_class(describe_codec_error(error), self._hint)) from error
        is_bytes = isinstance(value, _BYTES)
        if is_bytes is not isinstance(arrives, _BYTES) or (value is None) is not (arrives is None):
            raise self._unfit(value, f"its reader would be given {_a(arrives)}")

    def _unfit(self, value: object, sentence: str) -> InvalidResultError:
        remedy = "correct the hint, or what is returned"
        if self._encoding == "json" and contains_non_finite(value):
            remedy = 'NaN and infinities have no form in JSON, declare the task with `encoding="msgpack"`'
        told = f"returned {_a(value)}, and its hint says {format_hint(self._hint):.200}: {sentence}. {_DONE}{remedy}"
        return InvalidResultError(self._task, told)

    def _unencodable(self, value: object, error: Exception) -> InvalidResultError:
        told = f"returned {_a(value)}, which cannot be encoded: {describe_codec_error(error)}. "
        if inspect.iscoroutine(value):
            value.close()  # or Python warns of it, in the name of whatever runs then
        if inspect.isawaitable(value):
            return InvalidResultError(self._task, f"{told}It does not run again: await what is returned")
        return InvalidResultError(self._task, f"{told}{_DONE}return what JSON can express, or nothing")


def _plain_types(hint: object) -> frozenset[type]:
    """Return those types that a hint names, alone or in a union, and whose values need no look."""
    is_union = typing.get_origin(hint) in (typing.Union, types.UnionType)
    hinted = typing.get_args(hint) if is_union else (hint,)
    return frozenset(each for each in _PLAIN if each in hinted)


def _a(value: object) -> str:
    name = type(value).__name__[:100]
    return "None" if value is None else f"{'an' if name[:1].lower() in 'aeiou' else 'a'} {name}"
