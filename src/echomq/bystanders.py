"""Who may reach a server while a test has replaced an application: that one, and whoever uses a server of the tests.

A test that replaces the wrong `EchoMQ`, a new one mostly, would else have the program's own send its jobs to the real
server, where a worker runs them. Jobs are enqueued from whatever thread, so this holds for the whole process. It is the
one thing that applications have in common, and empty wherever no test runs.
"""

import contextlib
from collections.abc import Iterator
from typing import Final

from echomq.errors import NotUnderTestError

__all__ = ["REPLACED", "allow_test_server", "check_bystander", "replacing"]

REPLACED: Final[list[object]] = []
"""An item for each application that is replaced now. Links look at it before each call: it is true during a test."""

_servers: Final[list[str]] = []


@contextlib.contextmanager
def replacing() -> Iterator[None]:
    """Have `check_bystander` refuse within the block."""
    REPLACED.append(None)
    try:
        yield
    finally:
        REPLACED.pop()


@contextlib.contextmanager
def allow_test_server(url: str) -> Iterator[None]:
    """Let everybody use the server of this address within the block: it is there for tests."""
    _servers.append(url)
    try:
        yield
    finally:
        _servers.remove(url)


def check_bystander(url: str | None) -> None:
    """Raise `NotUnderTestError` for an application that is not replaced while another one is.

    `url` is its address, None that of the embedded server.
    """
    if REPLACED and url not in _servers:
        raise NotUnderTestError
