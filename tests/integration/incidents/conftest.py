"""An application with a server of its own, which the CLI uses too."""

from collections.abc import Iterator

import pytest

from echomq import EchoMQ
from tests.support.servers import RealServer, valkey_server


@pytest.fixture
def own_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[RealServer]:
    with valkey_server(tcp=True, exclusive=True) as server:
        monkeypatch.setenv("ECHOMQ_URL", server.url)
        yield server


@pytest.fixture
def app(own_server: RealServer) -> Iterator[EchoMQ]:
    with EchoMQ(own_server.url, queue="mail", enqueue_retry_timeout=0) as app:
        yield app
