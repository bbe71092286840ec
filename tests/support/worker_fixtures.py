"""Fixtures shared by the worker integration and fault tests. Each test is repeated with the native module."""

import itertools
from collections.abc import AsyncIterator, Iterator

import pytest

from echomq import EchoMQ
from echomq.connector.aio import long_poll
from echomq.engine.worker import consumer, consumer_set
from echomq.wiring import declarations
from tests.support.selection import REPEAT
from tests.support.server_probe import ServerProbe, open_probe
from tests.support.servers import RealServer, built_module, valkey_server
from tests.support.workers import WAIT_TIMEOUT_S

__all__ = ["app", "long_shutdown_timeouts", "probe", "queue", "server", "server_arguments", "with_module"]

_queue_numbers = itertools.count()


@pytest.fixture(scope="session", params=["scripts", pytest.param("module", marks=REPEAT)])
def with_module(request: pytest.FixtureRequest) -> bool:
    """Whether the test's server has the native module loaded."""
    if request.param == "module" and built_module() is None:
        pytest.skip("the native module needs a C compiler")
    return bool(request.param == "module")


@pytest.fixture(scope="session")
def server_arguments(with_module: bool) -> tuple[str, ...]:
    """Command-line arguments for tests that start their own server."""
    return ("--loadmodule", str(built_module())) if with_module else ()


@pytest.fixture(scope="module")
def server(server_arguments: tuple[str, ...]) -> Iterator[RealServer]:
    """A server for one test file. With a wider scope, each importing folder would keep its own running to the end."""
    with valkey_server(*server_arguments) as started:
        yield started


@pytest.fixture(autouse=True)
def long_shutdown_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a stopping worker from mistaking a busy machine for an unresponsive server."""
    monkeypatch.setattr(consumer, "SERVICE_STOP_TIMEOUT_MS", int(WAIT_TIMEOUT_S * 1000))
    monkeypatch.setattr(consumer_set, "_HEARTBEAT_STOP_TIMEOUT_MS", int(WAIT_TIMEOUT_S * 1000))
    monkeypatch.setattr(declarations, "_STOP_TIMEOUT_MS", int(WAIT_TIMEOUT_S * 1000))
    monkeypatch.setattr(long_poll, "_CLOSE_TIMEOUT_S", WAIT_TIMEOUT_S)
    monkeypatch.setattr("echomq.engine.worker.fetch.idle._FORWARD_TIMEOUT_S", WAIT_TIMEOUT_S)


@pytest.fixture
def queue() -> str:
    """A queue name that no other test uses."""
    return f"w{next(_queue_numbers)}"


@pytest.fixture
async def app(server: RealServer) -> AsyncIterator[EchoMQ]:
    server.execute("DEL", "{emq}:declarations")  # Or a schedule would be taken over from an earlier test's queue.
    async with EchoMQ(server.url) as opened:
        yield opened


@pytest.fixture
async def probe(server: RealServer) -> AsyncIterator[ServerProbe]:
    """A probe for the server, ready once the workers of earlier tests have disconnected."""
    async with open_probe(server) as opened:
        await opened.wait_for_blocked(0)
        yield opened
