"""A queue of tenants on each body in turn, and one on a server that is looked at from outside."""

import contextlib
from collections.abc import Iterator

import pytest

from echomq.protocol.keys import QueueKeys
from tests.integration.fairness.harness import LuaRunner, ModelRunner, ModuleRunner, TenantQueue
from tests.integration.fairness.observer import LimitObserver
from tests.support.bodies import BODIES
from tests.support.servers import RealServer


@pytest.fixture(params=BODIES)
def tenants(request: pytest.FixtureRequest, keys: QueueKeys) -> Iterator[TenantQueue]:
    """A queue of its own, on each body."""
    if request.param == "model":
        yield TenantQueue(ModelRunner(), keys)
    else:
        server = request.getfixturevalue("module_server" if request.param == "module" else "real_server")
        with on_server(server, keys, by_module=request.param == "module") as tenants:
            yield tenants


@pytest.fixture
def served(real_server: RealServer, keys: QueueKeys) -> Iterator[TenantQueue]:
    """A queue of its own on the server."""
    with on_server(real_server, keys) as tenants:
        yield tenants


@pytest.fixture
def observer(real_server: RealServer, keys: QueueKeys) -> Iterator[LimitObserver]:
    """Looks at that queue over a connection of its own."""
    watching = LimitObserver(real_server.unix_path, keys)
    yield watching
    watching.close()


@contextlib.contextmanager
def on_server(server: RealServer, keys: QueueKeys, *, by_module: bool = False) -> Iterator[TenantQueue]:
    """A queue on the server; what is left of it is deleted afterwards."""
    lua = ModuleRunner(server.unix_path) if by_module else LuaRunner(server.unix_path)
    try:
        yield TenantQueue(lua, keys)
    finally:
        lua.wire.execute("EVAL", _DELETE, 0, keys.base)
        lua.wire.close()


_DELETE = """
for _, key in ipairs(redis.call('KEYS', '*')) do
  if key:sub(1, #ARGV[1]) == ARGV[1] then redis.call('UNLINK', key) end
end
"""
