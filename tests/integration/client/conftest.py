"""An application on the server of the file, and queues that no other test uses."""

import itertools
from collections.abc import Iterator

import pytest

from echomq import EchoMQ
from tests.support.servers import RealServer

_numbers = itertools.count()


@pytest.fixture
def app(server: RealServer) -> Iterator[EchoMQ]:
    with EchoMQ(server.url) as opened:
        yield opened


@pytest.fixture
def queue() -> str:
    return f"a{next(_numbers)}"
