"""Fixtures for the tests that run `echomq worker` as a subprocess."""

import importlib
from collections.abc import AsyncIterator
from types import ModuleType

import pytest

from echomq import EchoMQ
from tests.support.servers import RealServer


@pytest.fixture
async def shop(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ModuleType]:
    """The `shop` module, connected to an empty server, for enqueueing jobs from the test process."""
    server.execute("FLUSHALL")
    monkeypatch.setenv("ECHOMQ_URL", server.url)
    module = importlib.import_module("tests.faults.runtime.shop")
    module = importlib.reload(module)
    app: EchoMQ = module.app
    async with app:
        yield module
