"""The default fixtures of the dashboard's tests."""

from collections.abc import AsyncIterator

import httpx
import pytest

from echomq import EchoMQ
from tests.integration.dashboard.test_job_pages import dashboard_client
from tests.support.servers import RealServer


@pytest.fixture
async def app(server: RealServer) -> AsyncIterator[EchoMQ]:
    server.execute("FLUSHALL")
    async with EchoMQ(server.url) as opened:
        yield opened


@pytest.fixture
async def client(app: EchoMQ) -> AsyncIterator[httpx.AsyncClient]:
    async with dashboard_client(app) as opened:
        yield opened
