"""The page of the project in `examples/saas`."""

import time
from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from tests.browser.checks import HOSTILE, PageMonitor, check_page
from tests.support.saas import Saas, contacts_file, receiving, running_saas
from tests.support.subprocesses import wait_until

pytestmark = pytest.mark.postgres


@pytest.fixture
def saas(monitor: PageMonitor) -> Iterator[Saas]:
    with running_saas() as saas, saas.worker():
        monitor.origins.add(saas.url)
        yield saas


def upload(page: Page, name: str, content: bytes) -> None:
    page.get_by_label("A CSV file").set_input_files({"name": name, "mimeType": "text/csv", "buffer": content})
    page.get_by_role("button", name="Import", exact=True).click()


def expect_before_and_after_reload(page: Page, state: str, fraction: str) -> None:
    for _ in range(2):
        expect(page.locator("#state")).to_have_text(state)
        expect(page.get_by_role("progressbar")).to_have_attribute("value", fraction)
        page.reload()
    expect(page.locator("#state")).to_have_text(state)


def test_customer_imports_cancels_and_gets_a_webhook(saas: Saas, page: Page, monitor: PageMonitor) -> None:
    monitor.allow("status of 401", "status of 422")
    cancel = page.get_by_role("button", name="Cancel")
    page.goto(saas.url)
    page.get_by_label("Company").fill(HOSTILE)
    page.get_by_label("Time zone").fill("Asia/Tokyo")
    page.get_by_role("button", name="Sign up").click()
    expect(page.get_by_role("heading", level=1)).to_have_text(HOSTILE)

    upload(page, "phones.csv", b"name,phone\n")
    expect(page.get_by_role("alert")).to_contain_text("name and email")
    check_page(page, "invalid")

    with saas.holding_row(1, 4_500):
        with saas.holding_row(1, 3_500) as wait_for_import:
            upload(page, "customers.csv", contacts_file(100_000))
            wait_for_import()
            page.reload()
            expect(page.locator("#state")).to_have_text("Importing: 3,000 of 100,000 rows")
            time.sleep(0.5)  # A loop reports at most twice a second, and has to report the next batch.
        expect_before_and_after_reload(page, "Importing: 4,000 of 100,000 rows", "0.04")
        check_page(page, "running")
        with page.expect_response("**/cancel"):
            cancel.click()
    expect(page.locator("#state")).to_contain_text("Cancelled")
    stored = saas.select("count(*) FROM contacts")
    assert 5_000 <= stored < 100_000
    expect_before_and_after_reload(page, f"Cancelled: {stored:,} of 100,000 rows", str(stored / 100_000))
    expect(cancel).to_be_hidden()

    upload(page, HOSTILE, contacts_file(2_500))
    expect_before_and_after_reload(page, "Completed: 2,500 of 2,500 rows", "1")

    with receiving() as receiver:
        page.get_by_label("Endpoint URL").fill(f"{receiver.url}/hook")
        page.get_by_role("button", name="Add").click()
        expect(page.get_by_role("listitem")).to_have_text(f"{receiver.url}/hook")
        check_page(page, "completed")
        page.get_by_role("button", name="Send a test event").click()
        wait_until(lambda: receiver.requests["/hook"])
