"""What a failure to connect probably means where it looks like TLS on one side only: ends of sentences for a person."""

import ssl
from typing import Final

from echomq.drivers.address import Address

__all__ = ["no_reply_hint", "timeout_hint", "tls_error_hint"]

_NO_TLS_HINT: Final = "; perhaps that port speaks no TLS: then the address begins with valkey://"
_TLS_HINT: Final = "; perhaps that port speaks TLS: then the address begins with valkeys://"

_NOT_TLS_REASONS: Final = frozenset(
    {"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG", "HTTP_REQUEST"}
)
"""The reasons of OpenSSL for bytes that are no TLS at all."""


def timeout_hint(address: Address) -> str:
    """Return what it means that a connection is not made in time: a plain server waits for more of a handshake."""
    return "" if address.tls is None else _NO_TLS_HINT


def tls_error_hint(error: Exception) -> str:
    """Return what it means that the handshake failed so."""
    return _NO_TLS_HINT if isinstance(error, ssl.SSLError) and error.reason in _NOT_TLS_REASONS else ""


def no_reply_hint(address: Address) -> str:
    """Return what it means that the peer ended a connection without a word, after our greeting."""
    return _TLS_HINT if address.tls is None and address.unix_path is None else ""
