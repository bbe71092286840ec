"""Serialize the chunks of a job's output, which are the values from `ctx.emit` and `ctx.log`.

A value is stored as JSON, with *tags* that name the types which JSON lacks, so that a reader can restore them.
"""

from typing import Any

from msgspec import MsgspecError

from echomq.errors import DecodeError, PayloadTooLargeError
from echomq.protocol.output.records import MAX_CHUNK_BYTES
from echomq.serialization.codecs import cut_to_json_size
from echomq.serialization.durable import decode_unchecked, encode_unchecked
from echomq.serialization.encryption import check_decrypted
from echomq.serialization.tags import TypeRegistry


def encode_chunk_value(value: object, types: TypeRegistry) -> bytes:
    """Serialize the value of a chunk, or raise `InvalidOptionError` or `PayloadTooLargeError`."""
    if len(data := encode_unchecked(value, types)) > MAX_CHUNK_BYTES:
        raise PayloadTooLargeError("chunk", len(data), MAX_CHUNK_BYTES)
    return data


def cut_log_line(line: object) -> str:
    """Return as much of a log line as fits in a chunk."""
    return cut_to_json_size(str(line), MAX_CHUNK_BYTES)


def decode_chunk_value(data: bytes, types: TypeRegistry) -> Any:
    """Deserialize the value of a chunk, or raise `DecodeError`. A type that is not registered keeps its tags."""
    check_decrypted(None, data, "output")
    try:
        return decode_unchecked(data, types)
    except ValueError, MsgspecError, RecursionError:
        raise DecodeError(None, "it is not valid JSON", kind="output") from None
