"""The workflow pages."""

from collections.abc import Callable

from playwright.sync_api import Page, expect

from echomq import EchoMQ, Worker
from echomq.workflows import NodeFailure, WorkflowState
from tests.browser.checks import PHONE, check_page
from tests.browser.deployment import running, seed_workflows
from tests.support.workers import fast_options


def test_failed_workflow_is_drawn_and_can_be_retried(page: Page, app: EchoMQ, dashboard: Callable[..., str]) -> None:
    seed_workflows(app)
    page.goto(dashboard(app))
    page.get_by_role("navigation", name="Sections").get_by_role("link", name="Workflows").click()
    expect(page.get_by_text("590 of 601")).to_be_visible()
    check_page(page, "list")
    page.get_by_role("link", name="<b>Publish</b> the trailer").click()
    expect(page.locator(".graph:visible rect")).to_have_count(6)
    expect(page.locator(".graph:visible .edge")).to_have_count(8)
    expect(page.locator(".graph:visible .edge.done")).to_have_count(1)
    expect(page.locator(".graph:visible .edge.failure")).to_have_count(1)
    check_page(page)

    page.locator(".graph:visible .bad a").click()
    expect(page.get_by_role("heading", level=1)).to_contain_text("Dead")
    page.locator("#details a.mono").click()
    page.get_by_role("button", name="Retry unfinished nodes").click()
    with running(Worker(app, "video", options=fast_options())):
        expect(page.get_by_role("heading", level=1)).to_contain_text("Completed")
    expect(page.locator(".graph:visible .bad")).to_have_count(0)


def test_large_workflow_is_summarized_and_can_be_cancelled(
    page: Page, app: EchoMQ, dashboard: Callable[..., str]
) -> None:
    handle = seed_workflows(app)["running"]
    page.goto(dashboard(app))
    page.get_by_role("searchbox").fill(str(handle.workflow_id))
    page.keyboard.press("Enter")
    expect(page.locator(".graph:visible text")).to_have_text(["encode", "590 of 600 completed", "publish", "Waiting"])
    check_page(page)
    page.get_by_role("button", name="Cancel workflow").click()
    page.get_by_role("dialog").get_by_role("button").last.click()
    expect(page.get_by_role("heading", level=1)).to_contain_text("Cancelled")
    assert handle.status().state is WorkflowState.CANCELLED
    assert app.jobs("video").counts(["schedule"])["schedule"] == 0


def test_wide_graph_fits_its_card_and_unused_callback_does_not_count(
    page: Page, app: EchoMQ, dashboard: Callable[..., str]
) -> None:
    @app.task(name="media.resize_image")
    def resize_image(number: int) -> int:
        return number

    @app.task(name="media.publish_listing")
    def publish_listing(photos: list[int]) -> None: ...

    @app.task(name="media.report_failure")
    def report_failure(failure: NodeFailure) -> None: ...

    photos = [resize_image.node(number) for number in range(13)]
    handle = publish_listing.node(photos).on_error(report_failure.node()).enqueue(name="Launch")
    with running(Worker(app, options=fast_options())):
        handle.result()
    page.goto(f"{dashboard(app)}/workflows")
    expect(page.get_by_text("14 nodes completed, 1 skipped")).to_be_visible()
    expect(page.get_by_role("progressbar")).to_have_attribute("value", "1.0000")
    check_page(page, "list")

    page.get_by_role("link", name="Launch").click()
    check_page(page)
    for width in (1360, 900, PHONE["width"]):
        page.set_viewport_size({"width": width, "height": 900})
        card = page.locator("#graph").evaluate("(element) => element.getBoundingClientRect()")
        boxes = page.locator(".graph:visible rect").evaluate_all("(all) => all.map((e) => e.getBoundingClientRect())")
        assert len({(box["x"], box["y"]) for box in boxes}) == 15
        assert all(box[side] > card[side] for box in boxes for side in ("left", "top"))
        assert all(box[side] < card[side] for box in boxes for side in ("right", "bottom"))
        assert min(box["width"] for box in boxes) > 130  # Smaller boxes are hard to read.
