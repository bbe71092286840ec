"""The overview, tasks, workers and schedules pages, and the live updates that all pages share."""

import re
from collections.abc import Callable
from types import SimpleNamespace

import pytest
from playwright.sync_api import Locator, Page, Route, expect

from echomq import EchoMQ, Every, Worker
from echomq.app import state_of
from echomq.features.admin.reporting.reporter import StatusReporter
from echomq.protocol import NewSchedule
from echomq.protocol.monitoring.calls import record_series
from echomq.protocol.schedules.records import StoredSchedule
from tests.browser.checks import HOSTILE, PHONE, PageMonitor, check_page
from tests.browser.deployment import Deployment, running
from tests.support.servers import RealServer
from tests.support.subprocesses import wait_until
from tests.support.workers import fast_options

Serve = Callable[..., str]

COUNT_REFRESHES = """window.sent = 0;
addEventListener('htmx:before:request', (e) => e.defaultPrevented || e.target.id !== 'main' || sent++)"""


def row(page: Page, header: str) -> Locator:
    return page.get_by_role("row").filter(has=page.get_by_role("rowheader", name=header))


def stat(page: Page, label: str) -> Locator:
    return page.locator(".stat", has=page.get_by_text(label, exact=True)).locator(".stat-value")


def plotted(page: Page, chart: str) -> list[list[float]]:
    script = "(canvas) => Chart.getChart(canvas).data.datasets.map((dataset) => [...dataset.data])"
    values: list[list[float]] = page.locator(f"#{chart} canvas").evaluate(script)
    return values


def wait_for_refresh(page: Page) -> None:
    expect(page.locator("main")).not_to_have_attribute("data-now", page.locator("main").get_attribute("data-now") or "")


def test_pages_explain_what_to_do_while_empty(page: Page, app: EchoMQ, dashboard: Serve) -> None:
    page.goto(dashboard(app))
    expect(page.get_by_text("No queues yet")).to_be_visible()
    check_page(page)
    for section, text in {"Tasks": "No jobs ran", "Workers": "No workers are", "Schedules": "No schedules"}.items():
        page.get_by_role("navigation", name="Sections").get_by_role("link", name=section).click()
        expect(page.get_by_text(text)).to_be_visible()


def test_overview_counts_jobs_and_follows_changes(page: Page, deployment: Deployment, dashboard: Serve) -> None:
    page.goto(dashboard(deployment.app))
    for label, value in {"Pending": 11, "Active": 1, "Retrying": 1, "Dead": 4, "Completed": 3}.items():
        expect(stat(page, label)).to_have_text(str(value))
    expect(row(page, "reports")).to_contain_text("No workers")
    expect(row(page, "default")).to_contain_text("Jobs failing")
    check_page(page)

    link = row(page, "reports").get_by_role("link", name="reports")
    link.focus()
    deployment.app.jobs("reports").pause()
    deployment.release.set()
    expect(row(page, "reports")).to_contain_text("Paused")
    expect(stat(page, "Completed")).to_have_text("4")
    expect(link).to_be_focused()
    wait_until(lambda: sum(plotted(page, "throughput")[0]) == 4 and any(plotted(page, "rate")[0]))

    page.get_by_role("link", name="15m", exact=True).click()
    expect(page.get_by_text("In the last 15m").first).to_be_visible()
    page.wait_for_load_state()
    assert len(plotted(page, "throughput")[0]) == 15


def test_axes_have_round_ticks_and_start_with_the_data(page: Page, app: EchoMQ, dashboard: Serve) -> None:
    def ticks(chart: str, *series: list[float | None]) -> dict[str, list[str]]:
        """Plot an hour that ends at 12:07 with these values, and return the labels of each axis."""
        script = """(element, series) => {
          const spec = JSON.parse(element.dataset.chart);
          spec.times = spec.times.map((_, index) => Date.UTC(2030, 0, 1, 11, 8 + index));
          series.forEach((values, i) => (spec.series[i].values = Array(60 - values.length).fill(null).concat(values)));
          element.dataset.chart = JSON.stringify(spec);
          document.dispatchEvent(new Event("echomq:theme"));
          const axes = Object.values(Chart.getChart(element.querySelector("canvas")).scales);
          return Object.fromEntries(axes.map((axis) => [axis.id, axis.ticks.map((tick) => tick.label)]));
        }"""
        labels: dict[str, list[str]] = page.locator(f"#{chart}").evaluate(script, series)
        return labels

    app.jobs("mail").enqueue(b"payload")
    wait_until(app.inspector().queues)
    page.goto(dashboard(app))
    assert ticks("throughput", [1130] * 60, [170] * 60) == {
        "x": ["11:15", "11:30", "11:45", "12:00"],
        "y0": ["0", "500", "1K", "1.5K"],
    }
    assert ticks("latency", [20, 1000, None], [0.3, 1.7, 0.2]) == {
        "x": ["12:00", "12:05"],
        "y0": ["0", "5m", "10m", "15m", "20m"],
        "y1": ["0", "500ms", "1s", "1.5s", "2s"],
    }


def test_tasks_can_be_sorted_and_selected(page: Page, deployment: Deployment, dashboard: Serve) -> None:
    page.goto(f"{dashboard(deployment.app)}/tasks")
    expect(row(page, "shop.charge_card")).to_contain_text("6 (100%)")
    expect(page.get_by_role("rowheader").first).to_have_text("shop.send_email")
    check_page(page)

    page.get_by_role("link", name="Failed attempts").click()
    expect(page.get_by_role("rowheader").first).to_have_text("shop.charge_card")
    page.get_by_role("link", name="shop.charge_card").click()
    expect(page.get_by_role("rowheader")).to_have_text(["shop.charge_card"])
    page.wait_for_load_state()
    assert [sum(values) for values in plotted(page, "throughput")] == [0, 6]

    page.get_by_label("Queue", exact=True).select_option("reports")
    page.get_by_role("button", name="Filter").click()
    expect(page.get_by_text("No jobs ran")).to_be_visible()


def test_tasks_show_their_cpu_time(page: Page, app: EchoMQ, dashboard: Serve) -> None:
    records = {
        "awaits": b"1 9000000 2 1 6 9000000 42 1",
        "computes": b"1 4300000 2 1 6 4300000 41 1 53 4100000 54 1",
        "crashes": b"1 900000 2 1 3 1 6 1000000 36 1 39 1 53 80000 54 1",
        "sleeps": b"1 3500000 2 1 6 3500000 41 1 54 1",
    }
    jobs, backend = app.jobs("default"), state_of(app).backend
    jobs.enqueue(b"x")
    backend.sync.runner.run(record_series(jobs.keys, records, at_ms=backend.sessions.now_ms()))

    page.goto(f"{dashboard(app)}/tasks")
    page.get_by_role("link", name="CPU time").click()
    expect(page.get_by_role("rowheader")).to_have_text(["computes", "crashes", "sleeps", "awaits"])
    expect(row(page, "computes")).to_contain_text("4.3s 24.2% 4.1s")
    for task, text in {"crashes": "at least 80ms", "sleeps": "% 0s", "awaits": "Not measured"}.items():
        expect(row(page, task)).to_contain_text(text)
    expect(row(page, "awaits").get_by_role("button")).to_be_in_viewport(ratio=1)
    check_page(page)


def test_hostile_task_names_are_escaped(page: Page, app: EchoMQ, dashboard: Serve) -> None:
    page.goto(f"{dashboard(app)}/tasks?task={HOSTILE}")
    expect(page.get_by_role("heading", level=1)).to_have_text(HOSTILE)


def test_workers_show_their_tasks_and_jobs(page: Page, deployment: Deployment, dashboard: Serve) -> None:
    page.goto(f"{dashboard(deployment.app)}/workers")
    expect(page.get_by_role("link", name=str(deployment.active))).to_be_visible()
    page.locator("summary").click()
    wait_for_refresh(page)
    expect(page.get_by_text("shop.charge_card")).to_be_visible()
    check_page(page)

    with running(Worker(deployment.app, "reports", options=fast_options())):
        expect(page.get_by_role("rowheader")).to_have_count(2)
    expect(page.get_by_role("rowheader")).to_have_count(1)


def test_workers_say_why_they_do_not_fork(
    page: Page, app: EchoMQ, dashboard: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    reason = f"the import has opened a connection to 10.1.2.3:5432 at /srv/shop/{HOSTILE}.py:12"
    forks = SimpleNamespace(has_application=False, refusal=reason)
    monkeypatch.setattr(StatusReporter, "__init__", override_forks(StatusReporter.__init__, forks))
    with running(Worker(app, "reports", options=fast_options())):
        page.goto(f"{dashboard(app)}/workers")
        expect(page.get_by_text("Imports in each process")).to_be_visible()
        check_page(page)
        page.get_by_role("rowheader").get_by_role("link").click()
        expect(page.get_by_text(reason)).to_be_visible()
        check_page(page, "details")


def override_forks(initialize: Callable[..., None], forks: object) -> Callable[..., None]:
    """A `Worker` in this process has no template, so give its reporter a stand-in."""
    return lambda *args, **kwargs: initialize(*args, **kwargs | {"forks": forks})


def test_schedules_can_be_paused_resumed_and_run(page: Page, deployment: Deployment, dashboard: Serve) -> None:
    def stored() -> StoredSchedule:
        schedule = deployment.app.schedules("default").get("daily-digest")
        assert isinstance(schedule, StoredSchedule)
        return schedule

    page.goto(f"{dashboard(deployment.app)}/schedules")
    digest = row(page, "daily-digest")
    expect(digest).to_contain_text(re.compile(r"every 1d.*in (1d|23h \d+m)\s+then in", re.DOTALL))

    digest.get_by_role("button", name="Pause").click()
    expect(digest).to_contain_text("Paused")
    assert stored().paused
    digest.get_by_role("button", name="Resume").click()
    expect(digest).to_contain_text("Enabled")
    assert not stored().paused

    digest.get_by_role("button", name="Run now").click()
    check_page(page, "confirmation")
    page.keyboard.press("Escape")
    digest.get_by_role("button", name="Run now").click()
    page.get_by_role("dialog").get_by_role("button", name="Run now").click()
    expect(page.get_by_role("status")).to_contain_text("Enqueued job JOB")
    expect(digest.get_by_role("link", name=str(stored().last_job_id))).to_be_visible()
    assert stored().fires == 1
    check_page(page)


def test_undeclared_schedule_is_flagged(page: Page, server: RealServer, app: EchoMQ, dashboard: Serve) -> None:
    app.schedules("mail")._register_many(
        NewSchedule(name=name, trigger=Every(3600), payload=b"", source=source)
        for name, source in {"shop.tasks.send_digest": "shop.tasks", "tenant-report": None}.items()
    )
    record = app.jobs("mail").keys.schedule_record("shop.tasks.send_digest")
    server.execute("HSET", record.decode(), "declared_at", "1")
    page.goto(f"{dashboard(app)}/schedules?queue=mail")
    expect(row(page, "send_digest")).to_contain_text("Undeclared")
    expect(row(page, "tenant-report")).to_contain_text("Enabled")
    check_page(page)
    page.set_viewport_size(PHONE)
    expect(page.get_by_text("Undeclared", exact=True)).to_be_in_viewport(ratio=1)


def test_phone_shows_every_column_with_its_name(page: Page, deployment: Deployment, dashboard: Serve) -> None:
    page.set_viewport_size(PHONE)
    page.goto(f"{dashboard(deployment.app)}/schedules")
    digest = row(page, "daily-digest")
    labels = digest.locator("td").evaluate_all("(cells) => cells.map((e) => getComputedStyle(e, '::before').content)")
    assert labels == ['"Status"', '"Queue"', '"Trigger"', '"Next runs"', '"Last run"', '"Runs"', "none"]
    expect(digest.get_by_role("button", name="Run now")).to_be_in_viewport(ratio=1)

    page.get_by_role("link", name="Tasks").click()
    page.get_by_role("link", name="Failed attempts").click()
    expect(page.get_by_role("rowheader").first).to_have_text("shop.charge_card")


def test_schedules_are_paginated_and_can_disappear(
    new_page: Callable[..., Page], app: EchoMQ, dashboard: Serve
) -> None:
    schedules = app.schedules("mail")
    schedules._register_many(
        NewSchedule(name=f"tenant-{number:03}", trigger=Every(3600 + number), payload=HOSTILE.encode())
        for number in range(101)
    )
    wait_until(app.inspector().queues)
    page = new_page(java_script_enabled=False)
    page.goto(f"{dashboard(app)}/schedules")
    page.get_by_role("link", name="Show all schedules of mail").click()
    expect(page.get_by_role("rowheader")).to_have_count(100)
    page.get_by_role("link", name="Next page").click()
    expect(page.get_by_role("rowheader")).to_have_text(["tenant-100"])

    schedules.remove("tenant-100")
    page.get_by_role("button", name="Pause").click()
    expect(page.get_by_role("status")).to_have_text("Schedule tenant-100 no longer exists.")


def test_outage_is_reported_until_the_server_returns(
    page: Page, monitor: PageMonitor, server: RealServer, app: EchoMQ, dashboard: Serve
) -> None:
    monitor.allow("status of 503")
    app.jobs("mail").enqueue(b"payload")
    page.goto(dashboard(app))
    expect(row(page, "mail")).to_be_visible()

    server.stop()
    expect(page.get_by_role("alert")).to_contain_text("Cannot reach the server")
    expect(row(page, "mail")).to_be_visible()
    check_page(page, "stale")
    page.reload()
    expect(page.get_by_role("heading", name="Cannot reach the server")).to_be_visible()
    check_page(page, "error")

    server.start()
    expect(page.get_by_role("heading", name="Overview")).to_be_visible()
    expect(page).to_have_title("Overview · echomq")
    expect(page.get_by_role("alert")).to_be_empty()


def test_live_updates_keep_input_and_can_be_paused(page: Page, app: EchoMQ, dashboard: Serve) -> None:
    app.jobs("mail").enqueue(b"payload")
    page.clock.install()
    page.goto(f"{dashboard(app)}/workers")
    page.get_by_label("Queue", exact=True).select_option("mail")
    wait_for_refresh(page)
    expect(page.get_by_label("Queue", exact=True)).to_have_value("mail")

    page.get_by_role("button", name="Live").click()
    page.evaluate(COUNT_REFRESHES)
    page.clock.run_for(10_000)
    assert page.evaluate("sent") == 0
    page.get_by_role("button", name="Live").click()
    wait_for_refresh(page)
    assert page.evaluate("sent") > 0


def test_slow_page_refreshes_less_often(page: Page, app: EchoMQ, dashboard: Serve) -> None:
    page.clock.install(time=0)
    page.clock.pause_at(3600)
    page.goto(f"{dashboard(app)}/workers")
    page.evaluate(COUNT_REFRESHES)
    rendered_at = page.locator("main").get_attribute("data-now") or ""
    held: list[Route] = []
    page.route("**/workers", lambda route: held.append(route))  # noqa: PLW0108 - Playwright rejects built-in methods

    page.clock.run_for(5_000)  # The request is sent after 2 s and takes 3 s.
    wait_until(lambda: page.evaluate("sent") and held)
    held[0].continue_()
    expect(page.locator("main")).not_to_have_attribute("data-now", rendered_at)
    page.clock.run_for(10_000)
    assert page.evaluate("sent") == 1
    page.clock.run_for(4_000)
    assert page.evaluate("sent") == 2
    page.unroute_all(behavior="ignoreErrors")


def test_theme_and_search_work_from_the_keyboard(page: Page, app: EchoMQ, dashboard: Serve) -> None:
    page.goto(dashboard(app))
    page.get_by_role("button", name="Switch between light and dark").press("Enter")
    page.reload()
    expect(page.locator("html")).to_have_css("color-scheme", "dark")

    page.keyboard.press("Tab")
    expect(page.get_by_role("link", name="Skip to content")).to_be_focused()
    page.keyboard.press("/")
    expect(page.get_by_role("combobox", name="Find jobs")).to_be_focused()
