import importlib
from collections.abc import AsyncIterator
from pathlib import Path
from types import ModuleType

import pytest

from echomq import EchoMQ
from tests.faults.task_processes.project import Project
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


@pytest.fixture
async def shop(tmp_path: Path, server: RealServer) -> AsyncIterator[Project]:
    server.execute("FLUSHALL")
    async with EchoMQ(server.url) as app:
        yield Project(tmp_path, app, server.url)
