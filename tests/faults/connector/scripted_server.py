"""A scripted RESP server for faults that a real server cannot produce on demand.

Each connection runs the next script in its own thread, and the last script repeats. An exception in a script fails the
test when the server stops.
"""

import contextlib
import select
import socket
import struct
import tempfile
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import hiredis

from echomq.connector.dispatch import MODULE_VERSION
from echomq.protocol.enqueue.calls import ENQUEUE
from echomq.protocol.keys import DATA_VERSION
from echomq.protocol.scripts import load_script

__all__ = ["HELLO", "SHA1", "VERSION", "Script", "ScriptedConnection", "ScriptedServer", "scripted_server"]

HELLO = b"%1\r\n$5\r\nproto\r\n:3\r\n"
HELLO_WITH_MODULE = (
    b"%%2\r\n$5\r\nproto\r\n:3\r\n$7\r\nmodules\r\n*1\r\n%%2\r\n$4\r\nname\r\n$6\r\nechomq\r\n$3\r\nver\r\n:%d\r\n"
) % MODULE_VERSION
VERSION = b"$12\r\nechomq:2.4.2\r\n+%d\r\n" % DATA_VERSION  # The replies to both reads.
SHA1 = load_script(ENQUEUE).sha1
_TIMEOUT_S = 20.0


class ScriptedConnection:
    """The server side of one connection."""

    def __init__(self, peer: socket.socket) -> None:
        self._socket = peer
        self._reader = hiredis.Reader()
        peer.settimeout(_TIMEOUT_S)

    def read_command(self) -> list[bytes]:
        """Read the next command."""
        while (command := self._reader.gets()) is False:
            data = self._socket.recv(65536)
            if not data:
                raise EOFError
            self._reader.feed(data)
        assert isinstance(command, list)
        return command

    def read_pipeline(self) -> list[list[bytes]]:
        """Read the next command, and those that have arrived with it."""
        return [self.read_command(), *iter(self._reader.gets, False)]

    def expect(self, *names: bytes) -> None:
        """Read commands and assert their names."""
        for name in names:
            command = self.read_command()
            assert command[0] == name, f"expected {name!r}, got {command!r:.200}"

    def send(self, data: bytes) -> None:
        """Keep reading while sending, like a real server: a client may write a whole pipeline before it reads."""
        poll = select.poll()
        poll.register(self._socket, select.POLLIN | select.POLLOUT)
        unsent = memoryview(data)
        while unsent:
            is_only_readable = [events for _, events in poll.poll(_TIMEOUT_S * 1000)] == [select.POLLIN]
            if is_only_readable and (received := self._socket.recv(65536)):
                self._reader.feed(received)
            else:
                unsent = unsent[self._socket.send(unsent) :]

    def handshake(self, *, module: bool = False) -> None:
        """Complete a successful handshake."""
        self.expect(b"HELLO")
        self.send(HELLO_WITH_MODULE if module else HELLO)
        self.expect(b"GET", b"GET")
        self.send(VERSION)

    def accept_script_load(self) -> None:
        """Accept the SCRIPT LOAD that precedes the first enqueue."""
        self.expect(b"SCRIPT")
        self.send(b"$40\r\n%b\r\n" % SHA1)

    def serve(self) -> None:
        """Act as a healthy server."""
        self.handshake()
        self.reply_until_closed()

    def reply_until_closed(self) -> None:
        """Reply successfully to every command until the client disconnects."""
        with contextlib.suppress(EOFError):
            while True:
                match self.read_command():
                    case [b"EVALSHA" | b"EVAL", *_]:
                        self.send(b":1\r\n")
                    case [b"SCRIPT", *_]:
                        self.send(b"$40\r\n%b\r\n" % SHA1)
                    case [b"ECHO", message]:
                        self.send(b"$%d\r\n%b\r\n" % (len(message), message))
                    case _:
                        self.send(b"+PONG\r\n")

    def wait_closed(self) -> None:
        """Discard commands until the client disconnects."""
        with contextlib.suppress(EOFError, ConnectionResetError):
            while True:
                self.read_command()

    def stop_replying(self, *after: bytes) -> None:
        """Complete the handshake, expect the given commands, and never reply again."""
        self.handshake()
        self.expect(*after)
        self.wait_closed()

    def half_close(self) -> None:
        """Send EOF. Closing with unread commands would reset the connection and drop the replies already sent."""
        self._socket.shutdown(socket.SHUT_WR)
        self.wait_closed()

    def reset(self) -> None:
        """Make the connection end with a TCP reset."""
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


Script = Callable[[ScriptedConnection], None]


class ScriptedServer:
    """Accepts connections and counts them in `connections`."""

    def __init__(self, listener: socket.socket, url: str, scripts: tuple[Script, ...]) -> None:
        self.url = url
        self.connections = 0
        self.failures: list[BaseException] = []
        self._listener = listener
        self._scripts = scripts
        self._threads: list[threading.Thread] = []
        self._accepting = threading.Thread(target=self._accept)
        self._accepting.start()

    def stop(self) -> None:
        """Stop accepting, wait for all scripts, and raise the first failure."""
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._accepting.join()
        for thread in self._threads:
            thread.join()
        self._listener.close()
        if self.failures:
            raise self.failures[0]

    def wait_first_closed(self) -> None:
        """Wait until the first script has finished and closed its connection."""
        self._threads[0].join(_TIMEOUT_S)

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            script = self._scripts[min(self.connections, len(self._scripts) - 1)]
            self.connections += 1
            thread = threading.Thread(target=self._run_script, args=(script, connection))
            self._threads.append(thread)
            thread.start()

    def _run_script(self, script: Script, connection: socket.socket) -> None:
        with connection:
            try:
                script(ScriptedConnection(connection))
            except EOFError, ConnectionError:
                pass  # The client disconnected. Tests assert on that from the client side.
            except BaseException as error:
                self.failures.append(error)


@contextlib.contextmanager
def scripted_server(*scripts: Script, tcp: bool = False) -> Iterator[ScriptedServer]:
    """Run a scripted server. Close the client before leaving the context."""
    with tempfile.TemporaryDirectory(prefix="emq-") as directory:
        if tcp:
            listener = socket.create_server(("127.0.0.1", 0))
            url = f"valkey://127.0.0.1:{listener.getsockname()[1]}"
        else:
            path = str(Path(directory) / "s")
            listener = socket.socket(socket.AF_UNIX)
            listener.bind(path)
            listener.listen()
            url = f"unix://{path}"
        peer = ScriptedServer(listener, url, scripts)
        try:
            yield peer
        finally:
            peer.stop()
