"""A minimal RESP client, independent of echomq's connector so that connector bugs cannot mask server-side ones."""

import select
import socket
from collections.abc import Sequence
from typing import Any, Self, cast

import hiredis

from echomq.protocol.call import ErrorReply, Reply
from echomq.protocol.records import Token
from tests.support.servers import RealServer

__all__ = ["CommandPart", "RawConnection", "count_calls", "execute"]

CommandPart = bytes | str | int

_TIMEOUT_S = 60.0


class RawConnection:
    """One RESP2 connection over a unix socket. An error reply is returned as an `ErrorReply`, not raised."""

    def __init__(self, unix_path: str) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(_TIMEOUT_S)
        try:
            self._socket.connect(unix_path)
        except OSError:
            self._socket.close()
            raise
        self._reader = hiredis.Reader(replyError=ErrorReply, notEnoughData=self, errors=None)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        self._socket.close()

    def has_reply(self) -> bool:
        """Return whether the socket is readable right now."""
        return bool(select.select([self._socket], [], [], 0)[0])

    def execute(self, *parts: CommandPart) -> Reply:
        """Send one command and return its reply."""
        return self.pipeline([parts])[0]

    def now_ms(self) -> int:
        """Return the server's clock."""
        seconds, micros = cast("list[bytes]", self.execute("TIME"))
        return int(seconds) * 1000 + int(micros) // 1000

    def pipeline(self, commands: Sequence[Sequence[CommandPart]]) -> list[Reply]:
        """Send commands in one write and return their replies in order."""
        self.send(commands)
        return [self.receive() for _ in commands]

    def send(self, commands: Sequence[Sequence[CommandPart]]) -> None:
        encoded = [
            tuple(part.encode() if isinstance(part, str | Token) else part for part in parts) for parts in commands
        ]
        packed = [hiredis.pack_command(command) for command in encoded]  # type: ignore[arg-type]  # stub: one part
        self._socket.sendall(b"".join(packed))

    def receive(self) -> Reply:
        """Return the next reply or message."""
        while (reply := self._reader.gets()) is self:
            data = self._socket.recv(1 << 16)
            if not data:
                raise ConnectionError("the test server closed the connection")
            self._reader.feed(data)
        return reply


def execute(server: RealServer, *parts: CommandPart) -> Any:
    """Run one command on a new connection and return its parsed reply."""
    with RawConnection(server.unix_path) as connection:
        return connection.execute(*parts)


def count_calls(server: RealServer, command: str) -> int:
    """Return how often the server has run a command, given in lower case."""
    stats = execute(server, "INFO", "commandstats").partition(f"cmdstat_{command}:calls=".encode())[2]
    return int(stats.partition(b",")[0] or 0)
