"""Counts the clients that are blocked on a server."""

import time
from typing import cast

from tests.support.connection import RawConnection

__all__ = ["blocked_clients", "wait_for_blocked"]

_TIMEOUT_S = 20.0


def blocked_clients(connection: RawConnection) -> int:
    """Return the number of blocked clients."""
    info = cast("bytes", connection.execute("INFO", "clients"))
    return int(info.split(b"blocked_clients:")[1].split()[0])


def wait_for_blocked(connection: RawConnection, count: int) -> None:
    """Wait until exactly `count` clients are blocked."""
    deadline = time.monotonic() + _TIMEOUT_S
    while (actual := blocked_clients(connection)) != count:
        assert time.monotonic() < deadline, f"expected {count} blocked clients, found {actual}"
