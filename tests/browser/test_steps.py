"""Durable steps on the job page, and its form for signals."""

from collections.abc import Callable

import pytest
from playwright.sync_api import Page, expect

from echomq import Context, EchoMQ, Worker
from echomq.errors import JobFailedError
from tests.browser.checks import HOSTILE_STRINGS, PageMonitor, check_page, save_screenshots
from tests.browser.deployment import running
from tests.support.orders import SECRET, owe_refund, waiting_order
from tests.support.workers import WAIT_TIMEOUT_S, fast_options


def test_operator_sees_the_steps_and_sends_a_signal(
    page: Page, monitor: PageMonitor, app: EchoMQ, dashboard: Callable[..., str]
) -> None:
    monitor.allow("status of 400")
    job = waiting_order(app, HOSTILE_STRINGS[0])
    page.goto(f"{dashboard(app, read_only=True)}/jobs/{job.job_id}")
    expect(page.locator("#status")).to_contain_text("approved or rejected")
    expect(page.locator("#signal")).to_have_count(0)

    address = dashboard(app)
    page.goto(address)
    expect(page.get_by_role("columnheader", name="Sleeping or awaiting")).to_be_visible()
    save_screenshots(page, "overview")
    page.goto(f"{address}/queues/orders?state=awaiting_signal")
    expect(page.get_by_role("main")).to_contain_text(job.job_id)
    check_page(page, "listed")

    page.goto(f"{address}/jobs/{job.job_id}")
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
    page.get_by_label("Value").fill(SECRET)
    page.get_by_role("button", name="Send").click()
    expect(page.locator("#signal")).to_contain_text("Value must be JSON")
    save_screenshots(page, "typo")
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


def test_operator_confirms_the_retry_of_a_job_that_has_cleaned_up(
    page: Page, app: EchoMQ, dashboard: Callable[..., str]
) -> None:
    @app.task(name="refund", queue="orders", max_attempts=1)
    def fulfil(ctx: Context) -> None:
        try:
            ctx.step("ship", int, "no stock")
        finally:
            ctx.step("refund", int)

    job = fulfil.enqueue()
    with running(Worker(app, "orders", options=fast_options())), pytest.raises(JobFailedError):
        job.result(WAIT_TIMEOUT_S)
    page.goto(f"{dashboard(app)}/jobs/{job.job_id}")
    page.get_by_role("button", name="Retry").click()
    page.get_by_role("dialog").get_by_role("button", name="Retry").click()
    expect(page.get_by_role("button", name="Cancel job")).to_be_visible()
    assert job.status().state == "pending"


def test_operator_confirms_the_deletion_of_jobs_that_owe_undos(
    page: Page, app: EchoMQ, dashboard: Callable[..., str]
) -> None:
    first = owe_refund(app)
    jobs = [first, app.registry.get(first.definition.name).enqueue()]
    with running(Worker(app, first.definition.queue, options=fast_options())):
        for job in jobs:
            with pytest.raises(JobFailedError):
                job.result(WAIT_TIMEOUT_S)
    address = dashboard(app)
    page.goto(f"{address}/jobs/{first.job_id}")
    page.get_by_role("button", name="Delete without undos").click()
    save_screenshots(page, "job")
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    expect(page.get_by_role("main")).not_to_contain_text("Delete without undos")

    page.goto(f"{address}/bulk/preview?action=remove&q=state:dead")
    expect(page.locator("#preview")).to_contain_text("Skipped: 1 with undos to run")
    save_screenshots(page, "skipped")
    page.get_by_role("link", name="Preview those too").click()
    expect(page.locator("#preview")).to_contain_text("will never run")
    page.get_by_role("button", name="Delete 1 job").click()
    expect(page.get_by_role("main")).to_contain_text("Deleted 1 job")


def test_operator_runs_a_dead_job_again_from_a_step(page: Page, app: EchoMQ, dashboard: Callable[..., str]) -> None:
    quotes, payments = ["no stock", "7"], list[str]()

    @app.task(name="book", queue="orders", max_attempts=1)
    def book(ctx: Context) -> int:
        ctx.step(HOSTILE_STRINGS[0], payments.append, "paid")
        ctx.checkpoint("quoting")
        return ctx.step("book", int, ctx.step("quote", quotes.pop, 0))

    with running(Worker(app, "orders", options=fast_options())):
        with pytest.raises(JobFailedError):
            (job := book.enqueue()).result(WAIT_TIMEOUT_S)
        page.goto(f"{dashboard(app, read_only=True)}/jobs/{job.job_id}")
        expect(page.locator("#rerun")).to_have_count(0)

        page.goto(job_page := f"{dashboard(app)}/jobs/{job.job_id}")
        page.locator("#rerun").get_by_role("combobox").select_option("quote")
        check_page(page, "dead")
        page.get_by_role("button", name="Preview…").click()
        expect(page.locator("#preview")).to_contain_text("with a checkpoint")
        page.get_by_role("link", name="Preview those too…").click()
        expect(page.get_by_text("These steps run again: quote, book.")).to_be_visible()
        check_page(page, "preview")
        page.get_by_role("button", name="Rerun 1 job from step quote").click()
        expect(page.get_by_role("heading", name="Reran 1 job from step quote")).to_be_visible()

        copy = book.handle(job.status().journal.rerun_as)
        assert (copy.result(WAIT_TIMEOUT_S), payments) == (7, ["paid"])
    page.goto(job_page)
    expect(page.get_by_role("link", name=str(copy.job_id))).to_be_visible()
    expect(page.get_by_role("button", name="Retry")).to_have_count(0)
    check_page(page, "replaced")
