"""A server that has the module, for tests that empty it and change its settings."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.support.connection import RawConnection
from tests.support.module_body import ModuleBody
from tests.support.servers import RealServer, valkey_server


@pytest.fixture(scope="session")
def own_server(module: str) -> Iterator[RealServer]:
    """A server of this worker that has the module and may unload it."""
    with valkey_server("--loadmodule", module, "--enable-module-command", "yes") as server:
        yield server


@pytest.fixture
def server(own_server: RealServer) -> Iterator[RealServer]:
    """That server, empty, and emptied afterwards."""
    yield own_server
    with RawConnection(own_server.unix_path) as wire:
        assert wire.execute("FLUSHALL") == b"OK"


@pytest.fixture
def wire(server: RealServer) -> Iterator[RawConnection]:
    """A line to it."""
    with RawConnection(server.unix_path) as wire:
        yield wire


@pytest.fixture
def body(server: RealServer) -> Iterator[ModuleBody]:
    """The commands of its module, over a database that is empty in the end."""
    with closing(ModuleBody(server.unix_path)) as body:
        yield body
        body.flush()
