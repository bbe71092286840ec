"""The runbook's drill "Explain a late tenant"."""

from collections.abc import Callable

from playwright.sync_api import Page, expect

from tests.browser.checks import check_page
from tests.browser.deployment import Deployment


def test_three_clicks_explain_a_late_tenant(page: Page, deployment: Deployment, dashboard: Callable[..., str]) -> None:
    deployment.app.lanes("reports").pause("acme")
    page.goto(dashboard(deployment.app))
    page.get_by_role("link", name="reports", exact=True).click()
    page.get_by_role("link", name="Oldest wait").click()
    page.get_by_role("link", name="acme", exact=True).click()

    status = page.get_by_role("region", name="Status of lane acme")
    expect(status.get_by_role("listitem")).to_contain_text(["The lane is paused", "5 pending jobs"])
    check_page(page)
    page.get_by_role("button", name="Resume acme").click()
    expect(status.get_by_role("listitem")).to_contain_text(["No worker is consuming", "5 pending jobs"])
