"""An open application and a unique queue name for each test."""

import itertools
from collections.abc import Iterator

import pytest

from echomq import EchoMQ
from tests.support.servers import RealServer

__all__ = ["app", "queue"]

_numbers = itertools.count()


@pytest.fixture
def app(server: RealServer) -> Iterator[EchoMQ]:
    with EchoMQ(server.url) as opened:
        yield opened


@pytest.fixture
def queue() -> str:
    return f"a{next(_numbers)}"
