import importlib
from collections.abc import AsyncIterator
from types import ModuleType

import pytest

from tests.support.servers import RealServer


@pytest.fixture
async def tasks(
    request: pytest.FixtureRequest, server: RealServer, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[ModuleType]:
    """The module of the test module's `APP`, connected to an empty server."""
    server.execute("FLUSHALL")
    monkeypatch.setenv("ECHOMQ_URL", server.url)
    module = importlib.reload(importlib.import_module(request.module.APP.partition(":")[0]))
    async with module.app:
        yield module
