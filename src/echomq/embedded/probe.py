"""A minimal synchronous client for health checks and shutdown, independent of the connector.

The code that starts and stops the embedded server (echomq's private local Valkey) uses this client to send PING, INFO
and SHUTDOWN. Unlike the *connector*, echomq's regular client, it has no handshake, no retries and no reconnection.
"""

import contextlib
import enum
import socket
import time
from pathlib import Path
from typing import Self

import hiredis

from echomq.errors import ProtocolError

REPLY_TIMEOUT_MS = 2_000


class ServerStatus(enum.Enum):
    """The result of a health check."""

    READY = "ready"
    LOADING = "loading"
    ABSENT = "absent"


class ProbeConnection:
    """A Unix socket connection that runs one command at a time. Close it after any `OSError`."""

    __slots__ = ("_reader", "_socket")

    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected
        self._reader = hiredis.Reader(encoding="utf-8", errors="replace")

    @classmethod
    def open(cls, path: Path) -> Self:
        """Connect to the socket, or raise `OSError`."""
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            sock.settimeout(REPLY_TIMEOUT_MS / 1000)  # a suspended server's listen backlog can be full
            sock.connect(str(path))
        except BaseException:
            sock.close()
            raise
        return cls(sock)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def call(self, *args: str, timeout_ms: int = REPLY_TIMEOUT_MS) -> object:
        """Send one command and return its reply; an error reply is returned as `hiredis.ReplyError`."""
        deadline = time.monotonic() + timeout_ms / 1000
        self._socket.settimeout(timeout_ms / 1000)
        self._socket.sendall(hiredis.pack_command(args))  # type: ignore[arg-type] # the stub only accepts 1-tuples
        # hiredis returns False until a reply is complete.
        while (reply := self._parse_reply()) is False:
            self._socket.settimeout(max(0.001, deadline - time.monotonic()))
            received = self._socket.recv(65536)
            if not received:
                raise ConnectionResetError("the server closed the connection")
            self._reader.feed(received)
        return reply

    def fileno(self) -> int:
        """Return the descriptor for `select`. Between calls it becomes readable only on disconnect."""
        return self._socket.fileno()

    def close(self) -> None:
        """Close the connection. Idempotent."""
        with contextlib.suppress(OSError):
            self._socket.close()

    def _parse_reply(self) -> object:
        try:
            return self._reader.gets()
        except hiredis.ProtocolError as error:
            raise ProtocolError(
                f"Invalid RESP from the embedded server ({error}). Is another program using its socket?"
            ) from error


def server_status(path: Path) -> ServerStatus:
    """Check whether the server at this socket accepts commands."""
    try:
        with ProbeConnection.open(path) as connection:
            reply = connection.call("PING")
    except OSError:
        return ServerStatus.ABSENT
    if isinstance(reply, hiredis.ReplyError):
        return ServerStatus.LOADING if str(reply).startswith("LOADING") else ServerStatus.READY
    return ServerStatus.READY


def info_field(info: object, field: str) -> str:
    """Return a field of an `INFO` reply, or an empty string if it is missing."""
    for line in str(info).splitlines():
        name, _, value = line.partition(":")
        if name == field:
            return value
    return ""
