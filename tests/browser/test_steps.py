"""Durable steps on the job page, and its form for signals."""

from collections.abc import Callable

from playwright.sync_api import Page, expect

from echomq import EchoMQ, Worker
from tests.browser.checks import HOSTILE_STRINGS, check_page
from tests.browser.deployment import running
from tests.support.orders import SECRET, waiting_order
from tests.support.workers import WAIT_TIMEOUT_S, fast_options


def test_operator_sees_the_steps_and_sends_a_signal(page: Page, app: EchoMQ, dashboard: Callable[..., str]) -> None:
    job = waiting_order(app, HOSTILE_STRINGS[0])
    page.goto(f"{dashboard(app, read_only=True)}/jobs/{job.job_id}")
    expect(page.locator("#status")).to_contain_text("approved or rejected")
    expect(page.locator("#signal")).to_have_count(0)

    page.goto(f"{dashboard(app)}/jobs/{job.job_id}")
    events = [
        "Enqueued",
        "Signal comment",
        "Signal approved was rejected",
        "Step reserve",
        "Attempt 1 failed",
        "Step token completed",
        "Step notify failed",
        "settle",
        "waiting",
        "Times out",
    ]
    expect(page.locator("#timeline li")).to_contain_text(events)
    expect(page.locator("#signal")).to_contain_text("str | ")
    expect(page.get_by_role("button", name="Run now")).to_have_count(0)
    assert SECRET not in page.content()
    check_page(page)

    page.locator("#signal").get_by_role("combobox").select_option("rejected")
    page.get_by_label("Value").fill(f'"{SECRET}"')
    job.signal("reminder")
    expect(page.locator("#timeline")).to_contain_text("Signal reminder")  # The refresh keeps the form's contents.
    page.get_by_role("button", name="Send").click()
    expect(page.locator("#timeline")).to_contain_text("Signal rejected")
    with running(Worker(app, "orders", options=fast_options())):
        assert job.result(WAIT_TIMEOUT_S) == f"rejected {SECRET}"
    page.reload()
    expect(page.locator("#timeline li")).to_contain_text(["Step reserve", "Signal rejected", "received rejected"])
    expect(page.locator("#timeline li")).to_contain_text(['"api_key": "[redacted]"', "(dashboard)"])
    check_page(page, "completed")
    page.get_by_role("link", name="Audit").click()
    expect(page.get_by_role("main")).to_contain_text("Sent the signal rejected")
    assert SECRET not in page.content()
