"""The audit log, read-only mode and the mounts, in a browser."""

from collections.abc import Callable
from pathlib import Path

import pytest
from fastapi import FastAPI
from playwright.sync_api import Page, expect
from starlette.responses import HTMLResponse
from starlette.types import ASGIApp

from echomq import EchoMQ
from echomq.dashboard import BasicAuth, Dashboard
from echomq.dashboard.auth import TokenAuth
from tests.browser.checks import HOSTILE, PageMonitor, check_page
from tests.support.servers import RealServer
from tests.support.web import DJANGO_SERVERS, add_schedule, django_environ, is_schedule_paused, web_process


@pytest.fixture(autouse=True)
def _schedule(app: EchoMQ) -> None:
    add_schedule(app)


def pause_and_open_audit_log(page: Page, user: str) -> None:
    page.get_by_role("link", name="Schedules", exact=True).click()
    page.get_by_role("button", name="Pause").first.click()
    expect(page.get_by_role("button", name="Resume")).to_be_visible()
    page.get_by_role("link", name="Audit log").click()
    row = page.get_by_role("row").filter(has_text="Pause schedule")
    for text in (user, "daily", "Done"):
        expect(row).to_contain_text(text)


def test_audit_log_shows_actions_as_they_happen(
    page: Page, new_page: Callable[..., Page], app: EchoMQ, dashboard: Callable[..., str]
) -> None:
    url = dashboard(app, auth=lambda _: HOSTILE)
    page.goto(f"{url}/audit")
    expect(page.get_by_text("No actions")).to_be_visible()
    check_page(page, "empty")
    other = new_page()
    other.goto(url)
    pause_and_open_audit_log(other, HOSTILE)
    expect(page.get_by_role("cell", name="Pause schedule")).to_be_visible()
    check_page(page)


def test_link_with_a_token_signs_the_browser_in(page: Page, app: EchoMQ, dashboard: Callable[..., str]) -> None:
    auth = TokenAuth("ada")
    url = f"{dashboard(app, auth=auth)}/schedules"
    assert page.request.get(url).status == 403

    page.goto(f"{url}?token={auth.token}")
    assert page.url == url
    with page.expect_navigation():
        page.get_by_role("button", name="Pause").first.click()
    assert is_schedule_paused(app)


def test_read_only_mode_offers_no_actions(page: Page, app: EchoMQ, dashboard: Callable[..., str]) -> None:
    page.goto(f"{dashboard(app, read_only=True)}/schedules")
    expect(page.get_by_text("Read-only")).to_be_visible()
    expect(page.get_by_role("row").filter(has_text="daily")).to_be_visible()
    expect(page.locator("form[method=post]")).to_have_count(0)
    check_page(page)


def test_page_on_another_port_cannot_forge_an_action(
    page: Page, monitor: PageMonitor, app: EchoMQ, dashboard: Callable[..., str], serve: Callable[[ASGIApp], str]
) -> None:
    """Ports share cookies, so the attacker knows the token."""
    monitor.allow("status of 403", "favicon")
    url = dashboard(app)
    page.goto(f"{url}/schedules")
    form = page.locator("form[method=post]", has_text="Pause").evaluate("form => form.outerHTML")
    attacker = FastAPI()
    attacker.get("/")(lambda: HTMLResponse(form.replace('action="/', f'action="{url}/')))
    page.goto(serve(attacker))
    with page.expect_response(lambda response: response.request.method == "POST") as submitted:
        page.get_by_role("button").click()
    assert submitted.value.status == 403
    assert not is_schedule_paused(app)


def test_fastapi_mount(new_page: Callable[..., Page], app: EchoMQ, serve: Callable[[ASGIApp], str]) -> None:
    api = FastAPI()
    api.mount("/ops/echomq", Dashboard(app, auth=BasicAuth("ada", "secret")))
    page = new_page(http_credentials={"username": "ada", "password": "secret"})
    page.goto(f"{serve(api)}/ops/echomq")
    pause_and_open_audit_log(page, "ada")


@pytest.mark.parametrize("name", ["runserver", "uvicorn"])
def test_django_mount(page: Page, monitor: PageMonitor, server: RealServer, tmp_path: Path, name: str) -> None:
    monitor.allow("/static/admin/", "favicon", "Refused to apply style.*admin")
    with web_process(DJANGO_SERVERS[name], **django_environ(tmp_path, server.url)) as url:
        monitor.origins.add(url)
        page.goto(f"{url}/ops/echomq")
        page.get_by_label("Username").fill("root")
        page.get_by_label("Password").fill("secret")
        page.get_by_role("button", name="Log in").click()
        pause_and_open_audit_log(page, "root")
        page.close()
