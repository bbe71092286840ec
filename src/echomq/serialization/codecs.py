"""The JSON and msgpack formats, and the errors that the rest of this package shares.

JSON is the default because every language can write it. Pickle is deliberately unsupported, because decoding it can
run arbitrary code.

The encoders here write plain values. `values.py` builds on them, and adds *type tags* for the values that JSON or
msgpack would change, such as a tuple or a UUID without an annotation.
"""

import builtins
import signal
from bisect import bisect_right
from collections.abc import Callable
from functools import partial
from pathlib import PurePath
from typing import Any, Final, Literal

import msgspec

from echomq.protocol.ids import JobId

Encoding = Literal["json", "msgpack"]
"""The serialization format of a task's arguments and results."""

DecodeHook = Callable[[Any, Any], object]
"""Converts a decoded value to a class that msgspec does not support natively."""

SCALAR_TYPES: Final[frozenset[type]] = frozenset({str, int, float, bool, type(None)})
"""The scalar classes that both formats support natively."""

FROZEN_DICTS: Final[tuple[type[dict[Any, Any]], ...]] = tuple(filter(None, [getattr(builtins, "frozendict", None)]))
"""The class `frozendict`, from Python 3.15 on. It is not a subclass of `dict`."""

DICTS: Final[tuple[type[dict[Any, Any]], ...]] = (dict, *FROZEN_DICTS)

_MAX_MESSAGE_LENGTH: Final = 500
_ROW_ADVICE: Final = "Pass its primary key instead, and load the row where you need it"
_QUERY_ADVICE: Final = "Pass a list of primary keys or plain values instead"
_ORM_ADVICE: Final = {
    "django.db.models.base.Model": _ROW_ADVICE,
    "django.db.models.manager.BaseManager": _QUERY_ADVICE,
    "django.db.models.query.QuerySet": _QUERY_ADVICE,
    "django.db.models.query.RawQuerySet": _QUERY_ADVICE,
    "django.utils.functional.SimpleLazyObject": "Pass a plain value instead, such as the primary key of `request.user`",
    "sqlalchemy.orm.base.Mapped": _ROW_ADVICE,  # The annotation of a field, if the model is a dataclass.
    "sqlalchemy.orm.query.Query": _QUERY_ADVICE,
}


class InvalidValueError(ValueError):
    """A value cannot be serialized, or does not match its annotation.

    Attributes:
        reason: What is wrong and, where possible, how to fix it.
        path: The position of the offending part within the value, such as `.items[0]`.
    """

    def __init__(self, reason: str, path: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.path = path

    def describe(self, root: str = "$") -> str:
        """Return the reason, followed by the path from `root` unless the whole document is at fault."""
        path = f"{root}{self.path}"
        return self.reason if path == "$" else f"{self.reason} - at `{path:.200}`"


class UnknownNameError(InvalidValueError):
    """A stored value has a type, member or set of fields that another release of the application may accept."""


def encode(encoding: Encoding, value: object) -> bytes:
    """Serialize a value without type tags or checks. Custom serializers can raise any exception."""
    return _ENCODERS[encoding](value)


def get_encoder(encoding: Encoding) -> Callable[[object], bytes]:
    """Return the function behind `encode`, for use in hot paths."""
    return _ENCODERS[encoding]


def make_decoder(encoding: Encoding, hint: object, hook: DecodeHook | None = None) -> Callable[[Any], Any]:
    """Build a strict decoder for untagged values of a type. Building is slow, so cache the result.

    The decoder can raise any exception, because it runs user code such as `__post_init__`.
    """
    if encoding == "json":
        return msgspec.json.Decoder(hint, dec_hook=hook).decode
    return msgspec.msgpack.Decoder(hint, dec_hook=hook).decode


def split_map(encoding: Encoding, encoded: bytes | msgspec.Raw) -> dict[str, msgspec.Raw]:
    """Decode the keys of a map and leave its values encoded. Raises `msgspec.DecodeError`."""
    fields: dict[str, msgspec.Raw] = _MAP_DECODERS[encoding](encoded)
    return fields


def cut_to_json_size(text: str, max_bytes: int) -> str:
    """Return `text`, or else its start and an ellipsis, so that it takes at most `max_bytes` as a JSON string."""
    if len(text) <= max_bytes and len(msgspec.json.encode(text)) <= max_bytes:
        return text
    lengths = range(1, min(len(text), max_bytes))
    return text[: bisect_right(lengths, max_bytes, key=lambda end: len(msgspec.json.encode(text[:end] + "…")))] + "…"


def type_name(value: object) -> str:
    """Return the name of a value's type for use in an error message."""
    return "None" if value is None else type(value).__name__[:100]


def suggest_primary_key(cls: object) -> str | None:
    """Return what to pass instead of an object of Django's or SQLAlchemy's ORM, or None for any other class.

    Error messages show this in place of the usual advice to register the class. The `decode` function of such a class
    would have to query the database, sometimes on an event loop.
    """
    for base in cls.__mro__ if isinstance(cls, type) else ():
        if "_sa_class_manager" in vars(base):  # The models of SQLAlchemy have no common base class.
            return _ROW_ADVICE
        if advice := _ORM_ADVICE.get(f"{base.__module__}.{base.__name__}"):
            return advice
    return None


def describe_codec_error(error: BaseException) -> str:
    """Summarize an encoding or decoding error in one line of limited length. Never raises."""
    if isinstance(error, RecursionError):
        return "the value is nested too deeply or contains itself"
    if isinstance(error, UnicodeEncodeError):
        return "a string contains a lone surrogate, which is not valid UTF-8"
    if isinstance(error, UnicodeDecodeError):  # Raised by msgspec before 0.23.
        return "a string is not valid UTF-8"
    try:
        text = " ".join(str(error).split()) or type(error).__name__
    except Exception:
        text = type(error).__name__
    text = text if len(text) <= _MAX_MESSAGE_LENGTH else f"{text[:_MAX_MESSAGE_LENGTH]}…"
    return text.encode("utf-8", "replace").decode()


def reraise_if_from_signal_handler(error: Exception) -> None:
    """Re-raise an exception from a signal handler, such as a request timeout, so it is not blamed on the value.

    A signal handler can raise in the middle of any code, including an encoder. Its exception is recognized by the
    handler's frame in the traceback.
    """
    if isinstance(error, InvalidValueError | msgspec.MsgspecError):
        return  # These are routine when a value needs type tags, and listing the handlers is slow.
    handlers = {getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()}
    traceback = error.__traceback__
    while traceback is not None:
        if traceback.tb_frame.f_code in handlers:
            raise error
        traceback = traceback.tb_next


def _encode_hook(value: Any, *, is_json: bool) -> object:
    if isinstance(value, PurePath | JobId):
        return str(value)
    if hasattr(type(value), "model_dump_json"):
        encoded = value.model_dump_json(by_alias=True, round_trip=True).encode()
        return msgspec.Raw(encoded) if is_json else msgspec.json.decode(encoded)
    raise InvalidValueError(f"cannot serialize a value of type {type(value).__qualname__}")


_ENCODERS: Final[dict[Encoding, Callable[[object], bytes]]] = {
    "json": msgspec.json.Encoder(enc_hook=partial(_encode_hook, is_json=True)).encode,
    "msgpack": msgspec.msgpack.Encoder(enc_hook=partial(_encode_hook, is_json=False)).encode,
}
_MAP_DECODERS: Final = {encoding: make_decoder(encoding, dict[str, msgspec.Raw]) for encoding in _ENCODERS}
