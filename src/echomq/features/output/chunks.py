"""Serialize the chunks of a job's output, which are the values from `ctx.emit` and `ctx.log`.

A value is stored as JSON, with *tags* that name the types which JSON lacks, so that a reader can restore them.
"""

from typing import Any

from msgspec import MsgspecError

from echomq.errors import DecodeError, PayloadTooLargeError
from echomq.protocol.output.records import MAX_CHUNK_BYTES
from echomq.serialization.codecs import InvalidValueError
from echomq.serialization.durable import codec_for, encode_signal
from echomq.serialization.encryption import check_decrypted
from echomq.serialization.tags import TypeRegistry
from echomq.serialization.values import decode_stored_value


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
