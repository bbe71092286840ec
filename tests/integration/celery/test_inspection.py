"""What producers store for Celery tasks, and how the dashboard and the CLI show it. No worker runs."""

import base64
import pickle
from collections.abc import Iterator
from typing import Any
from unittest.mock import AsyncMock
from uuid import uuid4

import pytest

from echomq import EchoMQ, Secret, Worker
from echomq.cli.permissions import Role
from echomq.contrib.celery.revocation import RevocationChecker
from echomq.dashboard import REDACTED, Dashboard
from echomq.errors import InvalidTaskError
from tests.support.acl import role_rules
from tests.support.celery import CeleryProject, celery_project
from tests.support.cli import cli
from tests.support.search import afind_jobs, find_jobs
from tests.support.servers import RealServer
from tests.support.web import asgi_client
from tests.support.workers import WAIT_TIMEOUT_S, eventually, running_worker


def pick_lane(_name: str, _args: Any, kwargs: dict[str, Any]) -> Any:
    return kwargs.get("tenant")


@pytest.fixture
def project(server: RealServer) -> Iterator[CeleryProject]:
    server.execute("FLUSHALL")
    with celery_project(server) as project:
        project.celery.conf.broker_transport_options = {"app": project.mq, "lane": f"{__name__}:pick_lane"}
        yield project


def test_declared_secret_is_rejected(project: CeleryProject) -> None:
    def unlock(code: Secret[str]) -> None: ...

    with pytest.raises(InvalidTaskError):
        project.celery.task(name="unlock", shared=False)(unlock).delay("TopSecret")


def test_header_and_function_pick_the_lane_and_purge_empties_it(project: CeleryProject) -> None:
    send = project.celery.send_task
    send("export", kwargs={"tenant": 7}, serializer="pickle", compression="zlib")
    send("export", kwargs={"tenant": 7}, headers={"echomq_lane": "acme"})
    send("export")
    assert [job.record.lane for job in project.mq.inspector().jobs("queue:celery state:pending").jobs] == [
        None,
        "7",
        "acme",
    ]
    with project.celery.connection_for_write() as connection:
        assert connection.default_channel.queue_declare("celery", passive=True).message_count == 3
    send("export", kwargs={"tenant": 7}, countdown=60)
    assert project.celery.control.purge() == 4
    assert not project.mq.inspector().jobs("queue:celery state:pending").jobs


async def test_task_inherits_the_lane_of_an_echomq_job(project: CeleryProject) -> None:
    @project.mq.task(name="parent", queue="parents")
    def parent() -> None:
        project.celery.send_task("export")
        project.celery.send_task("export", headers={"echomq_lane": ""})

    async with project.mq, running_worker(Worker(project.mq, "parents")):
        await (await parent.options(lane="acme").aenqueue()).aresult(timeout=WAIT_TIMEOUT_S)
        assert {job.lane for job in await afind_jobs(project.mq, "queue:celery state:pending")} == {"acme", None}


def test_header_tags_the_job(project: CeleryProject) -> None:
    project.celery.send_task("export")
    result = project.celery.send_task("export", headers={"echomq_tags": ["order:7"]})
    assert [job.record.external_id for job in project.mq.inspector().jobs("tag:order:7").jobs] == [result.id]


async def test_revocations_are_not_looked_up_until_there_is_one(
    project: CeleryProject, monkeypatch: pytest.MonkeyPatch
) -> None:
    task_id = project.celery.send_task("export").id
    async with project.mq:
        (job,) = await afind_jobs(project.mq, "queue:celery state:pending")
        revocations, shared = RevocationChecker(project.mq), project.mq.ashared()
        monkeypatch.setattr(shared, "get_markers", spy := AsyncMock(wraps=shared.get_markers))
        assert not await revocations.is_revoked(job.enqueued_at, job.arguments or {})
        assert [call.args[0] for call in spy.call_args_list] == ["celery.flags"]
        project.celery.control.revoke(task_id)
        assert await revocations.is_revoked(job.enqueued_at, job.arguments or {})


@pytest.mark.parametrize("serializer", ["json", "pickle"])
async def test_dashboard_finds_a_task_and_hides_its_secrets(
    project: CeleryProject, serializer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def login(user: str, password: str, **_: object) -> None: ...

    task = project.celery.task(login, name="login", shared=False, lazy=False)
    task_id = task.apply_async(("bob", "hunter2"), {"api_key": "hunter2"}, serializer=serializer).id
    monkeypatch.setattr(pickle, "loads", None)
    async with asgi_client(Dashboard(project.mq, auth="none")) as client:
        page = await client.get(f"/jobs?q={task_id}", follow_redirects=True)
        listing = await client.get("/queues/celery?state=pending")
        assert (await client.get(f"/jobs?q={uuid4()}")).status_code == 404
    assert task_id in page.text
    for text in (page.text, listing.text):
        assert "bob" in text
        assert REDACTED in text
        assert "hunter2" not in text
        assert base64.b64encode(b"\x80\x04\x95").decode() not in text


async def test_cli_finds_a_completed_task(project: CeleryProject, server: RealServer) -> None:
    project.celery.send_task("export", ("hunter2",), {"year": 2024}, argsrepr="(<hidden>,)", task_id="order-7")

    async def handle(_: object) -> None: ...

    async def is_recorded() -> bool:
        return bool(await afind_jobs(project.mq, "state:completed external_id:order-7"))

    async with project.mq, Worker.raw(project.mq, "celery", handle):
        await eventually(is_recorded)
    shown = cli(f"job show order-7 --json --url {server.url}")
    assert (shown.data["task"], shown.data["state"], shown.data["celery_id"]) == ("export", "completed", "order-7")
    assert shown.data["arguments"] == "*=['<hidden>'], year=2024"
    assert "hunter2" not in shown.stdout


def test_cli_hides_the_message_of_a_compressed_job(project: CeleryProject, server: RealServer) -> None:
    with EchoMQ(server.url, task_defaults={"compression": "zlib"}) as mq:
        project.celery.conf.broker_transport_options = {"app": mq}
        task_id = project.celery.send_task("export", ("hunter2" * 200,), argsrepr="(<hidden>,)").id
    job_id = project.mq.inspector().jobs("queue:celery state:pending").jobs[0].record.job_id
    shown = cli(f"job show {job_id} --json --url {server.url}")
    assert "hunter2" not in shown.stdout
    assert shown.data["celery_id"] == task_id


def test_producer_that_is_limited_to_its_queue_can_revoke(project: CeleryProject, server: RealServer) -> None:
    project.mq.task_by_name("export", queue="other").enqueue()
    server.execute("ACL", "SETUSER", "web", *role_rules(Role.PRODUCER, queues=["celery"]))
    with EchoMQ(server.url, credentials=lambda: ("web", "secret")) as mq:
        project.celery.conf.broker_transport_options = {"app": mq}
        result = project.celery.send_task("export")
        result.revoke(terminate=True)
        assert result.state == "REVOKED"


def test_arguments_are_searchable_unless_they_are_hidden(project: CeleryProject) -> None:
    def charge(order_id: int, card: str, **_: object) -> None: ...

    task = project.celery.task(charge, name="charge_card", shared=False, lazy=False)
    shown = task.apply_async((12345, "4111"), {"note": "it's due"}, serializer="pickle").id
    task.apply_async((12345, "4242"), argsrepr="(<hidden>,)")
    for text in ("order_id=12345", 'note="it\'s due"', "card=4111"):
        assert [job.external_id for job in find_jobs(project.mq, text)] == [shown]
    assert not find_jobs(project.mq, "card=4242")


def test_task_that_called_retry_is_retrying(project: CeleryProject) -> None:
    def charge(self: Any) -> None:
        try:
            int("twelve")
        except ValueError as error:
            self.retry(exc=error, countdown=3600, throw=False)

    task = project.celery.task(charge, name="charge", bind=True, shared=False, lazy=False)
    task.apply_async(countdown=3600)
    task.push_request(id="order-7", args=[], kwargs={}, called_directly=False, delivery_info={"routing_key": "celery"})
    task.run()

    (job,) = find_jobs(project.mq, "state:retrying")
    assert (job.external_id, job.error) == ("order-7", "ValueError: invalid literal for int() with base 10: 'twelve'")
    assert project.mq.inspector().queue_info("celery").retrying == 1
