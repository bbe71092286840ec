"""Frames the messages between processes: a 4-byte big-endian length, followed by a MessagePack body."""

import socket
from collections.abc import Callable
from typing import Final

import msgspec

_DEFAULT_MAX_BYTES: Final = 256 * 1024 * 1024
RECV_BYTES: Final = 64 * 1024
_HEADER_BYTES: Final = 4

_encode: Final = msgspec.msgpack.Encoder().encode


def encode_frame(message: object, max_bytes: int = _DEFAULT_MAX_BYTES) -> bytes:
    """Encode a message as a frame. Raises `ValueError` if it is too large."""
    body = _encode(message)
    return _check_length(len(body), max_bytes).to_bytes(_HEADER_BYTES) + body


class FrameBuffer:
    """Splits the bytes from a socket into frames. An invalid length raises `ValueError`."""

    def __init__(self, max_bytes: int = _DEFAULT_MAX_BYTES) -> None:
        self._max_bytes = max_bytes
        self._data = bytearray()

    def feed(self, data: bytes) -> None:
        """Append received bytes."""
        self._data += data

    def pop(self) -> bytearray | None:
        """Remove the next frame and return its body, or return None if it is incomplete."""
        data = self._data
        if len(data) < _HEADER_BYTES:
            return None
        if len(data) < (end := _HEADER_BYTES + _check_length(int.from_bytes(data[:_HEADER_BYTES]), self._max_bytes)):
            return None
        body = data[_HEADER_BYTES:end]
        del data[:end]
        return body

    def recv(self, sock: socket.socket, wait: Callable[[], object] | None = None) -> bytearray:
        """Return the next body, reading from a blocking socket as needed. Raises `EOFError` if the peer closes it.

        `wait` is called before each read.
        """
        while not self._data or (body := self.pop()) is None:
            if wait is not None:
                wait()
            if not (data := sock.recv(RECV_BYTES)):
                raise EOFError
            self._data += data
        return body


def _check_length(length: int, max_bytes: int) -> int:
    if length > max_bytes:
        raise ValueError(f"a message of {length} bytes exceeds the IPC limit of {max_bytes} bytes")
    return length
