"""The pytest plugin, loaded automatically through the `pytest11` entry point.

pytest imports this module in every project that has echomq installed. It lives outside the package and imports lazily,
so test runs that do not use its fixtures do not pay for importing echomq.
"""

import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from echomq.app import EchoMQ
    from echomq.testing.app import AppUnderTest, MemoryApp
    from echomq.testing.server.private import PrivateServer

__all__ = ["echomq_app", "echomq_application", "echomq_eager", "echomq_real_app", "echomq_server"]


@pytest.fixture
def echomq_application() -> "EchoMQ":
    """The application under test. Override this fixture to return your own.

    The default is the Django project's application if there is one, and otherwise has no tasks.
    """
    from echomq.app import EchoMQ

    registry = getattr(sys.modules.get("django.apps"), "apps", None)
    if registry is not None and registry.ready and registry.is_installed("echomq.contrib.django"):
        from echomq.contrib.django import app

        return app
    return EchoMQ()


@pytest.fixture
def echomq_app(echomq_application: "EchoMQ") -> "Iterator[MemoryApp]":
    """Run the application in memory. Yields an `echomq.testing.MemoryApp`."""
    from echomq.testing.app import memory_app

    with memory_app(echomq_application) as test:
        yield test


@pytest.fixture
def echomq_eager(echomq_app: "MemoryApp") -> "MemoryApp":
    """Like `echomq_app`, but run jobs as they are enqueued."""
    echomq_app.eager = True
    return echomq_app


@pytest.fixture(scope="session")
def echomq_server() -> "Iterator[PrivateServer]":
    """Start a private server for the test session (one per process with pytest-xdist)."""
    from echomq.testing.server.private import private_server

    with private_server() as server:
        yield server


@pytest.fixture
def echomq_real_app(echomq_application: "EchoMQ", echomq_server: "PrivateServer") -> "Iterator[AppUnderTest]":
    """Run the application on the private server, cleared before each test. Yields an `echomq.testing.AppUnderTest`."""
    from echomq.testing.app import server_app

    echomq_server.clear()
    with server_app(echomq_server.url, echomq_application) as test:
        yield test


@pytest.fixture(autouse=True)
def _echomq_guard(request: pytest.FixtureRequest) -> Iterator[bool]:
    """Once a project has named its application, block real servers. Yields whether the test needs a test server."""
    definitions = request._fixturemanager.getfixturedefs("echomq_application", request.node) or ()  # noqa: SLF001 - no public API
    if len(definitions) <= 1:
        yield False
        return
    from echomq.connector.isolation import ACTIVE_OVERRIDES, block_real_servers, is_test_detected

    if ACTIVE_OVERRIDES or is_test_detected():  # Django, or a fixture with a wider scope, has chosen a server.
        yield False
        return
    with block_real_servers():
        # Each parameter of the fixture may be another application.
        yield not definitions[-1].params or "echomq_application" in request.fixturenames


@pytest.fixture(autouse=True)
def _echomq_isolation(request: pytest.FixtureRequest, _echomq_guard: bool) -> None:  # noqa: FBT001 - a fixture
    """Switch to a test server after the project's autouse fixtures, which may configure the application."""
    if _echomq_guard:
        for name in request._fixturemanager._getautousenames(request.node):  # noqa: SLF001 - no public API
            if name != "_echomq_isolation":
                request.getfixturevalue(name)
        request.getfixturevalue("echomq_real_app" if "echomq_real_app" in request.fixturenames else "echomq_app")
