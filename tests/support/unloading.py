"""Unloads the C module from a running server by the documented procedure."""

from collections.abc import Sequence

from echomq.protocol.call import Reply
from tests.support.connection import RawConnection

__all__ = ["UNLOAD", "assert_server_survives", "unload"]

UNLOAD: Sequence[str] = ("MULTI", "CLIENT KILL TYPE normal", "MODULE UNLOAD echomq", "EXEC")


def unload(connection: RawConnection) -> Reply:
    """Disconnect all other clients and unload the module in one transaction. Returns the MODULE UNLOAD reply."""
    *queued, results = connection.pipeline([line.split() for line in UNLOAD])
    assert queued == [b"OK", b"QUEUED", b"QUEUED"], queued
    assert isinstance(results, list), results
    assert isinstance(results[0], int), results
    return results[1]


def assert_server_survives(connection: RawConnection) -> None:
    """Reuse freed memory and list all clients, which crashes the server if the module left dangling pointers."""
    connection.pipeline([("SET", "unloading", "x" * length) for length in range(300)] + [("DEL", "unloading")])
    connection.pipeline([("CLIENT", "LIST")] * 10)
    assert connection.execute("PING") == b"PONG"
