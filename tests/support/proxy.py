"""A TCP proxy that injects network faults between clients and a server."""

import contextlib
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator

__all__ = ["FaultProxy", "fault_proxy"]


class FaultProxy:
    """Forwards loopback connections to a Unix socket."""

    def __init__(self, unix_path: str, *, records: bool = False) -> None:
        self.unix_path = unix_path
        """Where new connections go."""
        self.traffic: list[bytearray] | None = [] if records else None
        """The data of each connection and direction, if it is recorded."""
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"valkey://127.0.0.1:{self._listener.getsockname()[1]}"
        self._is_open = threading.Event()
        self._is_open.set()
        self._links: list[_Link] = []
        self._acceptor = threading.Thread(target=self._accept)
        self._acceptor.start()

    def cut(self, *, idle_s: float = 0) -> int:
        """Reset every connection that has been idle this long, dropping the data in transit. Return their number."""
        return sum(link.reset() for link in list(self._links) if link.used_at <= time.monotonic() - idle_s)

    def disconnect(self) -> None:
        """Like `cut`, and wait until the clients have been sent their resets. Not for a black hole."""
        links = list(self._links)
        for link in links:
            link.reset()
        for link in links:
            link.thread.join()

    def create_filter(self) -> Callable[[bytes], bytes]:
        """Return a function that converts what a new client sends."""
        return bytes

    def black_hole(self) -> None:
        """Stop forwarding without closing anything. New connections are accepted and stall too."""
        self._is_open.clear()

    def restore(self) -> None:
        """Resume forwarding. As after a real partition, stalled data is delivered even if its sender has given up."""
        self._is_open.set()

    def fail_over(self) -> None:
        """Forward new connections again. The stalled ones stay silent, as if their host had vanished."""
        self._is_open = threading.Event()
        self._is_open.set()

    def silence_connections(self) -> None:
        """Stall the open connections for good, as a firewall does that has forgotten them. New ones work."""
        self.black_hole()
        self.fail_over()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._acceptor.join()
        self._listener.close()
        self.cut()
        for link in self._links:
            link.is_open.set()
            link.thread.join()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client = self._listener.accept()[0]
                self._links.append(_Link(client, self.unix_path, self._is_open, self.traffic, self.create_filter()))


@contextlib.contextmanager
def fault_proxy(unix_path: str, *, records: bool = False) -> Iterator[FaultProxy]:
    """Run a proxy for the duration of the block."""
    with contextlib.closing(FaultProxy(unix_path, records=records)) as proxy:
        yield proxy


class _Link:
    """One client connection and its connection to the server."""

    def __init__(
        self,
        client: socket.socket,
        unix_path: str,
        is_open: threading.Event,
        traffic: list[bytearray] | None,
        convert: Callable[[bytes], bytes],
    ) -> None:
        self._convert = convert
        self.used_at = time.monotonic()
        self._traffic = traffic
        self._client, self._server = client, socket.socket(socket.AF_UNIX)
        self.is_open = is_open
        self._is_reset = False
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.thread = threading.Thread(target=self._run, args=(unix_path,))
        self.thread.start()

    def reset(self) -> bool:
        was_alive, self._is_reset = self.thread.is_alive() and not self._is_reset, True
        with contextlib.suppress(OSError):
            # Without lingering, closing the socket sends RST instead of FIN.
            self._client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self._client.shutdown(socket.SHUT_RD)
        with contextlib.suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)
        return was_alive

    def _run(self, unix_path: str) -> None:
        with self._client, self._server, contextlib.suppress(OSError):
            self._server.connect(unix_path)
            replies = threading.Thread(target=self._copy, args=(self._server, self._client))
            replies.start()
            self._copy(self._client, self._server)
            replies.join()
            # If the client has gone, closing now would make the server drop the requests that it has not read yet.
            while not self._is_reset and self._server.recv(65536):
                pass

    def _copy(self, source: socket.socket, target: socket.socket) -> None:
        recorded = bytearray()
        if self._traffic is not None:
            self._traffic.append(recorded)
        with contextlib.suppress(OSError):
            while (data := source.recv(65536)) and self.is_open.wait() and not self._is_reset:
                if self._traffic is not None:
                    recorded += data
                self.used_at = time.monotonic()
                target.sendall(self._convert(data) if target is self._server else data)
        self.is_open.wait()
        if target is self._server or not self._is_reset:
            with contextlib.suppress(OSError):
                target.shutdown(socket.SHUT_WR)
