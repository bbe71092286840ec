"""The module is taken out of a running server as docs/module.md says, "Take it out": with everybody cut off."""

from collections.abc import Sequence

from echomq.protocol.call import Reply
from tests.support.connection import RawConnection

__all__ = ["UNLOAD", "assert_server_survives", "unload"]

UNLOAD: Sequence[str] = ("MULTI", "CLIENT KILL TYPE normal", "MODULE UNLOAD echomq", "EXEC")


def unload(wire: RawConnection) -> Reply:
    """Cut off every other client and unload, in one transaction. Returns what the unload is answered."""
    *queued, told = wire.pipeline([line.split() for line in UNLOAD])
    assert queued == [b"OK", b"QUEUED", b"QUEUED"], queued
    assert isinstance(told, list), told
    assert isinstance(told[0], int), told
    return told[1]


def assert_server_survives(wire: RawConnection) -> None:
    """Have the server use its memory anew and look at each client, over which it falls when something of it is gone."""
    wire.pipeline([("SET", "unloading", "x" * length) for length in range(300)] + [("DEL", "unloading")])
    wire.pipeline([("CLIENT", "LIST")] * 10)
    assert wire.execute("PING") == b"PONG"
