"""Keep tests away from real servers.

A test *overrides* an application (an `EchoMQ` instance) to point it at a test server. If the test overrides the wrong
instance, the code under test would enqueue jobs on the real server. So while any application is overridden,
`check_server_allowed` rejects every server that is not a test server. The state is process-wide, because jobs can be
enqueued from any thread.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from echomq._utils.errors import not_under_test_error

ACTIVE_OVERRIDES: Final[list[None]] = []
"""One item per overridden application. Hot paths test this list directly to avoid a function call."""

TEST_DETECTORS: Final[set[Callable[[], bool]]] = set()
"""The functions passed to `block_real_servers_when`. Hot paths skip `is_test_detected` if there are none."""

_test_servers: Final[list[str]] = []


@contextmanager
def block_real_servers() -> Iterator[None]:
    """Reject all servers except those registered with `allow_test_server`."""
    ACTIVE_OVERRIDES.append(None)
    try:
        yield
    finally:
        ACTIVE_OVERRIDES.pop()


def block_real_servers_when(is_under_test: Callable[[], bool]) -> None:
    """Also reject real servers whenever `is_under_test` reports that a framework, such as Django, is running tests."""
    TEST_DETECTORS.add(is_under_test)


def is_test_detected() -> bool:
    """Return whether a framework reports that its tests are running."""
    return any(detect() for detect in TEST_DETECTORS)


@contextmanager
def allow_test_server(url: str) -> Iterator[None]:
    """Allow every application to use the server at `url`."""
    _test_servers.append(url)
    try:
        yield
    finally:
        _test_servers.remove(url)


def check_server_allowed(url: str | None) -> None:
    """Raise `ValidationError` if the server is blocked. None stands for the embedded server."""
    if url not in _test_servers and (ACTIVE_OVERRIDES or is_test_detected()):
        raise not_under_test_error()
