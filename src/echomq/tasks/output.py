"""The chunks of a job's output, and their serialization."""

from dataclasses import dataclass
from typing import Any

from msgspec import MsgspecError

from echomq.errors import DecodeError, PayloadTooLargeError
from echomq.protocol.output.records import MAX_CHUNK_BYTES
from echomq.tasks.serialization.codecs import InvalidValueError
from echomq.tasks.serialization.encryption import check_decrypted
from echomq.tasks.serialization.steps import codec_for, encode_signal
from echomq.tasks.serialization.tags import TypeRegistry
from echomq.tasks.serialization.values import decode_stored_value

__all__ = ["Chunk", "decode_chunk_value", "encode_chunk_value"]


@dataclass(frozen=True, slots=True)
class Chunk:
    """An item of a job's output, as yielded by `JobHandle.output`.

    Attributes:
        type: The type that was passed to `Context.emit`, or one of the following. `log` is a line from `Context.log`.
            `reset` supersedes the earlier chunks of its `part`, or all of them if that is None. `gap` means that chunks
            are missing here. `idle` means that nothing has happened for `keepalive`.
        value: What the task has emitted. None for `reset`, `gap` and `idle`.
        part: Identifies the chunks that are superseded together. A part keeps its place when it is reset. Part 0 is
            never reset by itself.
        cursor: Pass it as `after` to continue behind this chunk.
    """

    type: str
    value: Any
    part: int | None
    cursor: str


def encode_chunk_value(value: object, types: TypeRegistry) -> bytes:
    """Serialize the value of a chunk, or raise `InvalidOptionError` or `PayloadTooLargeError`."""
    if len(data := encode_signal(value, types)) > MAX_CHUNK_BYTES:
        raise PayloadTooLargeError("chunk", len(data), MAX_CHUNK_BYTES)
    return data


def decode_chunk_value(data: bytes, types: TypeRegistry) -> Any:
    """Deserialize the value of a chunk, or raise `DecodeError`. A type that is not registered keeps its tags."""
    check_decrypted(None, data, "output")
    try:
        return codec_for(Any, types).decode(data)
    except InvalidValueError:
        try:
            return decode_stored_value(data, "json")
        except (ValueError, MsgspecError, RecursionError):
            raise DecodeError(None, "it is not valid JSON", kind="output") from None
