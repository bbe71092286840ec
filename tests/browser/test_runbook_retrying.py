"""The runbook's drill: run 5,000 retrying jobs now."""

from collections.abc import Callable
from functools import partial

from playwright.sync_api import Page, expect

from echomq import EchoMQ
from echomq.engine.session.runner_sync import run_or_raise
from echomq.protocol import Taken
from echomq.protocol.ack.calls import retry
from tests.browser.checks import check_page


def test_runs_retrying_jobs_in_three_clicks(page: Page, app: EchoMQ, dashboard: Callable[..., str]) -> None:
    jobs, charge = app.jobs("billing"), app.task_by_name("shop.charge", queue="billing")
    charge.enqueue_many([(order,) for order in range(5000)])
    while isinstance(taken := jobs.consumer.take(lease_ms=600_000, size=1000), Taken) and taken.jobs:
        fail = partial(retry, jobs.keys, delay_ms=3_600_000, max_attempts=20, error="ConnectionError: refused")
        run_or_raise(jobs._runner, [fail(job.job_id, job.token) for job in taken.jobs], pipeline_size=50)
    charge.options(delay=3600).enqueue(5000)

    page.goto(dashboard(app))
    page.locator(".stats").get_by_role("link", name="Retrying").click()
    page.get_by_role("link", name="Run all now…").click()
    expect(page.get_by_role("heading", name="Run 5,000 jobs now?")).to_be_visible()
    check_page(page, "preview")
    page.get_by_role("button", name="Run 5,000 jobs now").click()

    expect(page.get_by_role("heading", name="Brought forward 5,000 jobs")).to_be_visible()
    check_page(page, "done")
    assert (jobs.counts()["pending"], jobs.counts()["scheduled"]) == (5000, 1)
