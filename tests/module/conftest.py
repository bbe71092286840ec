"""A dedicated server with the native module, for tests that flush or reconfigure it."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.support.connection import RawConnection
from tests.support.module_body import ModuleBody
from tests.support.servers import RealServer, valkey_server


@pytest.fixture(scope="session")
def dedicated_server(module: str) -> Iterator[RealServer]:
    """One server per test process, with MODULE commands enabled."""
    with valkey_server("--loadmodule", module, "--enable-module-command", "yes") as server:
        yield server


@pytest.fixture
def server(dedicated_server: RealServer) -> Iterator[RealServer]:
    """The dedicated server, flushed after each test."""
    yield dedicated_server
    with RawConnection(dedicated_server.unix_path) as connection:
        assert connection.execute("FLUSHALL") == b"OK"


@pytest.fixture
def connection(server: RealServer) -> Iterator[RawConnection]:
    with RawConnection(server.unix_path) as connection:
        yield connection


@pytest.fixture
def body(server: RealServer) -> Iterator[ModuleBody]:
    """Runs transitions through the module, and flushes its database afterwards."""
    with closing(ModuleBody(server.unix_path)) as body:
        yield body
        body.flush()
