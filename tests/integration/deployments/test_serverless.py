"""Features within the limits of ElastiCache Serverless. The tours of all calls and commands also run there."""

import asyncio
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from echomq import Context, EchoMQ, Fail, Worker
from echomq._utils.errors import ScriptsRestrictedError
from echomq.app import state_of
from echomq.cli.doctor.snapshot import Level
from echomq.connector import dispatch
from echomq.connector.resp import pack
from echomq.dashboard import Dashboard
from echomq.errors import DurabilityError, ServerError
from echomq.protocol import Completion
from echomq.protocol.declarations.calls import declare
from echomq.protocol.declarations.records import Declared
from echomq.protocol.keys import DATA_VERSION_KEY, VERSION_KEY
from echomq.protocol.nodes.calls import lease_node
from echomq.protocol.records import Token
from echomq.protocol.scripts import load_script
from echomq.workflows import group
from tests.browser.deployment import seed_workflows, seeded_deployment
from tests.integration.cli.test_doctor import problems, run_doctor
from tests.integration.dashboard.test_every_route import crawl
from tests.integration.features.transactions.shop import Order, Shop, create_engine
from tests.support.celery import celery_project
from tests.support.cli import cli
from tests.support.serverless import ServerlessProxy
from tests.support.servers import RealServer, valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until
from tests.support.tour import assert_every_chapter_works
from tests.support.web import asgi_client

pytestmark = pytest.mark.slow


def echo(number: int) -> int:
    return number


def test_proxy_enforces_the_limits(serverless: ServerlessProxy) -> None:
    with EchoMQ(serverless.url) as app:
        command = state_of(app).session.sync.command
        assert command("EXISTS", *["a"] * 3998) == 0
        for request in (["EXISTS", *["a"] * 3999], ["EVAL", "return 1", "0"], ["CLIENT", "ID"], ["MGET", "a", "b"]):
            with pytest.raises(ServerError):
                command(*request)
    assert serverless.refused == {"arguments", "keyless script", "client"}
    serverless.refused.clear()


def test_batches_are_split(serverless: ServerlessProxy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatch, "_join_args", list)  # Joining would hide a batch that is too large.
    with EchoMQ(serverless.url) as app:
        task = app.task(echo)
        assert len(task.enqueue_many([(number,) for number in range(799)])) == 799
        assert app.jobs("default").counts()["pending"] == 799
        group([task.node(number) for number in range(1000)]).enqueue()
        jobs = app.jobs("default")
        assert len(jobs.consumer.complete_many([Completion(jobs.mint(), Token(1)) for _ in range(1000)])) == 1000


def test_atomic_calls_fit_in_one_request(serverless: ServerlessProxy) -> None:
    payloads = [b"", b"3:\0\xff\r\n", b"12"] * 200
    with EchoMQ(serverless.url) as app:
        jobs = app.jobs("default")
        added = jobs.enqueue_many(payloads)
        with serverless.node.connect() as connection:
            assert connection.pipeline([("HGET", jobs.keys.job(job.job_id), "payload") for job in added]) == payloads
        declared = [Declared(f"schedule {number}", str(number), "") for number in range(2000)]
        in_effect = state_of(app).session.sync.run(declare(None, declared, worker_id="w", ttl_ms=60_000))
        assert [item and item.version for item in in_effect] == [item.version for item in declared]


@pytest.mark.extended
def test_job_with_long_output_is_moved(serverless: ServerlessProxy) -> None:
    def talk(ctx: Context) -> None:
        for number in range(2500):
            ctx.emit(number)
        raise Fail("no")

    with EchoMQ(serverless.url) as app:
        job = app.task(name="talk")(talk).enqueue()
        with Worker(app):
            wait_until(lambda: job.status().state == "dead")
    assert cli(f"job move {job.job_id} --to other --url {serverless.url} --json").data["changed"] == 1
    (key,) = serverless.node.call("KEYS", "emq:{other}:job:*:output")
    assert serverless.node.call("XLEN", key) >= 2500


@pytest.mark.extended
def test_many_jobs_pass_the_outbox_and_are_erased(serverless: ServerlessProxy, tmp_path: Path) -> None:
    shop = Shop(serverless.url, create_engine(sa.make_url(f"sqlite:///{tmp_path}/db?timeout=60")))
    with shop.app:
        with Session(shop.engine) as session, session.begin():
            session.add(Order(id=1))
            task = shop.ship.options(on_commit=session, tags=["user:7"])
            jobs = task.enqueue_many([(number,) for number in range(4100)])
        with Worker(shop.app):
            assert [job.result(WAIT_TIMEOUT_S) for job in jobs] == list(range(4100))
    shop.engine.dispose()
    assert cli(f"job erase default tag:user:7 --yes --url {serverless.url} --json").data["changed"] == 4100


@pytest.mark.extended
def test_jobs_run_after_idle_connections_are_closed(serverless: ServerlessProxy) -> None:
    with EchoMQ(serverless.url) as app:
        task = app.task(echo)
        with Worker(app):
            for number in range(3):
                assert task.enqueue(number).result(WAIT_TIMEOUT_S) == number
                wait_until(lambda: serverless.cut(idle_s=0.2))


async def test_subscriptions_span_slots_and_requests(serverless: ServerlessProxy) -> None:
    channels = [*(b"{a}%d" % number for number in range(4000)), b"{b}"]
    async with EchoMQ(serverless.url) as app:
        session, received = state_of(app).session, asyncio.Queue[bytes]()
        pubsub = (await session.aio.connector()).pubsub()
        for channel in channels:
            pubsub.add_handler(channel, received.put_nowait)
        await pubsub.subscribe()
        with session.sync.connector().subscribe(*channels):
            assert set(serverless.node.call("PUBSUB", "NUMSUB", *channels)[1::2]) == {2}


@pytest.mark.parametrize("level", ["replicated", "fsync"])
def test_durability_is_refused_before_the_write(serverless: ServerlessProxy, level: Any) -> None:
    with EchoMQ(serverless.url, durability=level) as app:
        with pytest.raises(DurabilityError, match="`durability`"):
            app.task(echo).enqueue(1)
        assert app.jobs("default").counts()["pending"] == 0
    serverless.refused -= {"wait", "waitaof", "keyless script"}


def test_doctor_checks_what_it_can(serverless: ServerlessProxy) -> None:
    findings = run_doctor(serverless.url)
    assert problems(findings) == []
    assert findings["permissions"].level == Level.OK
    assert findings["visibility"].facts["rejected"] == ["CONFIG GET"]
    serverless.refused -= {"config", "keyless script"}


@pytest.mark.parametrize("command", ["TIME", "SCAN"])
def test_doctor_finds_a_command_that_scripts_may_not_run(command: str) -> None:
    with valkey_server("--rename-command", command, "") as server:
        finding = run_doctor(server.url, code=1)["scripts"]
    assert (finding.level, finding.facts["refused"]) == (Level.PROBLEM, [command])


@pytest.mark.parametrize(
    "restriction",
    [
        ("name == 'TIME'", "ERR This Redis command is not allowed from script"),
        ("undeclared", "ERR script tried accessing undeclared key"),
    ],
)
async def test_server_that_restricts_scripts_is_refused(
    serverless: ServerlessProxy, restriction: tuple[str, str]
) -> None:
    serverless.restriction = restriction
    async with EchoMQ(serverless.url) as app:
        task = app.task(echo)
        with pytest.raises(ScriptsRestrictedError):
            await task.aenqueue(1)
        with pytest.raises(ScriptsRestrictedError):
            await asyncio.wait_for(Worker(app).arun(), WAIT_TIMEOUT_S)
    assert set(serverless.node.call("KEYS", "*")) == {VERSION_KEY, DATA_VERSION_KEY}


@pytest.mark.extended
def test_worker_command_exits_if_scripts_cannot_read_the_clock(tmp_path: Path) -> None:
    with valkey_server("--rename-command", "TIME", "") as server:
        source = f"import echomq\napp = echomq.EchoMQ({server.url!r})\n@app.task\ndef ship(): ..."
        (tmp_path / "tasks.py").write_text(source)
        command = [sys.executable, "-m", "echomq", "worker", "tasks:app"]
        result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 1
    assert ScriptsRestrictedError.advice in result.stderr


def test_migration_is_not_taken_for_a_restriction(serverless: ServerlessProxy) -> None:
    """Some versions of the server also speak of undeclared keys then."""
    message = "ERR undeclared keys were accessed during rehashing of the slot"
    serverless.restriction = ("undeclared", message)
    call = lease_node(b"me", node=None, mark_ms=1, lease_ms=1)
    with socket.create_connection(("127.0.0.1", int(serverless.url.rpartition(":")[2]))) as peer:
        peer.sendall(pack((b"EVAL", load_script(call.transition).text, 2, *call.keys, *call.args)))
        assert peer.recv(1000).startswith(b"-TRYAGAIN")


def test_doctor_finds_refused_keys_whatever_the_message(serverless: ServerlessProxy) -> None:
    serverless.restriction = ("undeclared", "ERR internal error")
    assert run_doctor(serverless.url, code=1)["scripts"].facts["refused"] == ["GET"]
    serverless.refused -= {"config", "keyless script"}


@pytest.mark.extended
async def test_dashboard_pages_and_actions_work(serverless: ServerlessProxy) -> None:
    async with EchoMQ(serverless.url) as app:
        await asyncio.to_thread(seed_workflows, app)
        with seeded_deployment(app):
            dashboard = Dashboard(app, auth="none")
            async with asgi_client(dashboard) as client:
                for example in await crawl(client):
                    assert example.method == "GET" or (await example.send(client)).status_code < 500, example
            await dashboard.aclose()


@pytest.mark.extended
async def test_protocol_tour_works(serverless: ServerlessProxy) -> None:
    await assert_every_chapter_works(serverless.url)


@pytest.mark.parametrize("pool", ["threads", pytest.param("prefork", marks=pytest.mark.extended)])
def test_celery_runs_tasks(serverless: ServerlessProxy, server: RealServer, pool: str) -> None:
    serverless.node.is_exclusive = True  # See `celery_project`.
    url, options = serverless.url.replace("valkey", "cluster"), {"fanout_patterns": False}
    with (
        celery_project(server, events_url=server.url, broker_url=url, broker_transport_options=options) as project,
        project.worker(f"--pool={pool}", "--task-events") as worker,
    ):
        assert project.call("shop.add", 2, 3) == 5
        wait_until(lambda: project.celery.control.ping(limit=1))
        assert worker.stop() == 0


@pytest.mark.parametrize(
    ("scheme", "advice"),
    [pytest.param("redis", "with cluster://", marks=pytest.mark.extended), ("cluster", '"fanout_patterns": False')],
)
def test_celery_names_the_missing_setting(
    serverless: ServerlessProxy, server: RealServer, scheme: str, advice: str
) -> None:
    serverless.node.is_exclusive = True
    with (
        celery_project(server, events_url=server.url, broker_url=serverless.url.replace("valkey", scheme)) as project,
        project.worker("--pool=threads") as worker,
    ):
        assert worker.process.wait(WAIT_TIMEOUT_S) != 0
        assert advice in worker.log
    serverless.refused -= {"psubscribe", "punsubscribe"}
