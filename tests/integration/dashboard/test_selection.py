"""The actions on the jobs that are ticked in a list, and the suggestions of the search field, without a browser."""

import re
from typing import Any

import httpx
import pytest

from echomq import Backoff, Context, EchoMQ, JobId, Worker
from echomq.features.admin.bulk.aio import AsyncBulkRunner
from echomq.protocol import Claimed
from tests.integration.dashboard.test_job_pages import Page, add, add_dead, counts, dashboard_client, payload, visit
from tests.support.connection import execute
from tests.support.servers import RealServer
from tests.support.workers import eventually, fast_options, running_worker

DEAD = "/jobs?q=state:dead"


def ticks(page: Page) -> dict[str, str]:
    return dict(re.findall(r'class="tick" value="(\S+) (\S+)"', page.response.text))


def offered(page: Page) -> list[str]:
    return [form.fields["action"] for form in page.document.forms if form.action == "/bulk/selected"]


async def post(client: httpx.AsyncClient, action: str, ticked: dict[str, str], **fields: str) -> httpx.Response:
    form = {"action": action, "jobs": " ".join(ticked), "seen": " ".join(ticked.values())}
    data = {"csrf_token": client.cookies["echomq_csrf"], **form, **fields}
    return await client.post("/bulk/selected", data=data, follow_redirects=True)


async def submit(page: Page, action: str, job_ids: list[JobId]) -> Page:
    return Page(page.client, await post(page.client, action, {job_id: ticks(page)[job_id] for job_id in job_ids}))


async def claim(app: EchoMQ) -> Claimed:
    job = await app.ajobs("mail").consumer.claim(lease_ms=600_000)
    assert isinstance(job, Claimed)
    return job


async def suggest(client: httpx.AsyncClient, text: str) -> list[str]:
    return [each["text"] for each in (await client.get("/suggestions", params={"q": text})).json()]


async def test_changes_only_the_ticked_jobs_of_a_sharded_queue(app: EchoMQ, server: RealServer) -> None:
    async with EchoMQ(server.url, shards={"mail": 3}) as owner, dashboard_client(app) as client:
        dead, pending = await add_dead(owner, "ValueError", 12), await add(owner, 6)
        page = await visit(client, "/jobs")
        assert "Deleted 5 jobs." in (await submit(page, "remove", dead[:5])).text
        assert "Retried 4 jobs." in (await submit(page, "retry", dead[5:9])).text
        assert "Cancelled 5 jobs." in (await submit(page, "cancel", pending[:5])).text
        assert {*(await visit(client, DEAD)).job_ids} == {*dead[9:]}
        assert {*(await visit(client, "/queues/mail")).job_ids} == {*dead[5:9], pending[5]}
    entries = (await app.aaudit_log().read()).entries
    assert [entry.action for entry in entries] == ["change_selected_jobs"] * 3
    assert entries[2].target == {"action": "remove", "jobs": " ".join(dead[:5])}


@pytest.mark.parametrize("action", ["remove", "retry"])
async def test_skips_dead_jobs_that_were_retried_since(app: EchoMQ, client: httpx.AsyncClient, action: str) -> None:
    dead, jobs = await add_dead(app, "ValueError", 5), app.ajobs("mail")
    page = await visit(client, DEAD)
    await jobs.reprocess(dead[0])
    await claim(app)
    await jobs.reprocess(dead[1])
    await jobs.consumer.bury(dead[1], (await claim(app)).token, error="A new error")
    await jobs.reprocess(dead[2])
    await jobs.remove(dead[3])

    result = await submit(page, action, dead)
    assert "1 job. Skipped 4 of 5: 3 changed since being selected; 1 no longer in the queue." in result.text
    assert [(await jobs.get_job(job_id)).state for job_id in dead[:3]] == ["active", "dead", "pending"]  # type: ignore[union-attr]


async def test_skips_a_job_that_changes_during_the_request(
    app: EchoMQ, client: httpx.AsyncClient, server: RealServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    dead, change = await add_dead(app, "ValueError"), AsyncBulkRunner._change

    async def retry_first(*arguments: Any) -> list[str | None]:
        async with EchoMQ(server.url) as colleague:
            await colleague.ajobs("mail").reprocess(dead[0])
        return await change(*arguments)

    monkeypatch.setattr(AsyncBulkRunner, "_change", retry_first)
    result = await submit(await visit(client, DEAD), "remove", dead)
    assert "Skipped 1 of 1" in result.text
    assert not result.had_effect
    assert await counts(app) == (1, 0)


async def test_cancels_an_active_job_only_if_it_was_ticked_as_active(app: EchoMQ, client: httpx.AsyncClient) -> None:
    job_ids = await add(app)
    page = await visit(client, "/jobs")
    await claim(app)
    assert "Cancelled 0 jobs. Skipped 1 of 1" in (await submit(page, "cancel", job_ids)).text
    assert "Requested a stop of 1 job." in (await submit(await visit(client, "/jobs"), "cancel", job_ids)).text


async def test_cancels_and_deletes_jobs_in_the_other_waiting_states(app: EchoMQ, client: httpx.AsyncClient) -> None:
    @app.task(name="retries", queue="mail", backoff=Backoff.fixed(3600))
    def retries() -> None:
        raise ConnectionError

    @app.task(name="sleeps", queue="mail")
    def sleeps(ctx: Context) -> None:
        ctx.sleep("nap", 3600)

    @app.task(name="paused", queue="mail")
    def paused() -> None: ...

    await app.ajobs("mail").pause_task("paused")
    handles = [await task.aenqueue() for task in (retries, sleeps, paused, retries.options(delay=3600))]
    job_ids = [handle.job_id for handle in handles]

    async def are_in(*states: str) -> bool:
        return [(await handle.astatus()).state for handle in handles] == [*states]

    async with running_worker(Worker(app, options=fast_options())):
        await eventually(lambda: are_in("retrying", "sleeping", "blocked", "delayed"))
        result = await submit(await visit(client, "/jobs"), "cancel", job_ids)
        assert "Cancelled 3 jobs and requested a stop of 1 job." in result.text
        await eventually(lambda: are_in(*["cancelled"] * 4))
    assert "Deleted 4 jobs." in (await submit(await visit(client, "/jobs"), "remove", job_ids)).text


async def test_offers_the_actions_that_suit_the_state(app: EchoMQ, client: httpx.AsyncClient) -> None:
    await add_dead(app, "ValueError")
    await add(app)
    assert offered(await visit(client, DEAD)) == ["retry", "remove"]
    assert offered(await visit(client, "/queues/mail")) == ["cancel"]
    assert offered(await visit(client, "/jobs")) == ["retry", "cancel", "remove"]


async def test_refuses_what_no_list_offers(app: EchoMQ, client: httpx.AsyncClient, server: RealServer) -> None:
    await add_dead(app, "ValueError")
    await add(app, 101)
    dead, pending = ticks(await visit(client, DEAD)), ticks(await visit(client, "/queues/mail"))
    too_many = dict.fromkeys(map(str, await add(app, 101)), "pending:0:mail")
    for action, ticked in [("remove", pending), ("erase", dead), ("remove", {}), ("cancel", too_many)]:
        assert (await post(client, action, ticked)).status_code == 400
    for seen in ("", "dead", "dead:1:{mail}", "dead:1:mail dead:1:mail"):
        assert (await post(client, "remove", dead, seen=seen)).status_code == 400
    assert (await post(client, "remove", dead, csrf_token="")).status_code == 403

    async with dashboard_client(app, read_only=True) as viewer:
        page = await visit(viewer, DEAD)
        assert (ticks(page), offered(page)) == ({}, [])
        assert (await post(viewer, "remove", dead)).status_code == 403
    async with EchoMQ(server.url, namespace="other") as other, dashboard_client(other) as other_client:
        await visit(other_client, DEAD)
        assert "Deleted 0 jobs" in (await post(other_client, "remove", dead)).text
        assert await suggest(other_client, "queue:") == []
    assert await counts(app) == (202, 1)


async def test_suggests_real_names_and_the_syntax(app: EchoMQ, client: httpx.AsyncClient, server: RealServer) -> None:
    @app.task(name="shop.charge")
    def charge() -> None: ...

    await add(app, data=payload(password="hunter2"), lane="acme")
    await app.ajobs("reports").enqueue(payload(), lane="acorn")
    first = await suggest(client, "")
    assert first[:5] == ["task:shop.charge", "queue:mail", "queue:reports", "lane:acme", "lane:acorn"]
    assert {"task:", "state:", "error:", "since:"} <= {*first}
    for text, expected in {
        "CHAR": ["task:shop.charge"],
        "state:dead lane:ac": ["lane:acme", "lane:acorn"],
        "queue:reports lane:": ["lane:acorn"],
        "queue:mail,re": ["queue:mail,reports"],
        "state:dead,ret": ["state:dead,retrying"],
        "lane:acme ": first,
        "lane:b": [],
        'error:"no ma': [],
        "password=h": [],
        "contains:h": [],
        "tag:": [],
    }.items():
        assert await suggest(client, text) == expected, text

    async with (
        EchoMQ(server.url) as without_tasks,
        dashboard_client(without_tasks, read_only=True) as viewer,
        running_worker(Worker(app, options=fast_options())),
    ):

        async def suggests_the_task_of_the_worker() -> bool:
            return await suggest(viewer, "task:") == ["task:shop.charge"]

        await eventually(suggests_the_task_of_the_worker)


async def test_cost_of_suggestions_does_not_grow_with_the_lanes(app: EchoMQ, server: RealServer) -> None:
    async def count_commands(client: httpx.AsyncClient) -> int:
        execute(server, "CONFIG", "RESETSTAT")
        assert await suggest(client, "lane:t1") == [f"lane:t1{number:03}" for number in range(12)]
        return sum(map(int, re.findall(r"cmdstat_z\w+:calls=(\d+)", str(execute(server, "INFO", "commandstats")))))

    async with EchoMQ(server.url, shards={"mail": 2}) as owner, dashboard_client(app) as client:
        for number in range(1000, 1060):
            await add(owner, lane=f"t{number}")
        few = await count_commands(client)
        for number in (*range(700, 1000), *range(1060, 1400)):
            await add(owner, lane=f"t{number:04}")
        assert 0 < await count_commands(client) <= few


async def test_explains_cancel_delete_and_erase(app: EchoMQ, client: httpx.AsyncClient) -> None:
    await add_dead(app, "ValueError")
    page = await visit(client, "/jobs?q=queue:mail")
    assert re.findall(r'class="button small danger" href="[^"]*">(.*?)<', page.response.text) == ["Delete all…"]
    assert all(text in page.text for text in ("Cancel stops", "Delete removes dead jobs", "Erase all… is for"))
    assert "Cancel stops" not in (await visit(client, DEAD)).text
