"""Fixtures for tests that drive the dashboard in headless Chromium. They run only with `--browser`.

    def test_lists_dead_jobs(page: Page, deployment: Deployment, dashboard: Callable[..., str]) -> None:
        page.goto(dashboard(deployment.app))
        expect(page.get_by_role("heading", name="Overview")).to_be_visible()
        check_page(page)

The tests are synchronous. Wait with `expect`: the dashboard's content security policy blocks `wait_for_function`.

Environment variables:
    ECHOMQ_TEST_BROWSER: The browser to run. Defaults to Chromium's headless shell, Chromium or Chrome on PATH.
    ECHOMQ_TEST_SCREENSHOTS: A directory in which `check_page` saves screenshots.
"""

import contextlib
import os
import shutil
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright
from starlette.types import ASGIApp

from echomq import EchoMQ
from echomq.dashboard import Dashboard
from tests.browser.checks import DESKTOP, PageMonitor
from tests.browser.deployment import Deployment, seeded_deployment, serving
from tests.support.servers import RealServer, valkey_server

# The full browser loads its own user interface for every context, which takes more than a second.
_BROWSERS = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
_TIMEOUT_MS = 45_000  # Only reached when a test fails.


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.browser)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run browser tests last: Playwright occupies the thread's event loop, so no async test can follow them."""
    items.sort(key=lambda item: item.get_closest_marker("browser") is not None)


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    path = os.environ.get("ECHOMQ_TEST_BROWSER") or next(filter(None, map(shutil.which, _BROWSERS)), None)
    if path is None:
        pytest.fail("Chromium was not found. Install it, or set ECHOMQ_TEST_BROWSER to its path.", pytrace=False)
    expect.set_options(timeout=_TIMEOUT_MS)
    with sync_playwright() as playwright:
        launched = playwright.chromium.launch(executable_path=path, args=["--disable-gpu"])
        yield launched
        launched.close()


@pytest.fixture
def monitor() -> PageMonitor:
    """The problems seen in this test's pages. Declare expected ones with `monitor.allow("status of 404")`."""
    return PageMonitor()


@pytest.fixture
def servers(app: EchoMQ) -> Iterator[contextlib.ExitStack]:
    """Owns the web servers, which must outlive the pages and stop before the application closes."""
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def new_page(browser: Browser, monitor: PageMonitor, servers: contextlib.ExitStack) -> Iterator[Callable[..., Page]]:
    """Opens a monitored page with its own cookies. Takes the options of `Browser.new_context`."""
    with contextlib.ExitStack() as contexts:

        def open_page(**options: Any) -> Page:
            defaults = {"viewport": DESKTOP, "reduced_motion": "reduce", "locale": "en-US", "timezone_id": "UTC"}
            context = contexts.enter_context(browser.new_context(**{**defaults, **options}))
            context.set_default_timeout(_TIMEOUT_MS)
            monitor.watch(context)
            return context.new_page()

        yield open_page
    monitor.assert_no_problems()


@pytest.fixture
def page(new_page: Callable[..., Page]) -> Page:
    """A page that fails the test on console errors, uncaught exceptions, CSP violations and foreign requests."""
    return new_page()


@pytest.fixture
def serve(servers: contextlib.ExitStack, monitor: PageMonitor) -> Callable[[ASGIApp], str]:
    """Serves an ASGI application on a loopback port and returns its URL, without a trailing slash."""

    def start(application: ASGIApp) -> str:
        url = servers.enter_context(serving(application))
        monitor.origins.add(url)
        return url

    return start


@pytest.fixture
def dashboard(serve: Callable[[ASGIApp], str]) -> Callable[..., str]:
    """Serves `Dashboard(app, **options)` and returns its URL, without a trailing slash."""

    def start(app: EchoMQ, **options: Any) -> str:
        return serve(Dashboard(app, **{"auth": "none", **options}))

    return start


@pytest.fixture
def server() -> Iterator[RealServer]:
    """An empty server that the test may stop, freeze and restart."""
    with valkey_server() as started:
        yield started


@pytest.fixture
def app(server: RealServer) -> Iterator[EchoMQ]:
    """An application without tasks, jobs or workers."""
    with EchoMQ(server.url) as opened:
        yield opened


@pytest.fixture
def deployment(app: EchoMQ) -> Iterator[Deployment]:
    """The same application with jobs in every state, lanes, schedules and a running worker."""
    with seeded_deployment(app) as seeded:
        yield seeded
