"""The payload of a task's job: an envelope that any language can write (docs/wire.md, "The envelope").

    {"task": "welcome", "args": {"user_id": 42}}

Read in two steps: the envelope with its arguments as they stand, then the arguments by the task's own types. msgpack
holds the same map; the first byte tells which it is.
"""

from collections.abc import Iterable, Mapping
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Raw

from echomq._utils.validation import MAX_SAFE_INTEGER
from echomq.errors import DecodeError, TaskMismatchError
from echomq.protocol.ids import JobId
from echomq.tasks.serialization.codecs import Encoding, describe_codec_error, encode

__all__ = ["MAX_VERSION", "Envelope", "EnvelopeWriter", "check_task", "decode_envelope", "peek_task_name"]

MAX_VERSION: Final = 2**31 - 1
"""The largest version of a payload."""

_Timestamp = Annotated[int, Meta(ge=0, le=MAX_SAFE_INTEGER)]
_NONE: Final = Raw()
_NO_ARGUMENTS: Final[dict[Encoding, bytes]] = {"json": b"{}", "msgpack": b"\x80"}


class Envelope(msgspec.Struct, frozen=True, kw_only=True):
    """An envelope as it was read. Keys that it does not know are ignored, and stay in the payload.

    `args` are the arguments as they stand; `v` is the payload's version, `expires_at` an instant in ms of the server's
    clock, and `timeout_ms` the caller's own limit for one attempt.
    """

    task: Annotated[str, Meta(min_length=1, max_length=128)]
    args: Raw = _NONE
    v: Annotated[int, Meta(ge=1, le=MAX_VERSION)] = 1
    expires_at: _Timestamp | None = None
    timeout_ms: Annotated[int, Meta(ge=1, le=MAX_SAFE_INTEGER)] | None = None
    headers: dict[str, str] | None = None

    def arguments(self, encoding: Encoding) -> bytes | Raw:
        """Return the arguments as they stand: an empty map for an envelope without any."""
        return _NO_ARGUMENTS[encoding] if self.args is _NONE else self.args


_JSON: Final = msgspec.json.Decoder(Envelope)
_MSGPACK: Final = msgspec.msgpack.Decoder(Envelope)
_JSON_FIRST_BYTES: Final = frozenset(b"{ \t\r\n")
_MSGPACK_FIRST_BYTES: Final = frozenset([*range(0x80, 0x90), 0xDE, 0xDF])


def decode_envelope(payload: bytes | None) -> tuple[Envelope, Encoding]:
    """Return the envelope that a payload holds, and how it is written. Raises `DecodeError` for any other bytes."""
    if not payload:
        raise DecodeError(None, "it is empty")
    try:
        if payload[0] in _JSON_FIRST_BYTES:
            return _JSON.decode(payload), "json"
        if payload[0] in _MSGPACK_FIRST_BYTES:
            return _MSGPACK.decode(payload), "msgpack"
    except Exception as error:
        raise DecodeError(None, f"it is no envelope, {describe_codec_error(error)}") from error
    raise DecodeError(None, f"it begins with {payload[:1]!r}, and an envelope is a JSON object or a msgpack map")


def peek_task_name(payload: bytes | None) -> str | None:
    """Return the name of the task that a payload is for; None when it is no envelope."""
    try:
        return decode_envelope(payload)[0].task
    except DecodeError:
        return None


def check_task(payload: bytes | None, job: JobId, task: str) -> None:
    """Raise `TaskMismatchError` for a job whose payload names another task. One that names none passes."""
    found = peek_task_name(payload)
    if found is not None and found != task:
        raise TaskMismatchError(str(job), task, found)


class EnvelopeWriter:
    """Writes the envelopes of one task."""

    __slots__ = ("_encoding", "_end", "_pairs", "_start")

    def __init__(self, task: str, v: int, encoding: Encoding) -> None:
        self._encoding = encoding
        self._pairs: dict[str, object] = {"task": task} if v == 1 else {"task": task, "v": v}
        mark = b"null" if encoding == "json" else b"\xc0"
        self._start, self._end = encode(encoding, {**self._pairs, "args": None}).rsplit(mark, 1)

    def write(self, arguments: bytes) -> bytes:
        """Return an envelope around encoded arguments, with nothing else to say."""
        return b"%b%b%b" % (self._start, arguments, self._end)

    def write_batch(self, many: Iterable[bytes]) -> list[bytes]:
        """Return an envelope around each of these encoded arguments, as `write` does."""
        start, end = self._start, self._end
        return [start + arguments + end for arguments in many]

    def write_with_options(
        self,
        arguments: bytes,
        *,
        expires_at: int | None = None,
        timeout_ms: int | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> bytes:
        """Return an envelope around encoded arguments, with what else there is to say."""
        extra = {"expires_at": expires_at, "timeout_ms": timeout_ms, "headers": dict(headers) if headers else None}
        given = {key: value for key, value in extra.items() if value is not None}
        return encode(self._encoding, {**self._pairs, "args": Raw(arguments), **given})
