"""A server for the tests of worker processes, which is emptied for each, and the application on it."""

import importlib
from collections.abc import AsyncIterator
from types import ModuleType

import pytest

from echomq import EchoMQ
from tests.support.servers import RealServer


@pytest.fixture
async def shop(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ModuleType]:
    """The application of the processes, in this process, on an empty server."""
    server.execute("FLUSHALL")
    monkeypatch.setenv("ECHOMQ_URL", server.url)
    module = importlib.import_module("tests.faults.runtime.shop")
    module = importlib.reload(module)
    app: EchoMQ = module.app
    async with app:
        yield module
