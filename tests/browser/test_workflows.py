"""The workflow pages."""

from collections.abc import Callable

from playwright.sync_api import Page, expect

from echomq import EchoMQ, Worker
from echomq.workflows import WorkflowState
from tests.browser.checks import check_page
from tests.browser.deployment import running, seed_workflows
from tests.support.workers import fast_options


def test_failed_workflow_is_drawn_and_can_be_retried(page: Page, app: EchoMQ, dashboard: Callable[..., str]) -> None:
    seed_workflows(app)
    page.goto(dashboard(app))
    page.get_by_role("navigation", name="Sections").get_by_role("link", name="Workflows").click()
    expect(page.get_by_text("590 of 601")).to_be_visible()
    check_page(page, "list")
    page.get_by_role("link", name="<b>Publish</b> the trailer").click()
    expect(page.locator(".graph rect")).to_have_count(6)
    expect(page.locator(".graph .edge")).to_have_count(8)
    expect(page.locator(".graph .edge.done")).to_have_count(1)
    expect(page.locator(".graph .edge.failure")).to_have_count(1)
    check_page(page)

    page.locator(".graph .bad a").click()
    expect(page.get_by_role("heading", level=1)).to_contain_text("Dead")
    page.locator("#details a.mono").click()
    page.get_by_role("button", name="Retry unfinished steps").click()
    with running(Worker(app, "video", options=fast_options())):
        expect(page.get_by_role("heading", level=1)).to_contain_text("Completed")
    expect(page.locator(".graph .bad")).to_have_count(0)


def test_large_workflow_is_summarized_and_can_be_cancelled(
    page: Page, app: EchoMQ, dashboard: Callable[..., str]
) -> None:
    handle = seed_workflows(app)["running"]
    page.goto(dashboard(app))
    page.get_by_role("searchbox").fill(str(handle.workflow_id))
    page.keyboard.press("Enter")
    expect(page.locator(".graph text")).to_have_text(["encode", "590 of 600 completed", "publish", "Waiting"])
    check_page(page)
    page.get_by_role("button", name="Cancel workflow").click()
    page.get_by_role("dialog").get_by_role("button").last.click()
    expect(page.get_by_role("heading", level=1)).to_contain_text("Cancelled")
    assert handle.status().state is WorkflowState.CANCELLED
    assert app.jobs("video").counts(["schedule"])["schedule"] == 0
