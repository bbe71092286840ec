"""Fixtures for echomq and a foreign client that share one queue on a real server."""

from collections.abc import Iterator

import pytest

from echomq.protocol.keys import QueueKeys
from tests.interop.foreign_client import ForeignClient
from tests.support.case import Case
from tests.support.lua_body import LuaBody
from tests.support.module_body import ModuleBody
from tests.support.selection import REPEAT
from tests.support.servers import RealServer


@pytest.fixture(params=["lua", pytest.param("module", marks=REPEAT)])
def echo(request: pytest.FixtureRequest, keys: QueueKeys) -> Iterator[Case]:
    """The echomq side, using the Lua scripts or the C module."""
    server: RealServer = request.getfixturevalue("real_server" if request.param == "lua" else "module_server")
    lua = LuaBody(server.unix_path) if request.param == "lua" else ModuleBody(server.unix_path)
    try:
        yield Case(lua, keys)
    finally:
        lua.flush()
        lua.close()


@pytest.fixture
def foreign(echo: Case) -> ForeignClient:
    """The foreign client, on the same queue."""
    assert isinstance(echo.body, LuaBody)
    return ForeignClient(echo.body.connection, echo.keys.queue)
