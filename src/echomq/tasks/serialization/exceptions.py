"""Store the exception of a durable step, and rebuild it in a later attempt.

Stored names only select among the exception classes that the process has loaded, and no `__init__` is called.
"""

from contextlib import suppress
from typing import Any, Final, Self

import msgspec
from msgspec import Raw, Struct

from echomq._utils.text import ellipsize
from echomq.tasks.serialization.codecs import InvalidValueError
from echomq.tasks.serialization.values import ValueCodec

_MAX_MESSAGE_LENGTH: Final = 500
_MAX_VALUE_BYTES: Final = 4096
_MAX_MEMBERS: Final = 20


class _StoredException(Struct, omit_defaults=True):
    classes: list[str] = []  # The qualified names of the class and its bases, in resolution order.
    message: str = ""
    args: Raw = Raw()
    attributes: dict[str, Raw] = {}
    members: list["_StoredException"] = []


class FailedCalls(Struct):
    """The value of a step whose function has raised.

    Attributes:
        calls: How many calls have failed.
        earlier_steps: The number of steps that the job had before the first of them.
        error: The exception of the last one.
        position: Where the task was, if it has raised the exception outside a step. See `Branches.position`.
        passed_steps: The `OutputOwners.position` of the step that began to handle such an exception.
    """

    calls: int = 0
    earlier_steps: int = 0
    error: _StoredException = msgspec.field(default_factory=_StoredException)
    position: str = ""
    passed_steps: int = 0

    @classmethod
    def of(cls, error: Exception, codec: ValueCodec, calls: int = 1, earlier_steps: int = 0) -> Self:
        """Copy an exception. Arguments and attributes are left out if they are too large or `codec` rejects them."""
        return cls(calls, earlier_steps, _to_stored(error, codec))

    @classmethod
    def parse(cls, encoded: bytes) -> Self:
        """Decode the result of `encode`. Never raises."""
        try:
            return msgspec.json.decode(encoded, type=cls)
        except (ValueError, msgspec.MsgspecError, RecursionError):
            return cls(error=_StoredException(message="the stored exception is corrupt"))

    def encode(self) -> bytes:
        """Return the value to store."""
        return msgspec.json.encode(self)

    def rebuild(self, codec: ValueCodec, *, note: str) -> Exception:
        """Return an instance of the exception's class, or else of its nearest base that can be rebuilt."""
        error = _from_stored(self.error, codec)
        vars(error)["__notes__"] = [note]
        return error

    def describe(self) -> str:
        """Return the class name and message of the exception."""
        names = [name.rpartition(".")[2] for name in self.error.classes[:1]]
        return ": ".join(filter(None, [*names, self.error.message]))


def _to_stored(error: Exception, codec: ValueCodec) -> _StoredException:
    def encode(value: object) -> Raw:
        with suppress(InvalidValueError):
            if len(encoded := codec.encode(value, with_tags=True)) <= _MAX_VALUE_BYTES:
                return Raw(encoded)
        return Raw()

    names = (_name(cls) for cls in type(error).__mro__ if issubclass(cls, Exception))
    stored = _StoredException([name for name in names if name])
    with suppress(Exception):  # `__str__` can raise.
        stored.message = ellipsize(str(error), _MAX_MESSAGE_LENGTH).encode(errors="replace").decode()
    if isinstance(error, ExceptionGroup):
        stored.members = [_to_stored(member, codec) for member in error.exceptions[:_MAX_MEMBERS]]
    # Unlike `args`, this includes the file name of an `OSError`.
    stored.args = encode(_builtin_base(type(error)).__reduce__(error)[1]) or encode((stored.message,))
    stored.attributes = {name: raw for name, value in vars(error).items() if (raw := encode(value))}
    return stored


def _from_stored(stored: _StoredException, codec: ValueCodec) -> Exception:
    args: Any = (stored.message,)
    with suppress(InvalidValueError):
        args = codec.decode(stored.args)
    if stored.members:
        args = (stored.message.rpartition(" (")[0], [_from_stored(member, codec) for member in stored.members])
    loaded: dict[str, type[Exception]] = {_name(Exception): Exception}
    for name in reversed(stored.classes):  # Bases come first, so each class is a direct subclass of one in `loaded`.
        loaded.update([(name, cls) for base in loaded.values() for cls in base.__subclasses__() if _name(cls) == name])
    for cls in reversed(loaded.values()):
        with suppress(Exception):  # A class of an extension module may need other arguments.
            error = cls.__new__(cls, *args)
            _builtin_base(cls).__init__(error, *args)
            break
    else:
        error = Exception(stored.message)
    for name, raw in stored.attributes.items():
        with suppress(InvalidValueError):
            vars(error)[name] = codec.decode(raw)
    return error


def _name(cls: type) -> str:
    with suppress(Exception):  # Any loaded class is asked, and its metaclass can make these attributes raise.
        return f"{cls.__module__}.{cls.__qualname__}"
    return ""


def _builtin_base(cls: Any) -> Any:
    return cls if _name(cls).startswith("builtins.") else _builtin_base(cls.__base__)
