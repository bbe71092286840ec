"""Fixtures for the tests that run `echomq worker` as a subprocess."""

import importlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import ModuleType

import pytest

from echomq import EchoMQ
from tests.support.servers import RealServer


@asynccontextmanager
async def _open_module(name: str, server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ModuleType]:
    server.execute("FLUSHALL")
    monkeypatch.setenv("ECHOMQ_URL", server.url)
    module = importlib.reload(importlib.import_module(f"tests.faults.runtime.{name}"))
    app: EchoMQ = module.app
    async with app:
        yield module


@pytest.fixture
async def shop(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ModuleType]:
    """The `shop` module, connected to an empty server, for enqueueing jobs from the test process."""
    async with _open_module("shop", server, monkeypatch) as module:
        yield module


@pytest.fixture
async def signalled(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ModuleType]:
    """The same for the `signalled` module."""
    async with _open_module("signalled", server, monkeypatch) as module:
        yield module


@pytest.fixture
async def limited(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ModuleType]:
    """The same for the `limited` module."""
    async with _open_module("limited", server, monkeypatch) as module:
        yield module


@pytest.fixture
async def debugged(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ModuleType]:
    """The same for the `debugged` module, with encryption."""
    monkeypatch.setenv("ECHOMQ_ENCRYPTION_KEYS", f"{bytes(range(32)).hex()},hash:{bytes(range(32, 64)).hex()}")
    monkeypatch.setenv("PYTHONBREAKPOINT", "")
    async with _open_module("debugged", server, monkeypatch) as module:
        yield module


@pytest.fixture
async def callbacks(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ModuleType]:
    """The same for the `callbacks` module."""
    async with _open_module("callbacks", server, monkeypatch) as module:
        yield module


@pytest.fixture
async def spread(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ModuleType]:
    """The same for the `spread` module."""
    async with _open_module("spread", server, monkeypatch) as module:
        yield module


@pytest.fixture
async def exporting(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ModuleType]:
    """The same for the `exporting` module."""
    async with _open_module("exporting", server, monkeypatch) as module:
        yield module


@pytest.fixture
async def hosted(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ModuleType]:
    """The same for the `hosted` module."""
    async with _open_module("hosted", server, monkeypatch) as module:
        yield module


@pytest.fixture
async def loading(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ModuleType]:
    """The same for the `loading` module."""
    async with _open_module("loading", server, monkeypatch) as module:
        yield module


@pytest.fixture
async def unsafe(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ModuleType]:
    """The same for the `unsafe` module."""
    async with _open_module("unsafe", server, monkeypatch) as module:
        yield module


@pytest.fixture
def gate(tmp_path: Path) -> Path:
    """A file that lets waiting tasks finish once it is created."""
    return tmp_path / "gate"
