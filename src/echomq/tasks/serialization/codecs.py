"""Python values as JSON or msgpack bytes, and back by a type hint.

JSON is the default, since every language writes it. msgpack is for tasks that ask for it: bytes and NaN travel in it as
they are. Neither can run code when it is read; there is no pickle.

What is pydantic's in a hint, without importing pydantic: whoever writes such a hint has imported it already.

Paths of files, which travel as their text.

What arrives is a path of the reader's machine. Only the general classes are hints: the others exist on one system
alone.

Tells what a signal handler raises from what is wrong with a value: both may come while the value is checked.
"""

import signal
from collections.abc import Callable
from functools import partial
from pathlib import Path, PurePath
from typing import Any, Final, Literal, Protocol, Self, TypeGuard, cast

import msgspec

__all__ = [
    "Encoding",
    "PydanticModel",
    "describe_codec_error",
    "encode",
    "get_encoder",
    "is_path",
    "is_pydantic_constraint",
    "is_pydantic_model",
    "make_decoder",
    "model_from_json",
    "model_to_json",
    "path_from_text",
    "reraise_if_from_signal_handler",
]


# What `Field(gt=0)` and `PositiveInt` consist of. Both are pydantic's words for it.
_RULES: Final = {("annotated_types", "BaseMetadata"), ("annotated_types", "GroupedMetadata")}


class PydanticModel(Protocol):
    """What is used of a pydantic model."""

    def model_dump_json(self, *, by_alias: bool, round_trip: bool) -> str:
        """Return the model as JSON."""
        ...

    @classmethod
    def model_validate_json(cls, text: bytes) -> Self:
        """Return the model that a JSON text describes. Raises a ValueError with `errors()`."""
        ...


def is_pydantic_model(kind: object) -> TypeGuard[type[PydanticModel]]:
    """Say whether a class is a pydantic model."""
    return isinstance(kind, type) and hasattr(kind, "__pydantic_validator__") and hasattr(kind, "model_validate_json")


def is_pydantic_constraint(extra: object) -> bool:
    """Say whether something in an `Annotated` hint is a rule that only pydantic keeps. A description is none."""
    kinds = {(kind.__module__, kind.__name__) for kind in type(extra).__mro__}
    if ("pydantic.fields", "FieldInfo") in kinds:
        return bool(getattr(extra, "metadata", None))
    is_validator = type(extra).__module__ == "pydantic.functional_validators"
    return is_validator or not kinds.isdisjoint(_RULES)


def model_to_json(model: PydanticModel) -> bytes:
    """Return a model as JSON that it can be made from again. Raises what its serializers raise."""
    return model.model_dump_json(by_alias=True, round_trip=True).encode()


def model_from_json(kind: type[PydanticModel], text: bytes) -> PydanticModel:
    """Return the model of a JSON text, by its own rules. Raises `ValueError` with one sentence for all."""
    try:
        return kind.model_validate_json(text)
    except ValueError as error:
        raise ValueError(_sentence(kind, error)) from None


def _sentence(kind: type[PydanticModel], error: ValueError) -> str:
    errors = getattr(error, "errors", None)
    if not callable(errors):
        return f"{kind.__name__}: {error}"
    parts = (f"{'.'.join(str(step) for step in each['loc']) or 'as a whole'}: {each['msg']}" for each in errors())
    return f"{kind.__name__} refuses it ({'; '.join(parts)})"


_KINDS: Final = (Path, PurePath)


def is_path(kind: object) -> TypeGuard[type[PurePath]]:
    """Say whether a hint is that of a path which can travel."""
    return kind in _KINDS


def path_from_text(kind: type[PurePath], text: object) -> PurePath:
    """Return the path of a text. Raises `ValueError` for what is no text."""
    if not isinstance(text, str):
        raise ValueError(f"Expected `str`, got `{type(text).__name__}`")  # noqa: TRY004 - msgspec adds where it stands
    return kind(text)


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


def reraise_if_from_signal_handler(error: Exception) -> None:
    """Raise it again if a signal handler has raised it, as the time limit of a request does: it is not the value's."""
    handlers = {getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()}
    trace = error.__traceback__
    while trace is not None:
        if trace.tb_frame.f_code in handlers:
            raise error
        trace = trace.tb_next
