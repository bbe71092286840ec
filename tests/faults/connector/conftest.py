"""Connector fixtures for fault tests."""

from collections.abc import AsyncIterator

import pytest

from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.options import ConnectionOptions
from tests.integration.connector.adapters import CONNECTOR_FACTORIES, ConnectorFactory
from tests.support.servers import RealServer


@pytest.fixture(params=CONNECTOR_FACTORIES)
def factory(request: pytest.FixtureRequest) -> ConnectorFactory:
    return CONNECTOR_FACTORIES[request.param]


@pytest.fixture
async def client(server: RealServer) -> AsyncIterator[AsyncConnector]:
    """A connector to an empty server, with a minimal reconnect delay."""
    async with AsyncConnector(ConnectionOptions(url=server.url, reconnect_delay=0.001)) as connector:
        await connector.command("FLUSHALL")
        yield connector
