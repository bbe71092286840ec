"""Health findings, deploy marks and reruns in the dashboard."""

import json
from collections.abc import Callable

from playwright.sync_api import Page, expect

from echomq import EchoMQ, Worker, WorkerOptions
from echomq.app import state_of
from tests.browser.checks import check_page
from tests.support.topologies import wait_until


def test_shows_a_bad_release_and_runs_its_jobs_again(page: Page, app: EchoMQ, dashboard: Callable[..., str]) -> None:
    @app.task(name="shop.charge", queue="billing")
    def charge(order: int) -> None:
        if order > 1:
            raise ConnectionError

    app.schedule("renewals", charge.message(9), every=0.1, overlaps=False)
    charge.enqueue_many([(order,) for order in range(8)])
    with Worker(app, options=WorkerOptions(release="v42")) as worker:
        wait_until(lambda: worker.stats.retried >= 7 and bool(state_of(app).backend.sync.marks()))
        # The worker's own count includes the ticks that were missed before the first job.
        wait_until(lambda: next(app.schedules("billing").list_all()).unfired_since_ms)

    page.goto(url := dashboard(app))
    expect(page.locator("#queue-billing")).to_contain_text("Jobs failing")
    assert json.loads(page.locator("#throughput").get_attribute("data-chart") or "")["marks"][0]["label"] == "v42"
    check_page(page, "overview")
    page.get_by_role("link", name="Jobs failing").click()
    expect(page.get_by_text("its previous job was unfinished")).to_be_visible()
    check_page(page, "queue")
    page.get_by_role("link", name="Schedules").click()
    expect(page.get_by_text("Skipping")).to_be_visible()
    check_page(page, "schedules")

    page.goto(f"{url.rstrip('/')}/jobs?q=state:completed+release:v42")
    page.get_by_role("link", name="Rerun all…").click()
    expect(page.get_by_text("The history of queue billing goes back to")).to_be_visible()
    check_page(page, "preview")
    page.get_by_role("button", name="Rerun 2 jobs").click()
    expect(page.get_by_role("heading", name="Reran 2 jobs")).to_be_visible()
