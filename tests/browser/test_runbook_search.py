"""The runbook's drill of finding one order's job, and the pages that search for jobs."""

import asyncio
import threading
from collections.abc import Callable

import pytest
from playwright.sync_api import Page, expect

from echomq import EchoMQ
from echomq.dashboard.scans import Scans
from tests.browser.checks import HOSTILE, PageMonitor, check_page
from tests.browser.deployment import Deployment


def search(page: Page, text: str) -> None:
    page.get_by_label("Find jobs").fill(text)
    page.keyboard.press("Enter")


def test_one_search_finds_the_job_of_an_order(
    page: Page, app: EchoMQ, dashboard: Callable[..., str], monitor: PageMonitor
) -> None:
    @app.task(name="shop.charge", queue="billing", tags=["order:{order_id}"])
    def charge(order_id: int, note: str) -> None: ...

    wanted = charge.enqueue_many([(order, HOSTILE) for order in range(12340, 12350)])[5]
    page.goto(dashboard(app))
    for text in ("order_id=12345", "tag:order:12345"):
        search(page, text)
        expect(page.get_by_label("Filter", exact=True)).to_have_value(text)
        expect(page.get_by_role("rowheader")).to_have_text([str(wanted.job_id)])
    page.get_by_role("link", name=str(wanted.job_id)).click()
    expect(page.locator("#details").get_by_role("link", name="order:12345")).to_be_visible()

    monitor.allow("status of 400")
    search(page, "order:12345")
    expect(page.get_by_role("main").get_by_role("alert")).to_contain_text("tag:order:12345")
    check_page(page, "invalid")


def test_retrying_jobs_lead_from_the_overview_to_their_error(
    page: Page, deployment: Deployment, dashboard: Callable[..., str]
) -> None:
    page.goto(dashboard(deployment.app))
    page.get_by_role("link", name="Retrying 1").click()
    page.get_by_role("link", name="1 job", exact=True).click()
    expect(page.get_by_role("rowheader")).to_have_text([str(deployment.retrying)])
    page.get_by_role("navigation", name="Sections").get_by_role("link", name="Jobs").click()
    expect(page.get_by_role("row", name=str(deployment.retrying))).to_contain_text("Retrying")
    check_page(page, "all")


def test_long_search_shows_its_progress_and_can_be_stopped(
    page: Page, app: EchoMQ, dashboard: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    may_continue = threading.Event()

    async def pause(*_: object) -> None:
        while not may_continue.is_set():  # noqa: ASYNC110 - set by another thread
            await asyncio.sleep(0.01)

    monkeypatch.setattr(Scans, "_pause", pause)
    rare = app.task_by_name("rare").enqueue()
    app.task_by_name("common").enqueue_many([()] * 1499)
    page.goto(f"{dashboard(app)}/jobs?q=task:rare")
    page.get_by_role("link", name="Stop searching").click()
    expect(page.locator("#scan")).to_contain_text("Stopped after 1,000 of about 1,500 jobs")
    check_page(page, "stopped")
    may_continue.set()
    page.get_by_role("link", name="Continue").click()
    expect(page.get_by_role("rowheader")).to_have_text([str(rare.job_id)])
