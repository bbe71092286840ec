"""Both drivers in turn, and a client of the server of the file."""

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
    """A client of an empty server, which is back at once after a break."""
    async with AsyncConnector(ConnectionOptions(url=server.url, reconnect_delay=0.001)) as opened:
        await opened.command("FLUSHALL")
        yield opened
