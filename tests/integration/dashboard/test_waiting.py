"""What the pages and the commands say about jobs that are held back."""

import secrets
from collections.abc import AsyncIterator

import pytest

from echomq import EchoMQ, Worker
from echomq.app import state_of
from echomq.protocol.monitoring.calls import register_queues
from tests.integration.dashboard.test_job_pages import dashboard_client, visit
from tests.support.cli import cli
from tests.support.servers import RealServer
from tests.support.workers import fast_options, running_worker


@pytest.fixture
async def app(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[EchoMQ]:
    """An application with 15 jobs in the lane acme of a sharded queue."""
    namespace = f"waiting{secrets.token_hex(4)}"
    monkeypatch.setenv("ECHOMQ_URL", server.url)
    monkeypatch.setenv("ECHOMQ_NAMESPACE", namespace)
    async with EchoMQ(server.url, namespace=namespace, shards={"mail": 2}) as opened:
        await opened.ajobs("mail").enqueue_many([b"x"] * 15, lane="acme")
        await state_of(opened).backend.aio.runner.run(register_queues([opened.ajobs("mail").keys]))
        yield opened


async def test_jobs_in_a_paused_lane_are_reported_as_paused(app: EchoMQ) -> None:
    await app.alanes("mail").pause("acme")
    async with dashboard_client(app) as client:
        overview, queue = await visit(client, "/"), await visit(client, "/queues/mail")
        job = await visit(client, f"/jobs/{queue.job_ids[0]}")
    assert "Pending 15 15 jobs in paused lanes" in overview.text
    assert "mail Lanes paused" in overview.text
    assert "Oldest wait – 15 jobs in paused lanes" in queue.text
    assert "Paused Output" in job.text  # The end of the timeline.
    assert cli("queue counts mail --json").data["pending_in_paused_lanes"] == 15
    assert next(line for line in cli("top").words if line[:1] == ["mail"])[-2:] == ["lanes", "paused"]


async def test_oldest_wait_says_which_jobs_it_leaves_out(app: EchoMQ) -> None:
    await app.alanes("mail").pause("acme")
    await app.ajobs("mail").enqueue(b"x")
    async with dashboard_client(app) as client:
        overview = await visit(client, "/")
    assert ", not counting 15 jobs in paused lanes" in overview.text
    assert "mail No workers" in overview.text


async def test_timed_pause_of_a_queue_is_a_pause(app: EchoMQ) -> None:
    await app.ajobs("mail").pause_for(duration_ms=3_600_000)
    async with dashboard_client(app) as client:
        assert "mail Paused" in (await visit(client, "/")).text
        assert "is paused" in (await visit(client, "/queues/mail/lanes")).text
    assert cli("top --json").data["queues"][0]["paused"] is True


async def test_lane_is_explained_when_the_search_names_it(app: EchoMQ) -> None:
    async with dashboard_client(app) as client:
        exact, prefix, idle = [await visit(client, "/queues/mail/lanes", q=name) for name in ("acme", "ac", "zoo")]
        later = await app.ajobs("mail").enqueue_in(b"x", lane="zoo", delay_ms=3_600_000)
        assert (await idle.click("Jobs that are not ready")).job_ids == [later.job_id]
    assert "15 pending jobs" in exact.text
    assert "Status of lane" not in prefix.text
    assert "no pending jobs" in idle.text
    (reason,) = cli("lane why mail zoo --json").data["queues"][0]["reasons"]
    assert str(later.job_id) in cli(reason["hint"].split("`")[1].removeprefix("echomq ")).stdout


async def test_workflow_that_skipped_its_error_callback_is_complete(app: EchoMQ) -> None:
    handle = await app.task_by_name("send").node().on_error(app.task_by_name("alert").node()).aenqueue()
    assert cli("workflow list").stdout.count("0 of 2 nodes completed") == 1

    @app.task(name="send")
    def send() -> None: ...

    async with running_worker(Worker(app, "default", options=fast_options())):
        await handle.aresult()
    assert str(await handle.astatus()) == "completed: 1 node completed, 1 skipped"
    assert "1 node completed, 1 skipped" in cli(f"workflow show {handle.workflow_id}").stdout
