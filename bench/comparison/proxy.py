"""A TCP proxy that delays the server's replies, to simulate a network without needing `tc` and root.

    python -m comparison.proxy SERVER_PORT DELAY_MS

Prints the port that it listens on. Pipelined replies are delayed concurrently, as on a real network.
"""

import select
import socket
import sys
import time
from collections import deque
from contextlib import suppress


def main(server_port: int, delay_s: float) -> None:
    """Forward connections until the process is killed."""
    listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
    print(listener.getsockname()[1], flush=True)
    routes: dict[socket.socket, tuple[socket.socket, float]] = {}
    delayed: deque[tuple[float, socket.socket, bytes]] = deque()
    while True:
        # Unlike poll and epoll, select has a timeout with a finer resolution than milliseconds.
        timeout = max(0, delayed[0][0] - time.monotonic()) if delayed else None
        for source in select.select([listener, *routes], [], [], timeout)[0]:
            if source is listener:
                client, server = listener.accept()[0], socket.create_connection(("127.0.0.1", server_port))
                for end in (client, server):
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                routes |= {client: (server, 0), server: (client, delay_s)}
            elif source in routes:
                target, delay = routes[source]
                if not (data := _receive(source)):
                    for end in (source, target):
                        del routes[end]
                        end.close()
                elif delay:
                    delayed.append((time.monotonic() + delay, target, data))
                else:
                    _send(target, data)
        while delayed and delayed[0][0] <= time.monotonic():
            _send(*delayed.popleft()[1:])


def _receive(source: socket.socket) -> bytes:
    try:
        return source.recv(65536)
    except OSError:
        return b""


def _send(target: socket.socket, data: bytes) -> None:
    with suppress(OSError):  # The next read notices that the connection is closed.
        target.sendall(data)


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]) / 1000)
