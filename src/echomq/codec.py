"""Payload bytes and their limit.

The protocol carries opaque bytes. What fits is decided here, before anything is sent.
"""

from collections.abc import Sequence
from typing import Final

from echomq.errors import InvalidPayloadError, PayloadTooLargeError

__all__ = ["MAX_PAYLOAD_BYTES", "check_size", "check_sizes"]

MAX_PAYLOAD_BYTES: Final = 1024 * 1024
"""The default limit of a payload, a result, a progress text or a log line, in bytes."""


def check_size(what: str, value: bytes, limit_bytes: int) -> None:
    """Raise `InvalidPayloadError` for what is not bytes and `PayloadTooLargeError` for what is over the limit."""
    if not isinstance(value, bytes):
        raise InvalidPayloadError(what, value)
    if len(value) > limit_bytes:
        raise PayloadTooLargeError(what, len(value), limit_bytes)


def check_sizes(what: str, values: Sequence[bytes], limit_bytes: int) -> None:
    """Check each of many as `check_size` does."""
    if {*map(type, values)} - {bytes} or max(map(len, values), default=0) > limit_bytes:
        for value in values:
            check_size(what, value, limit_bytes)
