"""Python values as JSON or msgpack bytes, and back by a type hint.

JSON is the default, since every language writes it. msgpack is for tasks that ask for it: bytes and NaN travel in it as
they are. Neither can run code when it is read; there is no pickle.
"""

from collections.abc import Callable
from functools import partial
from pathlib import PurePath
from typing import Any, Final, Literal, cast

import msgspec

from echomq.tasks.models import is_pydantic_model, model_from_json, model_to_json
from echomq.tasks.paths import is_path, path_from_text

__all__ = ["Encoding", "describe_codec_error", "encode", "get_encoder", "make_decoder"]

Encoding = Literal["json", "msgpack"]
"""How a task's arguments and results are written."""

_MAX_MESSAGE_LENGTH: Final = 500


def encode(encoding: Encoding, value: object) -> bytes:
    """Return a value as bytes. Raises whatever a value raises that has no such form: see `describe_codec_error`."""
    return _ENCODERS[encoding](value)


def get_encoder(encoding: Encoding) -> Callable[[object], bytes]:
    """Return what `encode` uses, for whoever encodes often."""
    return _ENCODERS[encoding]


def make_decoder(encoding: Encoding, hint: object) -> Callable[[bytes], Any]:
    """Return what makes bytes into a value of this hint. For bytes that do not fit it raises.

    Mostly what msgspec raises, but hooks of the types themselves, such as ``__post_init__``, may raise anything.

    Types must match: no text becomes a number. Making a decoder is slow, using it is fast: keep it.
    """
    if encoding == "json":
        return msgspec.json.Decoder(hint, dec_hook=_decode_hook).decode
    return msgspec.msgpack.Decoder(hint, dec_hook=_decode_hook).decode


def describe_codec_error(error: BaseException) -> str:
    """Return what was wrong with a value or bytes, as one bounded line of text. Never raises."""
    if isinstance(error, RecursionError):
        return "it is nested too deeply, or contains itself"
    if isinstance(error, UnicodeEncodeError):
        return "a text in it has half a surrogate pair, which UTF-8 cannot express"
    try:
        text = " ".join(str(error).split()) or type(error).__name__
    except Exception:
        text = type(error).__name__
    text = text if len(text) <= _MAX_MESSAGE_LENGTH else f"{text[:_MAX_MESSAGE_LENGTH]}…"
    return text.encode("utf-8", "replace").decode()


def _encode_hook(value: object, *, raw: bool) -> object:
    if is_pydantic_model(type(value)):
        text = model_to_json(cast("Any", value))
        return msgspec.Raw(text) if raw else msgspec.json.decode(text)
    if isinstance(value, PurePath):
        return str(value)
    raise TypeError(f"a value of the type {type(value).__qualname__} has no form that can travel")


def _decode_hook(hint: type[Any], value: object) -> object:
    """Make what msgspec does not know: `object`, which is any value, models and paths."""
    if hint is object:
        return value
    if is_pydantic_model(hint):
        return model_from_json(hint, msgspec.json.encode(value))
    if is_path(hint):
        return path_from_text(hint, value)
    raise TypeError(f"values of {hint.__qualname__} cannot travel")


_ENCODERS: Final[dict[Encoding, Callable[[object], bytes]]] = {
    "json": msgspec.json.Encoder(enc_hook=partial(_encode_hook, raw=True)).encode,
    "msgpack": msgspec.msgpack.Encoder(enc_hook=partial(_encode_hook, raw=False)).encode,
}
