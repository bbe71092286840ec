"""JSON and msgpack encoding, extended with pydantic models and paths.

JSON is the default because every language can write it. msgpack stores bytes and NaN natively. Pickle is deliberately
unsupported, because decoding it can run arbitrary code. Pydantic is detected by duck typing and never imported.
"""

import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path, PurePath
from typing import Any, Final, Literal, Protocol, Self, TypeGuard, cast

import msgspec

__all__ = [
    "NON_FINITE_HINT",
    "Encoding",
    "PydanticModel",
    "describe_codec_error",
    "encode",
    "get_encoder",
    "is_pydantic_constraint",
    "is_pydantic_model",
    "is_supported_custom_type",
    "make_decoder",
    "reraise_if_from_signal_handler",
]

Encoding = Literal["json", "msgpack"]
"""The serialization format of a task's arguments and results."""

NON_FINITE_HINT: Final = 'JSON cannot represent NaN or infinity; define the task with `encoding="msgpack"`.'

_MAX_MESSAGE_LENGTH: Final = 500
# Platform-specific classes such as WindowsPath might not be usable on the worker.
_PATH_TYPES: Final = (Path, PurePath)
# The base classes behind `Field(gt=0)`, `PositiveInt` and similar constraints.
_CONSTRAINT_BASES: Final = {("annotated_types", "BaseMetadata"), ("annotated_types", "GroupedMetadata")}


class PydanticModel(Protocol):
    """The part of `pydantic.BaseModel` that echomq uses."""

    def model_dump_json(self, *, by_alias: bool, round_trip: bool) -> str:
        """Serialize the model."""
        ...

    @classmethod
    def model_validate_json(cls, text: bytes) -> Self:
        """Parse and validate a model."""
        ...


def encode(encoding: Encoding, value: object) -> bytes:
    """Serialize a value. Custom serializers can raise any exception."""
    return _ENCODERS[encoding](value)


def get_encoder(encoding: Encoding) -> Callable[[object], bytes]:
    """Return the function behind `encode`, for use in hot paths."""
    return _ENCODERS[encoding]


def make_decoder(encoding: Encoding, hint: object) -> Callable[[bytes], Any]:
    """Build a strict decoder for a type. Building is slow, so cache the result.

    The decoder can raise any exception, because it runs user code such as `__post_init__`.
    """
    if encoding == "json":
        return msgspec.json.Decoder(hint, dec_hook=_decode_hook).decode
    return msgspec.msgpack.Decoder(hint, dec_hook=_decode_hook).decode


def is_supported_custom_type(cls: type) -> bool:
    """Return whether this module handles a class that msgspec does not support natively."""
    return cls is object or is_pydantic_model(cls) or cls in _PATH_TYPES


def is_pydantic_model(cls: object) -> TypeGuard[type[PydanticModel]]:
    """Return whether `cls` is a pydantic model class."""
    return isinstance(cls, type) and hasattr(cls, "__pydantic_validator__") and hasattr(cls, "model_validate_json")


def is_pydantic_constraint(metadata: object) -> bool:
    """Return whether `Annotated` metadata is a constraint or validator that only pydantic would enforce."""
    bases = {(cls.__module__, cls.__name__) for cls in type(metadata).__mro__}
    if ("pydantic.fields", "FieldInfo") in bases:
        return bool(getattr(metadata, "metadata", None))
    is_validator = type(metadata).__module__ == "pydantic.functional_validators"
    return is_validator or not bases.isdisjoint(_CONSTRAINT_BASES)


def describe_codec_error(error: BaseException) -> str:
    """Summarize an encoding or decoding error in one line of limited length. Never raises."""
    if isinstance(error, RecursionError):
        return "the value is nested too deeply or contains itself"
    if isinstance(error, UnicodeEncodeError):
        return "a string contains a lone surrogate, which is not valid UTF-8"
    try:
        text = " ".join(str(error).split()) or type(error).__name__
    except Exception:
        text = type(error).__name__
    text = text if len(text) <= _MAX_MESSAGE_LENGTH else f"{text[:_MAX_MESSAGE_LENGTH]}…"
    return text.encode("utf-8", "replace").decode()


def reraise_if_from_signal_handler(error: Exception) -> None:
    """Re-raise an exception from a signal handler, such as a request timeout, so it is not blamed on the value."""
    handlers = {getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()}
    traceback = error.__traceback__
    while traceback is not None:
        if traceback.tb_frame.f_code in handlers:
            raise error
        traceback = traceback.tb_next


def _encode_hook(value: object, *, is_json: bool) -> object:
    if is_pydantic_model(type(value)):
        encoded = cast("PydanticModel", value).model_dump_json(by_alias=True, round_trip=True).encode()
        return msgspec.Raw(encoded) if is_json else msgspec.json.decode(encoded)
    if isinstance(value, PurePath):
        return str(value)
    raise TypeError(f"cannot serialize a value of type {type(value).__qualname__}")


def _decode_hook(cls: type[Any], value: object) -> object:
    if cls is object:
        return value
    if is_pydantic_model(cls):
        return _decode_model(cls, msgspec.json.encode(value))
    if cls not in _PATH_TYPES:
        raise TypeError(f"cannot deserialize a value of type {cls.__qualname__}")
    if not isinstance(value, str):
        raise TypeError(f"Expected `str`, got `{type(value).__name__}`")
    return cls(value)


def _decode_model(cls: type[PydanticModel], encoded: bytes) -> PydanticModel:
    """Validate a model, condensing pydantic's multi-line errors into one line."""
    try:
        return cls.model_validate_json(encoded)
    except ValueError as error:
        errors = getattr(error, "errors", None)
        if not callable(errors):
            raise ValueError(f"{cls.__name__}: {error}") from None  # noqa: TRY004
        details = (f"{'.'.join(map(str, item['loc'])) or 'model'}: {item['msg']}" for item in errors())
        raise ValueError(f"invalid {cls.__name__} ({'; '.join(details)})") from None


_ENCODERS: Final[dict[Encoding, Callable[[object], bytes]]] = {
    "json": msgspec.json.Encoder(enc_hook=partial(_encode_hook, is_json=True)).encode,
    "msgpack": msgspec.msgpack.Encoder(enc_hook=partial(_encode_hook, is_json=False)).encode,
}
