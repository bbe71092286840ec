"""The queue, lane, job and dead-job pages and their actions, without a browser."""

import asyncio
import html
import json
import re
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import httpx
import pytest

from echomq import ConnectionOptions, EchoMQ, Every, JobId, Retry, Worker
from echomq.app import state_of
from echomq.dashboard import REDACTED, Dashboard
from echomq.dashboard.bulk import BulkRun, BulkRuns
from echomq.features.admin.bulk.aio import AsyncBulkRunner
from echomq.features.audit.entries import AuditEntry
from echomq.protocol import NewSchedule, StoredState, Taken, UniqueKey
from echomq.protocol.monitoring.calls import unregister_queue
from echomq.protocol.queries.records import StoredJob
from echomq.protocol.records import Token
from tests.support.connection import execute
from tests.support.output import store_chunks, store_log_lines
from tests.support.servers import RealServer, free_port
from tests.support.topologies import cluster_deployment
from tests.support.web import Document, asgi_client
from tests.support.workers import WAIT_TIMEOUT_S, eventually, fast_options, running_worker, wait_for_counts

LANE = "a/b:c=d+e@f"
DEAD = "/errors?q=state:dead"
HOSTILE = "<img data-injected>"


class Page:
    """A response, with the text and controls that a user sees."""

    def __init__(self, client: httpx.AsyncClient, response: httpx.Response) -> None:
        assert HOSTILE not in response.text
        self.client, self.response, self.document = client, response, Document(response)
        self.text = " ".join(html.unescape(re.sub("<[^>]*>", " ", response.text)).split())
        self.job_ids = [JobId.parse(found) for found in re.findall(r'class="mono" href="/jobs/(\w+)', response.text)]
        self.lanes = re.findall(r'<tr id="lane:(.*?)"', response.text)
        self.had_effect = 'id="flash" class="notice good"' in response.text

    async def click(self, label: str, **fields: str) -> "Page":
        """Submit the form or follow the link that has this label."""
        if link := re.search(rf'<a [^>]*href="([^"]*)"[^>]*>{re.escape(label)}</a>', self.response.text):
            return await visit(self.client, html.unescape(link[1]))
        form = self.document.form(label)
        data = {**form.fields, **fields}
        return Page(self.client, await self.client.post(form.action, data=data, follow_redirects=True))

    async def until(self, text: str) -> "Page":
        """Reload the page, as its live updates do, until it contains the text."""
        pages = [self]

        async def has_text() -> bool:
            pages[0] = await visit(self.client, str(self.response.url))
            return text in pages[0].text

        await eventually(has_text)
        return pages[0]


async def visit(client: httpx.AsyncClient, path: str, **params: Any) -> Page:
    response = await client.get(path, params=params or None, follow_redirects=True)
    assert response.status_code == 200, response.text
    return Page(client, response)


@asynccontextmanager
async def dashboard_client(app: EchoMQ, **options: Any) -> AsyncIterator[httpx.AsyncClient]:
    dashboard = Dashboard(app, auth="none", **options)
    try:
        async with asgi_client(dashboard) as client:
            yield client
    finally:
        await dashboard.aclose()


def payload(task: str = "send", **arguments: object) -> bytes:
    return json.dumps({"task": task, "args": arguments}).encode()


async def add(app: EchoMQ, count: int = 1, data: bytes = payload(), lane: str | None = None) -> list[JobId]:
    jobs = app.ajobs("mail")
    return [verdict.job_id for verdict in await asyncio.gather(*(jobs.enqueue(data, lane=lane) for _ in range(count)))]


async def add_dead(
    app: EchoMQ, error: str, count: int = 1, data: bytes = payload(), *, cancelled: bool = False
) -> list[JobId]:
    """Add dead jobs. `{}` in the error stands for a number. The queue must have no pending jobs."""
    job_ids = await add(app, count, data)
    for shard in await app.ajobs("mail").shards():
        while isinstance(taken := await shard.consumer.take(lease_ms=600_000, size=1000), Taken) and taken.jobs:
            # One at a time: after a script flush, every call in flight is sent again with the whole script.
            for number, job in enumerate(taken.jobs):
                await shard.consumer.bury(job.job_id, job.token, error=error.format(number), cancelled=cancelled)
    return job_ids


async def preview_deletion(client: httpx.AsyncClient, count: str) -> Page:
    return await (await (await visit(client, DEAD)).click("Delete all…")).until(f"Delete {count} jobs")


async def audit_entries(app: EchoMQ, action: str) -> list[AuditEntry]:
    return [entry for entry in (await app.aaudit_log().read()).entries if entry.action == action]


async def counts(app: EchoMQ) -> tuple[int, int]:
    found = await app.ajobs("mail").counts()
    return found["pending"], found["dead"]


@pytest.fixture
def batches(monkeypatch: pytest.MonkeyPatch) -> threading.Semaphore:
    """Lets a bulk deletion process its first batch, and one more for each release."""
    allowed, change = threading.Semaphore(1), AsyncBulkRunner._change

    async def wait_and_change(*arguments: Any) -> list[str | None]:
        while not allowed.acquire(blocking=False):  # noqa: ASYNC110 - released by another thread
            await asyncio.sleep(0.01)
        return await change(*arguments)

    monkeypatch.setattr(AsyncBulkRunner, "_change", wait_and_change)
    return allowed


# Queues


async def test_pages_through_pending_jobs_with_and_without_lanes(app: EchoMQ, client: httpx.AsyncClient) -> None:
    job_ids = [*await add(app, 40), *await add(app, 30, lane=LANE)]
    first = await visit(client, "/queues/mail")
    second = await first.click("Next page")
    assert "Pending 70" in first.text
    assert sorted([*first.job_ids, *second.job_ids]) == sorted(job_ids)
    assert "Next page" not in second.text


async def test_filters_jobs_by_task_lane_and_error(app: EchoMQ, client: httpx.AsyncClient) -> None:
    timeouts = await add_dead(app, f"TimeoutError: {HOSTILE}")
    await add_dead(app, "KeyError: 'to'")
    in_lane, other_task = await add(app, lane=LANE), await add(app, data=payload("other"))
    assert (await visit(client, "/queues/mail", lane=LANE)).job_ids == in_lane
    assert (await visit(client, "/queues/mail", task="other")).job_ids == other_task
    assert (await visit(client, "/queues/mail", state="dead", error=HOSTILE)).job_ids == timeouts


async def test_leads_to_failed_jobs_that_will_be_retried(app: EchoMQ, client: httpx.AsyncClient) -> None:
    @app.task(queue="mail")
    async def flaky() -> None:
        raise Retry(delay=3600)

    job = await flaky.aenqueue()
    async with running_worker(Worker(app, options=fast_options())):
        await wait_for_counts(app.ajobs("mail"), scheduled=1)
        await (await visit(client, "/")).until("Jobs retrying")

    assert (await (await visit(client, "/errors")).click("1 job")).job_ids == [job.job_id]
    tasks = await (await visit(client, "/tasks")).until("(100%)")
    assert (await tasks.click("1")).job_ids == [job.job_id]
    overview = await visit(client, "/")
    assert re.search(r"Retrying 1 Failed", overview.text)


@pytest.mark.slow
async def test_search_for_a_rare_job_continues_in_the_background(app: EchoMQ, client: httpx.AsyncClient) -> None:
    rare = await add(app, data=payload("rare"))
    await add(app, 1500)
    page = await visit(client, "/queues/mail", task="rare")
    assert "Examined 1,000 of about 1,501 jobs" in page.text
    assert (await page.until(str(rare[0]))).job_ids == rare


async def test_pauses_resumes_and_limits_a_queue(app: EchoMQ, client: httpx.AsyncClient) -> None:
    await add(app)
    page = await (await (await visit(client, "/queues/mail")).click("Pause queue")).click("Edit limits")
    page = await page.click("Save", concurrency="3")
    info = await app.ainspector().queue_info("mail")
    assert (info.paused, info.concurrency) == (True, 3)
    await (await (await page.click("Resume queue")).click("Edit limits")).click("Save", concurrency="")
    info = await app.ainspector().queue_info("mail")
    assert (info.paused, info.concurrency) == (False, None)


@pytest.mark.parametrize(
    ("path", "status"),
    [
        ("/queues/a{b}", 400),
        ("/bulk/preview?action=drop&q=state:dead", 400),
        ("/bulk/preview?action=cancel", 400),
        ("/queues/mail?state=failed", 400),
        ("/queues/mail?cursor=x", 400),
        ("/queues/mail/lanes?order=x", 400),
        ("/queues/mail/lanes?edit=a b", 400),
        ("/jobs?q=order:7", 400),
        ("/jobs?q=7", 400),
        ("/jobs?q=JOB0NgWefAEJfs", 404),
        ("/jobs/JOB0NgWefAEJfs?queue=mail", 404),
        ("/errors?q=queue:a{b}", 400),
        ("/errors?q=queue:mail,mial", 400),
        ("/queues/mial/lanes", 404),
        ("/queues/mial/keys", 404),
        ("/tasks?queue=mial", 404),
        ("/workers?queue=mial", 404),
        ("/schedules?queue=mial", 404),
        ("/workflows?queue=mial", 404),
        ("/bulk/preview?action=cancel&q=queue:mial", 404),
    ],
)
async def test_bad_request_gets_a_message(app: EchoMQ, client: httpx.AsyncClient, path: str, status: int) -> None:
    await add(app)
    response = await client.get(path)
    assert (response.status_code, "data-error-message" in response.text) == (status, True)


async def test_page_of_a_moved_job_names_the_copy(app: EchoMQ, client: httpx.AsyncClient) -> None:
    job_id = (await app.ajobs("mail").enqueue(b"x")).job_id
    await app.abulk().move([job_id], to="slow")
    (copy,) = (await app.ajobs("slow").browse("pending")).jobs
    for path in (f"/jobs?q={job_id}", f"/jobs/{job_id}?queue=mail"):
        assert str(copy.job_id) in (await client.get(path)).text


async def test_pages_report_an_unreachable_server() -> None:
    app = EchoMQ(
        f"redis://127.0.0.1:{free_port()}", connection=ConnectionOptions(connect_timeout=0.1, reply_timeout=0.1)
    )
    paths = ["/queues/mail", "/queues/mail/lanes", "/jobs/JOB0NgWefAEJfs?queue=mail", "/errors", "/errors?q=queue:mail"]
    async with dashboard_client(app) as client:
        assert {response.status_code for response in await asyncio.gather(*map(client.get, paths))} == {503}
    await app.aclose()


# Lanes


async def test_ranks_and_searches_lanes(app: EchoMQ, client: httpx.AsyncClient) -> None:
    await add(app, lane="oldest")
    await asyncio.sleep(0.02)  # Wait times have a resolution of a millisecond.
    await add(app, 6, lane="big")
    await add(app, 3, lane=LANE)
    page = await visit(client, "/queues/mail/lanes")
    assert page.lanes == ["big", LANE, "oldest"]
    assert "big 6 60%" in page.text
    assert (await page.click("Slowest")).lanes[0] == "oldest"
    assert (await page.click("Usage")).lanes == []
    assert (await page.click("By name")).lanes == [LANE, "big", "oldest"]
    assert (await visit(client, "/queues/mail/lanes", q="a/b:c=d+")).lanes == [LANE]


@pytest.mark.slow
async def test_lane_edits_show_although_the_ranking_is_cached(app: EchoMQ, client: httpx.AsyncClient) -> None:
    await add(app, 2, lane=LANE)
    await asyncio.gather(*(add(app, lane=f"t{number}") for number in range(1100)))
    page = await (await visit(client, "/queues/mail/lanes")).until("Pending in lanes 1,102 ")
    page = await (await (await page.click("Pause")).click("Edit")).click("Save", weight="5", concurrency="7")
    lane = await app.alanes("mail").get(LANE)
    assert (lane.paused, lane.weight, lane.limit) == (True, 5, 7)
    assert re.search(rf"{re.escape(LANE)} Paused 2 \S+ \S+ 0 7 5 Resume", page.text)
    await (await (await page.click("Resume")).click("Edit")).click("Save", weight="", concurrency="")
    lane = await app.alanes("mail").get(LANE)
    assert (lane.paused, lane.weight, lane.limit) == (False, 1, None)


async def test_shows_that_no_worker_declares_a_schedule(
    app: EchoMQ, client: httpx.AsyncClient, server: RealServer
) -> None:
    schedules = app.aschedules("periodic")
    await schedules._register_many([NewSchedule(name="old", trigger=Every(3600), payload=b"", source="shop")])
    assert "Enabled" in (await visit(client, "/schedules", queue="periodic")).text
    server.execute("HSET", schedules.keys.schedule_record("old").decode(), "declared_at", "1")
    text = (await visit(client, "/schedules", queue="periodic")).text
    assert "Undeclared" in text
    assert "Enabled" not in text


async def test_shows_and_edits_rate_limits_and_timed_pauses(app: EchoMQ, client: httpx.AsyncClient) -> None:
    jobs, lanes = app.ajobs("limited"), app.alanes("limited")
    app.limits("limited", rate="100/s")
    await state_of(app).backend.aio.limits.store("limited")
    await jobs.enqueue_many([b"x"] * 2, lane="acme")
    await jobs.pause_for(duration_ms=3_600_000)
    page = await (await (await visit(client, "/queues/limited")).click("Resume queue")).click("Edit limits")
    assert (await page.click("Save", rate="fast")).response.status_code == 400
    page = await page.click("Save", rate="50/s", lane_rate="1/h")
    assert "The application declares other limits: rate limit 100/s." in page.text

    await jobs.consumer.take(lease_ms=60_000, size=2)
    page = await visit(client, "/queues/limited/lanes")
    assert re.search(r"acme Rate limited 1 .* 1/h", page.text)
    await lanes.pause_for("acme", duration_ms=3_600_000)
    await (await (await page.click("Edit")).click("Save", rate="unlimited")).click("Resume")
    limits = await lanes.get_limits("acme")
    assert (limits.own, limits.paused_until_ms) == ({"rate": "unlimited"}, None)


async def test_shows_full_queue_and_lane(app: EchoMQ, client: httpx.AsyncClient) -> None:
    jobs = app.ajobs("bounded")
    await jobs.enqueue_many([b"x"] * 2, lane="acme")
    await jobs.enqueue(b"x", lane="bolt")
    page = await visit(client, "/queues/bounded", edit="limits")
    page = await page.click("Save", max_backlog="4", lane_max_backlog="2")
    assert "Backlog limit 4 3 pending" in page.text
    assert re.search(r"acme Full 2 .* bolt 1 ", (await visit(client, "/queues/bounded/lanes")).text)
    await jobs.enqueue(b"x")
    assert "Backlog limit 4 Full" in (await visit(client, "/queues/bounded")).text


async def test_nothing_is_stored_for_an_unknown_queue_or_task(app: EchoMQ, client: httpx.AsyncClient) -> None:
    await add(app)
    await visit(client, "/")
    form = {"csrf_token": client.cookies["echomq_csrf"], "task": "sned", "lane": "acme", "rate": "1/s"}
    for path in ("mial/pause", "mial/limit", "mial/lanes/settings", "mail/tasks/pause", "mail/tasks/limits"):
        assert (await client.post(f"/queues/{path}", data=form)).status_code == 404, path
    assert (await app.ainspector().queues(), await app.ajobs("mail").get_task_limits()) == (["mail"], [])

    await app.ajobs("mail").pause_task("sned")  # Other tools allow it, and the dashboard can undo it.
    assert (await (await visit(client, "/tasks", queue="mail", task="sned")).click("Resume")).had_effect


async def test_knows_a_queue_that_is_only_declared_or_only_has_jobs(app: EchoMQ, client: httpx.AsyncClient) -> None:
    @app.task(queue="reports")
    def build() -> None: ...

    await add(app)
    await state_of(app).backend.aio.runner.run(unregister_queue(app.ajobs("mail").keys))
    await visit(client, "/queues/mail")
    assert "Pause or limit in queue" in (await visit(client, "/tasks", queue="reports", task=build.name)).text


async def test_invalid_lane_setting_changes_nothing(app: EchoMQ, client: httpx.AsyncClient) -> None:
    await add(app)
    page = await (await visit(client, "/queues/mail/lanes", edit="acme")).click("Save", weight="5", concurrency="0")
    assert page.response.status_code == 400
    assert (await app.alanes("mail").get("acme")).weight == 1


# Jobs


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["json", "msgpack"])
async def test_redacts_arguments_headers_and_result(app: EchoMQ, encoding: Any) -> None:
    @app.task(name="login", queue="mail", result_ttl=60, encoding=encoding)
    async def login(user: str, pin: str, email: str) -> dict[str, str]:
        return {"subject": HOSTILE, "access_token": "s3cret"}

    job = await login.options(headers={"cookie": "s3cret", "source": "web"}).aenqueue("ada", "s3cret", "s3cret")
    async with running_worker(Worker(app, "mail", options=fast_options())):
        await wait_for_counts(app.ajobs("mail"), completed=1)
    async with dashboard_client(app, redact=lambda _, values: {**values, "email": REDACTED}) as client:
        page = await visit(client, "/jobs", q=f" {job.job_id} ")
        listing = await visit(client, "/queues/mail", state="completed")
    for shown in ('"user": "ada"', '"source": "web"', f'"subject": "{HOSTILE}"', "Attempt 1 completed"):
        assert shown in page.text
    assert 'user="ada"' in listing.text
    assert "s3cret" not in page.response.text + listing.response.text


@pytest.mark.parametrize(
    "data", [b"s3cret", b'{"email": "s3cret"}', b'{"task": "send", "args": "s3cret"}', b"\x81\xffs3cret"]
)
async def test_hides_payloads_that_cannot_be_redacted(app: EchoMQ, client: httpx.AsyncClient, data: bytes) -> None:
    (job_id,) = await add(app, data=data)
    for path in ("/queues/mail", f"/jobs/{job_id}"):
        page = await visit(client, path)
        assert f"{len(data)} B" in page.text
        assert "s3cret" not in page.response.text


async def test_truncates_oversized_job_data(app: EchoMQ, client: httpx.AsyncClient) -> None:
    nested = json.loads("[" * 200 + "]" * 200)
    data = payload(text="x" * 300_000, nested=nested, rows=list(range(20_000)))
    (job_id,) = await add_dead(app, f"ValueError: {'y' * 100_000}\n{'z' * 100_000}", data=data)
    store_log_lines(app.jobs("mail"), job_id, "é" * 30_000)
    await app.ajobs("mail").consumer.update_progress(job_id, b'{"fraction": 1e300, "value": %b}' % (b"9" * 4000))
    for path in (f"/jobs/{job_id}", "/queues/mail?state=dead", "/errors"):
        assert len((await visit(client, path)).response.text) < 80_000


async def test_pages_through_logs_from_the_end(app: EchoMQ, client: httpx.AsyncClient) -> None:
    (job_id,) = await add(app)
    store_log_lines(app.jobs("mail"), job_id, *(f"line-{number}" for number in range(250)))
    pages = [await visit(client, f"/jobs/{job_id}")]
    for label in ("Older lines", "Older lines", "Newer lines", "Newer lines"):
        pages.append(await pages[-1].click(label))
    lines = [[int(number) for number in re.findall(r"line-(\d+)", page.text)] for page in pages]
    assert lines == [list(range(start, start + 100)) for start in (150, 50, 0, 100, 150)]


async def test_shows_output_without_superseded_parts(app: EchoMQ, client: httpx.AsyncClient) -> None:
    (job_id,) = await add(app)
    assert "Output None." in (await visit(client, f"/jobs/{job_id}")).text
    first = [("token", 1, "stale "), ("token", 2, "two "), ("usage", 2, {"n": 1}), ("reset", 1, None)]
    second = [("token", 1, "one "), ("gap", 0, None), ("token", 3, "four")]
    store_chunks(app.jobs("mail"), job_id, *first, *second)
    text = (await visit(client, f"/jobs/{job_id}")).text
    assert 'token one two [gap]four usage {"n": 1}' in text
    assert "Some output is missing" in text


async def test_shows_the_end_of_large_output_without_cutting_a_secret(app: EchoMQ, client: httpx.AsyncClient) -> None:
    (job_id,) = await add(app)
    tokens = [("token", 1, f"password={'s3cret' * 1000} ")] * 20
    others = [(f"type{number}", 1, "word " * 6000) for number in range(20)]
    store_chunks(app.jobs("mail"), job_id, *tokens, ("token", 1, "word " * 3000 + "the end"), *others)
    html = (await visit(client, f"/jobs/{job_id}")).response.text
    assert ("the end" in html, "s3cret" in html, len(html) < 180_000) == (True, False, True)


async def test_shows_a_job_whose_output_cannot_be_read(app: EchoMQ, client: httpx.AsyncClient) -> None:
    (job_id,) = await add(app)
    key = app.jobs("mail").keys.job_output(JobId.parse(job_id))
    state_of(app).backend.sync.runner.command("SET", key, "not a stream")
    assert "could not be read" in (await visit(client, f"/jobs/{job_id}")).text


async def test_counts_the_duplicates_of_a_unique_job(app: EchoMQ, client: httpx.AsyncClient) -> None:
    jobs = await app.task_by_name("send", queue="mail").options(unique=True).aenqueue_many([(1,)] * 3)
    assert "2 duplicates" in (await visit(client, f"/jobs/{jobs[0].job_id}")).text


async def test_explains_why_a_job_is_waiting(app: EchoMQ, client: httpx.AsyncClient) -> None:
    (job_id,) = await add(app, lane="acme")
    await app.alanes("mail").pause("acme")
    assert "echomq queue resume mail --lane acme" in (await visit(client, f"/jobs/{job_id}")).text


async def test_active_job_shows_its_pending_cancellation(app: EchoMQ, client: httpx.AsyncClient) -> None:
    jobs = app.ajobs("mail")
    job_id = (await jobs.enqueue(b"x")).job_id
    await jobs.consumer.claim(lease_ms=3_600_000)
    await jobs.cancel(job_id, reason="sold out")
    assert "Cancellation requested (sold out)" in (await visit(client, f"/jobs/{job_id}?queue=mail")).text


@pytest.mark.parametrize(
    ("state", "label", "expected"),
    [
        ("dead", "Retry", StoredState.PENDING),
        ("dead", "Delete", StoredState.ABSENT),
        ("scheduled", "Run now", StoredState.PENDING),
        ("scheduled", "Cancel job", StoredState.ABSENT),
    ],
)
async def test_job_action_takes_effect_once(
    app: EchoMQ, client: httpx.AsyncClient, state: str, label: str, expected: StoredState
) -> None:
    jobs = app.ajobs("mail")
    if state == "dead":
        (job_id,) = await add_dead(app, "ValueError")
    else:
        job_id = (await jobs.enqueue_in(payload(), delay_ms=600_000)).job_id
    page = await visit(client, f"/jobs/{job_id}")
    first, second = await page.click(label), await page.click(label)
    assert (first.response.status_code, first.had_effect, second.had_effect) == (200, True, False)
    assert "Nothing was changed" in second.text
    assert await jobs.get_state(job_id) is expected


async def test_run_now_overtakes_a_backlog(app: EchoMQ, client: httpx.AsyncClient) -> None:
    await app.ajobs("mail").enqueue(payload())
    job_id = (await app.ajobs("mail").enqueue_in(payload(), delay_ms=600_000)).job_id
    await (await visit(client, f"/jobs/{job_id}")).click("Run now")
    listed = await app.ainspector().jobs("queue:mail state:pending", newest_first=False)
    assert listed.jobs[0].record.job_id == job_id


async def test_delete_keeps_a_job_that_was_retried_meanwhile(app: EchoMQ, client: httpx.AsyncClient) -> None:
    (job_id,) = await add_dead(app, "ValueError")
    page = await visit(client, f"/jobs/{job_id}")
    await app.ajobs("mail").reprocess(job_id)
    assert not (await page.click("Delete")).had_effect
    assert await counts(app) == (1, 0)


async def test_retry_refuses_a_unique_job_that_was_replaced(app: EchoMQ, client: httpx.AsyncClient) -> None:
    jobs = app.ajobs("mail")
    job_id = (await jobs.enqueue_unique(payload(), UniqueKey("k"))).job_id
    await jobs.consumer.claim(lease_ms=60_000)
    await jobs.consumer.retry(job_id, Token(1), delay_ms=0, max_attempts=1, error="ValueError")
    await jobs.enqueue_unique(payload(), UniqueKey("k"))

    page = await (await visit(client, f"/jobs/{job_id}")).click("Retry")
    assert not page.had_effect
    assert "was replaced" in page.text
    assert await jobs.get_state(job_id) is StoredState.DEAD


@pytest.mark.slow
async def test_pause_all_leaves_a_worker_that_started_after_the_page(app: EchoMQ, client: httpx.AsyncClient) -> None:
    @app.task(queue="mail")
    def send() -> None: ...

    async def has_states(*states: str) -> bool:
        return sorted(worker.state for worker in await app.ainspector().workers()) == [*states]

    first, second, late = (running_worker(Worker(app, options=fast_options(report_interval=0.1))) for _ in range(3))
    async with first, second:
        await eventually(lambda: has_states("running", "running"))
        page = await visit(client, "/workers")
        async with late:
            await eventually(lambda: has_states("running", "running", "running"))
            assert "2 workers" in (await page.click("Pause all")).text
            await eventually(lambda: has_states("paused", "paused", "running"))


# Bulk actions


@pytest.mark.slow
async def test_retries_only_the_previewed_jobs_of_a_group(app: EchoMQ, client: httpx.AsyncClient) -> None:
    await add_dead(app, "KeyError: 'to'")
    timeouts = await add_dead(app, "TimeoutError: order {}", 3)
    page = await visit(client, DEAD)
    assert sorted((await page.click("3 jobs")).job_ids) == sorted(timeouts)
    preview = await page.click("Retry…")
    assert sorted(preview.job_ids) == sorted(timeouts)
    assert await counts(app) == (0, 4)

    await add_dead(app, "TimeoutError: order {}")
    await (await preview.click("Retry 3 jobs")).until("Retried 3 jobs")
    assert await counts(app) == (3, 2)


@pytest.mark.parametrize(("checkbox", "uncounted"), [("", 0), ("on", 1)])
async def test_bulk_retry_resets_attempts_on_request(
    app: EchoMQ, client: httpx.AsyncClient, checkbox: str, uncounted: int
) -> None:
    (job_id,) = await add_dead(app, "ValueError")
    preview = await (await visit(client, DEAD)).click("Retry…")
    await (await preview.click("Retry 1 job", reset_attempts=checkbox)).until("Retried 1 job")
    job = await app.ajobs("mail").get_job(job_id)
    assert isinstance(job, StoredJob)
    assert job.uncounted == uncounted


async def test_retries_cancelled_jobs_only_on_request_and_expired_ones_never(
    app: EchoMQ, client: httpx.AsyncClient
) -> None:
    for error, count in [("cancelled: sold out", 2), ("expired: too late", 4), ("ValueError", 1)]:
        await add_dead(app, error, count, cancelled="sold out" in error)
    preview = await (await visit(client, DEAD)).click("Retry all…")
    assert "Retry 1 job? " in preview.text
    assert "Skipped: 4 expired." in preview.text
    assert "sold out" not in (await (await visit(client, "/errors")).until("ValueError")).text
    preview = await (await visit(client, "/jobs", q="state:cancelled")).click("Retry all…")
    await (await preview.click("Retry 2 jobs")).until("Retried 2 jobs")
    assert await counts(app) == (2, 5)


async def test_moves_the_jobs_of_a_search(app: EchoMQ, client: httpx.AsyncClient) -> None:
    await add(app, 2, lane="acme")
    await add(app)
    asked = await (await visit(client, "/jobs", q="lane:acme")).click("Move all…")
    preview = await visit(client, "/bulk/preview", **asked.response.url.params, to="slow")
    assert "No queue is named slow yet" in preview.text
    await (await preview.click("Move 2 jobs to slow")).until("Moved 2 jobs to slow")
    assert (await counts(app), (await app.alanes("slow").get("acme")).depth) == ((1, 0), 2)


@pytest.mark.slow
async def test_counts_many_dead_jobs_in_the_background(app: EchoMQ, client: httpx.AsyncClient) -> None:
    await add_dead(app, "ValueError: {}", 1100)
    page = await visit(client, DEAD)
    assert "1,000+ jobs" in page.text
    preview = await (await page.until("1,100 jobs Dead mail")).click("Delete…")
    assert "Delete at least 1,000 jobs" in preview.text
    assert "/bulk/start" not in [form.action for form in preview.document.forms]
    run = await (await preview.until("Delete 1,100 jobs")).click("Delete 1,100 jobs")
    await run.until("Deleted 1,100 jobs Finished")  # The count appears first, and cached scans last until the end.
    assert "No dead jobs" in (await visit(client, DEAD)).text


@pytest.mark.slow
async def test_another_process_sees_and_stops_a_bulk_run(
    app: EchoMQ, client: httpx.AsyncClient, batches: threading.Semaphore, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop_was_read, report = threading.Event(), BulkRuns._report

    async def report_and_signal(self: BulkRuns, run: BulkRun) -> bool:
        if not (may_continue := await report(self, run)):
            stop_was_read.set()
        return may_continue

    await add_dead(app, "ValueError", 1500)
    async with dashboard_client(app) as other:
        preview, other_preview = [await preview_deletion(each, "1,500") for each in (client, other)]
        assert (await preview.click("Delete 1,500 jobs")).had_effect
        refused = await other_preview.click("Delete 1,500 jobs")
        assert not refused.had_effect
        page = await refused.until("Processed 250 of 1,500")
        monkeypatch.setattr(BulkRuns, "_report", report_and_signal)
        assert "Stopping" in (await page.click("Stop")).text
        batches.release()  # The run reads the request after this batch. The others must not outrun that.
        assert await asyncio.to_thread(stop_was_read.wait, WAIT_TIMEOUT_S)
        for _ in range(4):
            batches.release()
        stopped = await page.until("Stopped")
        _, remaining = await counts(app)
        assert remaining > 0
        assert f"Deleted {1500 - remaining:,} jobs" in stopped.text
        assert not (await page.click("Stop")).had_effect
    (entry,) = await audit_entries(app, "bulk_remove")
    assert (entry.outcome, entry.message) == ("done", f"Deleted {1500 - remaining:,} jobs. Stopped before the end.")


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [False, True])
async def test_reports_a_bulk_run_whose_process_ended(
    app: EchoMQ, client: httpx.AsyncClient, server: RealServer, batches: threading.Semaphore, is_killed: bool
) -> None:
    await add_dead(app, "ValueError", 300)
    key = "{emq}:bulk:run"
    async with dashboard_client(app) as other:
        preview = await (await visit(other, DEAD)).click("Delete all…")
        await (await preview.click("Delete 300 jobs")).until("Processed 250")
        last_report = execute(server, "GET", key)
    if is_killed:  # It could not report its end, and its lock has expired.
        assert isinstance(last_report, bytes)
        execute(server, "SET", key, last_report)
    page = await visit(client, "/bulk")
    assert "Deleted 250 jobs Interrupted" in page.text
    (entry,) = await audit_entries(app, "bulk_remove")
    assert (entry.outcome, entry.message.partition(".")[0]) == ("unknown", "Deleted 250 jobs")
    batches.release()
    await (await (await page.click("Continue…")).click("Delete 50 jobs")).until("Deleted 50 jobs")


async def test_deletes_dead_jobs_when_the_server_is_out_of_memory(
    app: EchoMQ, client: httpx.AsyncClient, server: RealServer
) -> None:
    await add_dead(app, "ValueError", 3)
    preview = await (await visit(client, DEAD)).click("Delete all…")
    server.execute("CONFIG", "SET", "maxmemory", "1")
    try:
        await preview.click("Delete 3 jobs")
        await wait_for_counts(app.ajobs("mail"), dead=0)
    finally:
        server.execute("CONFIG", "SET", "maxmemory", "0")
    assert await counts(app) == (0, 0)


@pytest.mark.parametrize(
    ("action", "label", "result"),
    [("move", "Move 2 jobs to slow", "Moved 1 job"), ("erase", "Erase 2 jobs", "Erased 1 job")],
)
async def test_older_job_that_matches_after_the_preview_is_left_alone(
    app: EchoMQ, client: httpx.AsyncClient, action: str, label: str, result: str
) -> None:
    jobs = app.ajobs("mail")
    late, started, previewed = [(await jobs.enqueue_in(payload(), delay_ms=600_000)).job_id for _ in range(3)]
    for job_id in (started, previewed):
        await jobs.promote_now(job_id)
    preview = await visit(client, "/bulk/preview", action=action, q="queue:mail state:pending", to="slow")
    await jobs.consumer.claim(lease_ms=600_000)
    await jobs.promote_now(late)
    assert "1 no longer in the state" in (await (await preview.click(label)).until(result)).text
    states = [await jobs.get_state(job_id) for job_id in (late, started, previewed)]
    assert states == [StoredState.PENDING, StoredState.ACTIVE, StoredState.ABSENT]


async def test_job_that_died_again_since_the_preview_is_not_deleted(app: EchoMQ, client: httpx.AsyncClient) -> None:
    retried, _ = await add_dead(app, "ValueError", 2)
    preview = await preview_deletion(client, "2")
    await app.ajobs("mail").reprocess(retried)
    await add_dead(app, "KeyError", 0)
    await (await preview.click("Delete 2 jobs")).until("Skipped 1 of 2 previewed jobs")
    assert await app.ajobs("mail").get_state(retried) is StoredState.DEAD


async def test_large_preview_reaches_another_process_unless_it_was_replaced(
    app: EchoMQ, client: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("echomq.dashboard.bulk._MAX_JOBS_IN_FORM", 2)
    await add_dead(app, "ValueError", 3)
    replaced = await preview_deletion(client, "3")
    await add_dead(app, "ValueError")
    await preview_deletion(client, "4")
    again = await replaced.click("Delete 3 jobs")
    assert (again.had_effect, await counts(app)) == (False, (0, 4))
    await add_dead(app, "ValueError")
    async with dashboard_client(app) as other:
        data = again.document.form("Delete 4 jobs").fields | {
            "csrf_token": (await visit(other, "/queues/mail")).document.form("Pause queue").fields["csrf_token"]
        }
        await Page(other, await other.post("/bulk/start", data=data, follow_redirects=True)).until("Deleted 4 jobs")
    assert await counts(app) == (0, 1)


async def test_full_server_confirms_the_first_jobs_of_a_large_preview(
    app: EchoMQ, client: httpx.AsyncClient, server: RealServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("echomq.dashboard.bulk._MAX_JOBS_IN_FORM", 2)
    await add_dead(app, "ValueError", 3)
    server.execute("CONFIG", "SET", "maxmemory", "1")
    try:
        preview = await preview_deletion(client, "2")
        assert "3 jobs match" in preview.text
        await preview.click("Delete 2 jobs")
        await wait_for_counts(app.ajobs("mail"), dead=1)
    finally:
        server.execute("CONFIG", "SET", "maxmemory", "0")


@pytest.mark.slow
async def test_manages_another_applications_sharded_queue_on_a_cluster() -> None:
    with cluster_deployment() as cluster:
        async with (
            EchoMQ(cluster.url, namespace="shop", shards={"mail": 3}) as app,
            EchoMQ(cluster.url, namespace="shop") as viewer,
            dashboard_client(viewer) as client,
        ):
            dead = await add_dead(app, "ValueError: {}", 12)
            pending = [job_id for number in range(6) for job_id in await add(app, lane=f"t{number}")]
            page = await visit(client, "/queues/mail")
            assert sorted(page.job_ids) == sorted(pending)
            page = await page.click("Edit limits")
            assert (await page.click("Save", concurrency="2")).response.status_code == 400
            assert (await (await page.click("Save", concurrency="6")).click("Pause queue")).had_effect
            lanes = await (await visit(client, "/queues/mail/lanes", order="name")).click("Pause")
            assert lanes.lanes == [f"t{number}" for number in range(6)]
            assert (await app.alanes("mail").get("t0")).paused
            for job_id, label in zip(dead, ("Retry", "Delete"), strict=False):
                assert (await (await visit(client, "/jobs", q=str(job_id))).click(label)).had_effect
            preview = await (await visit(client, DEAD)).click("Retry…")
            await (await preview.click("Retry 10 jobs")).until("Retried 10 jobs")
            assert await counts(app) == (11, 0)


@pytest.mark.slow
async def test_group_deletion_spares_jobs_that_died_after_the_preview(app: EchoMQ, client: httpx.AsyncClient) -> None:
    await add_dead(app, "ValueError: {}", 1001)
    preview = await preview_deletion(client, "1,001")
    await add_dead(app, "ValueError: {}", 5)
    assert not re.search("<main [^>]*hx-get", preview.response.text)
    await (await preview.click("Delete 1,001 jobs")).until("Finished")
    assert await counts(app) == (0, 5)


async def test_corrupt_row_does_not_reveal_its_arguments(
    app: EchoMQ, server: RealServer, client: httpx.AsyncClient
) -> None:
    (job_id,) = await add(app, data=payload(password="hunter2"))
    execute(server, "HSET", f"emq:{{mail}}:job:{job_id}", "attempts", "many")
    response = await client.get(f"/jobs/{job_id}?queue=mail")
    assert response.status_code == 502
    assert "hunter2" not in response.text


async def test_foreign_job_id_cannot_redirect_an_action(server: RealServer, client: httpx.AsyncClient) -> None:
    execute(server, "HSET", "emq:{mail}:job:../../x", "state", "dead", "attempts", "1", "payload", "")
    execute(server, "ZADD", "emq:{mail}:dead", "0", "../../x")
    page = await visit(client, "/queues/mail", state="dead")
    assert page.document.form("Retry").action == "/jobs/..%2F..%2Fx/retry"


@pytest.mark.extended
@pytest.mark.parametrize("has_registry", [True, False])
async def test_failed_cluster_node_hides_only_its_own_queues(has_registry: bool) -> None:
    with cluster_deployment() as cluster:
        registry = cluster.owner(b"{emq}:")
        other = cluster.other_primary(b"{emq}:")
        failed, healthy = (registry, other) if has_registry else (other, registry)
        lost, kept = cluster.queue_on(failed), cluster.queue_on(healthy)
        async with EchoMQ(cluster.url) as app, dashboard_client(app) as client:
            for queue in (lost, kept):
                await app.ajobs(queue).enqueue(payload())
            for queue in (lost, kept):
                await (await visit(client, "/")).until(queue)
            failed.kill()
            paths = [f"/queues/{kept}", "/", "/tasks", "/errors", "/schedules"]
            pages = await asyncio.gather(*(visit(client, path) for path in paths))
            assert all(f"Cannot read queue {lost}" in page.text for page in pages[1:])
            assert {"lists queues and workers" in page.text for page in pages} == {has_registry}
            assert ("No workers" in pages[1].text) != has_registry


async def test_priorities_are_shown_only_where_a_job_has_one(app: EchoMQ, client: httpx.AsyncClient) -> None:
    (ordinary,) = await add(app)
    await app.ajobs("other").enqueue(payload())
    urgent = await app.ajobs("mail").enqueue(payload(), priority=42)

    assert "Priority" not in (await visit(client, "/queues/other")).text
    assert 'data-label="Priority" class="number">42<' in (await visit(client, "/queues/mail")).response.text
    assert "Priority 42" in (await visit(client, f"/jobs/{urgent.job_id}", queue="mail")).text
    assert "1 with a higher priority" in (await visit(client, f"/jobs/{ordinary}", queue="mail")).text
