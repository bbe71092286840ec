"""Baseline: a list on one socket, with no acknowledgements. Shows the limits of the machine."""

import socket
from urllib.parse import urlsplit

import hiredis

from peers.workload import URL, run

BATCH_SIZE = 1000

address = urlsplit(URL)
connection = socket.create_connection((address.hostname, address.port))
connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
reader = hiredis.Reader(encoding="ascii")


def execute(*parts: str | int) -> object:
    """Send a command and return its reply."""
    connection.sendall(hiredis.pack_command(parts))
    while (reply := reader.gets()) is False:
        reader.feed(connection.recv(65536))
    return reply


def send(payload: str) -> None:
    """Enqueue one job."""
    execute("RPUSH", "bare", payload)


def send_many(payloads: list[str]) -> None:
    """Enqueue in bulk."""
    execute("RPUSH", "bare", *payloads)


if __name__ == "__main__":
    while True:
        _, items = execute("BLMPOP", 0, 1, "bare", "LEFT", "COUNT", BATCH_SIZE)
        for item in items:
            run(item)
