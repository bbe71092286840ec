"""The pytest plugin. pytest loads it by itself where echomq is installed; nothing else imports it.

    def test_sign_up(echomq_app):
        sign_up("ada@example.com")
        echomq_app.assert_enqueued(welcome, 42)

Override `echomq_application` in your `conftest.py`, so that the tests use the object that your tasks are declared on.
It stands beside the package, and what a fixture needs is imported when the first test asks for it: pytest loads this in
every run where echomq is installed, and those that have nothing to do with echomq shall not wait for its import.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from echomq.app import EchoMQ
    from echomq.testing.app import AppUnderTest, MemoryApp
    from echomq.testing.server import PrivateServer

__all__ = ["echomq_app", "echomq_application", "echomq_real_app", "echomq_server"]


@pytest.fixture
def echomq_application() -> "EchoMQ":
    """Return the application that is tested: a new one. Override it to return your own, which is refused else."""
    from echomq.app import EchoMQ

    return EchoMQ()


@pytest.fixture
def echomq_app(echomq_application: "EchoMQ") -> "Iterator[MemoryApp]":
    """Give the application in memory, without a server: see `echomq.testing.MemoryApp`."""
    from echomq.testing.app import memory_app

    with memory_app(echomq_application) as test:
        yield test


@pytest.fixture(scope="session")
def echomq_server() -> "Iterator[PrivateServer]":
    """Give a private server, for this run alone, and with pytest-xdist for this process of it."""
    from echomq.testing.server import private_server

    with private_server() as server:
        yield server


@pytest.fixture
def echomq_real_app(echomq_application: "EchoMQ", echomq_server: "PrivateServer") -> "Iterator[AppUnderTest]":
    """Give the application on the private server, which is empty before each test: see `AppUnderTest`."""
    from echomq.testing.app import server_app

    echomq_server.clear()
    with server_app(echomq_server.url, echomq_application) as test:
        yield test
