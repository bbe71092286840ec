"""The checks that the other browser tests rely on detect what they claim to."""

from collections.abc import Callable

import pytest
from playwright.sync_api import Page, expect
from starlette.responses import HTMLResponse
from starlette.routing import Route, Router
from starlette.types import ASGIApp

from tests.browser.checks import HOSTILE, PageMonitor, assert_accessible, assert_fits_phone, check_page
from tests.browser.deployment import Deployment

Serve = Callable[[ASGIApp], str]


def site(body: str, *, policy: str = "") -> ASGIApp:
    html = f'<!doctype html><html lang="en"><title>Test</title><link rel="icon" href="data:,"><main>{body}</main>'
    return Router([Route("/", HTMLResponse(html, headers={"Content-Security-Policy": policy}))])


def test_monitor_reports_each_kind_of_problem(page: Page, serve: Serve, monitor: PageMonitor) -> None:
    body = (
        "<script>console.error('logged')</script><script>throw new Error('thrown')</script>"
        f'<p style="color: red">{HOSTILE.replace("alert(1)", "void(0)")}</p><img src="http://localhost:9/pixel.png">'
    )
    page.goto(serve(site(body, policy="style-src 'none'")))

    expected = ("Console error: logged", "exception: .*thrown", "CSP violation", "Injected markup", "another origin")
    for pattern in expected:
        with pytest.raises(AssertionError, match=pattern):
            monitor.assert_no_problems()
    monitor.allow(".")


def test_valid_page_passes_under_strict_policy(page: Page, serve: Serve) -> None:
    page.goto(serve(site("<h1>Fine</h1>", policy="default-src 'none'; img-src data:")))
    check_page(page)


def test_finds_low_contrast_in_dark_scheme_only(page: Page, serve: Serve) -> None:
    page.goto(serve(site("<style>@media (prefers-color-scheme: dark) { p { color: #eee } }</style><p>Text</p>")))
    with pytest.raises(AssertionError, match="dark: color-contrast") as raised:
        assert_accessible(page)
    assert "light:" not in str(raised.value)


def test_finds_horizontal_overflow(page: Page, serve: Serve) -> None:
    page.goto(serve(site('<div id="wide" style="width: 400px">Text</div>')))
    with pytest.raises(AssertionError, match='id="wide"'):
        assert_fits_phone(page)


def test_dashboard_loads_its_libraries(page: Page, deployment: Deployment, dashboard: Callable[..., str]) -> None:
    page.goto(dashboard(deployment.app))
    expect(page.get_by_role("main")).to_be_visible()
    assert page.evaluate("['htmx', 'Chart'].filter((name) => !(name in window))") == []
