"""Queue fixtures for the fairness tests."""

import contextlib
from collections.abc import Iterator

import pytest

from echomq.protocol.keys import QueueKeys
from tests.integration.fairness.harness import LuaRunner, MemoryRunner, ModuleRunner, TenantQueue
from tests.integration.fairness.observer import LimitObserver
from tests.support.bodies import BODIES
from tests.support.servers import RealServer


# In memory, these long runs repeat what the same scripts do on a server.
@pytest.fixture(params=[pytest.param(name, marks=pytest.mark.extended if name == "memory" else ()) for name in BODIES])
def tenants(request: pytest.FixtureRequest, keys: QueueKeys) -> Iterator[TenantQueue]:
    """An empty queue on each implementation: Lua on a server, the native module, and Lua in memory."""
    if request.param == "memory":
        yield TenantQueue(MemoryRunner(), keys)
    else:
        server = request.getfixturevalue("module_server" if request.param == "module" else "real_server")
        with server_queue(server, keys, use_module=request.param == "module") as tenants:
            yield tenants


@pytest.fixture
def lua_queue(real_server: RealServer, keys: QueueKeys) -> Iterator[TenantQueue]:
    """An empty queue on a real server, where `observer` can inspect it."""
    with server_queue(real_server, keys) as tenants:
        yield tenants


@pytest.fixture
def observer(real_server: RealServer, keys: QueueKeys) -> Iterator[LimitObserver]:
    """Checks the concurrency limits of `lua_queue`."""
    limit_observer = LimitObserver(real_server.unix_path, keys)
    yield limit_observer
    limit_observer.close()


@contextlib.contextmanager
def server_queue(server: RealServer, keys: QueueKeys, *, use_module: bool = False) -> Iterator[TenantQueue]:
    """Yield a queue on the server and delete its keys afterwards."""
    runner = ModuleRunner(server.unix_path) if use_module else LuaRunner(server.unix_path)
    try:
        yield TenantQueue(runner, keys)
    finally:
        runner.connection.execute("EVAL", _DELETE_BY_PREFIX, 0, keys.base)
        runner.connection.close()


_DELETE_BY_PREFIX = """
for _, key in ipairs(redis.call('KEYS', '*')) do
  if key:sub(1, #ARGV[1]) == ARGV[1] then redis.call('UNLINK', key) end
end
"""
