"""A server that also listens on TCP, and a factory parametrized over both connectors."""

from collections.abc import Iterator

import pytest

from tests.integration.connector.adapters import CONNECTOR_FACTORIES, ConnectorFactory
from tests.support.servers import RealServer, valkey_server


@pytest.fixture(scope="module")
def server() -> Iterator[RealServer]:
    with valkey_server(tcp=True) as running:
        yield running


@pytest.fixture(params=CONNECTOR_FACTORIES)
def factory(request: pytest.FixtureRequest) -> ConnectorFactory:
    return CONNECTOR_FACTORIES[request.param]
