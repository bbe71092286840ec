"""`echomq celery import` and `export`, against messages that kombu's own Redis transport sends and receives."""

import json
import os
import pickle
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import redis
from celery import Celery

from echomq import EchoMQ
from echomq.client import Jobs, ListedJob
from echomq.contrib.celery.revocation import EXPORTED
from echomq.dashboard import Dashboard
from echomq.protocol.notices.calls import take_notices
from echomq.protocol.notices.records import Subscription
from tests.support.celery import PROJECT, CeleryProject, celery_project
from tests.support.cli import cli
from tests.support.servers import RealServer, valkey_server
from tests.support.subprocesses import WAIT_TIMEOUT_S, wait_until
from tests.support.tripwire import Tripwire
from tests.support.web import asgi_client

NEXT_WEEK = datetime.now(UTC).replace(microsecond=0) + timedelta(days=7)


class Brokers:
    """One application on both transports of a server."""

    def __init__(self, project: CeleryProject, stock: Celery, mq: EchoMQ) -> None:
        self.project = project
        self.stock = stock
        self.mq = mq

    def jobs(self, state: str, queue: str = "celery") -> list[ListedJob]:
        return list(self.mq.inspector().jobs(f"queue:{queue} state:{state}", limit=1000, newest_first=False).jobs)

    def receive(self, queue: str = "celery", *, no_ack: bool = True) -> list[Any]:
        """Take the messages of a queue in the Redis broker. Without `no_ack`, act like a worker that is then killed."""
        with self.stock.connection_for_read() as connection:
            channel = connection.default_channel
            channel.qos.restore_at_shutdown = False
            return list(iter(lambda: channel.basic_get(queue, no_ack=no_ack), None))


@pytest.fixture(scope="module")
def server() -> Iterator[RealServer]:
    with valkey_server(tcp=True, exclusive=True) as started:
        yield started


@pytest.fixture
def brokers(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[Brokers]:
    server.execute("FLUSHALL")
    settings = {
        "broker_url": f"redis://127.0.0.1:{server.port}",
        "broker_transport_options": {"global_keyprefix": "shop:", "priority_steps": [0, 1, 5], "sep": "/"},
    }
    with (
        celery_project(server, **settings) as project,
        Celery("stock", set_as_current=False, changes=dict(settings)) as stock,
        EchoMQ(server.url, namespace="shop") as mq,
    ):
        monkeypatch.setitem(sys.modules, "proj", SimpleNamespace(app=project.celery, stock=stock))
        yield Brokers(project, stock, mq)


def ids(jobs: list[ListedJob]) -> list[str | None]:
    return [job.record.external_id for job in jobs]


def test_import_keeps_order_priorities_and_etas(brokers: Brokers) -> None:
    send = brokers.stock.send_task
    send("shop.add", task_id="reserved", eta=NEXT_WEEK)
    brokers.receive(no_ack=False)
    for task_id, priority in [("low", 7), ("first", 0), ("second", None), ("middle", 1)]:
        send("shop.add", task_id=task_id, priority=priority)
    send("shop.add", task_id="first", retries=1, eta=NEXT_WEEK + timedelta(1))
    send("shop.add", task_id="pickled", queue="mail", serializer="pickle", compression="zlib")
    rows = [
        {"queue": "celery", "waiting": 4, "delayed": 2, "left": 0},
        {"queue": "mail", "waiting": 1, "delayed": 0, "left": 0},
    ]
    assert cli("celery import proj:app --dry-run --json").data == {"moved": 0, "dry_run": True, "queues": rows}
    cli("celery import proj:app --force", code=4)
    assert cli("celery import proj:app --force --json", reply="y\n").data["moved"] == 7

    assert ids(brokers.jobs("pending")) == ["first", "second", "middle", "low"]
    assert [job.due_at for job in brokers.jobs("scheduled")] == [NEXT_WEEK, NEXT_WEEK + timedelta(1)]
    assert ids(brokers.jobs("pending", "mail")) == ["pickled"]
    assert cli("celery import proj:app --force --json").data["queues"] == []


@pytest.mark.slow
def test_import_leaves_other_messages_and_queues(brokers: Brokers, server: RealServer) -> None:
    for number in range(205):  # More than one batch.
        brokers.stock.send_task("shop.add")
        if number % 100 == 0:
            server.execute(
                "LPUSH", "shop:celery", ["not JSON", "[]", '{"headers": {}, "properties": {}}'][number // 100]
            )
    brokers.stock.send_task("shop.add", queue="mail")
    rows = cli("celery import proj:app --queue celery --force --yes --json").data["queues"]
    assert rows == [{"queue": "celery", "waiting": 205, "delayed": 0, "left": 3}]
    assert (server.execute("LLEN", "shop:celery"), len(brokers.receive("mail"))) == (b":3\r\n", 1)


@pytest.mark.parametrize("is_reserved", [False, True])
def test_import_that_fails_after_a_copy_does_not_duplicate_it(
    brokers: Brokers, server: RealServer, *, is_reserved: bool
) -> None:
    brokers.stock.send_task("shop.add", task_id="only")
    if is_reserved:
        brokers.receive(no_ack=False)
    server.execute("ACL", "SETUSER", "old", "on", ">pw", "~*", "&*", "+@all", "-lrem", "-hdel")
    cli(f"celery import proj:app --force --yes --broker redis://old:pw@127.0.0.1:{server.port}", code=1)
    consumer = brokers.mq.jobs("celery").consumer
    job: Any = consumer.claim(lease_ms=60_000)
    consumer.complete(job.job_id, job.token)
    assert cli("celery import proj:app --force --yes --json").data["moved"] == 1
    assert brokers.jobs("pending") == []


def test_export_leaves_active_and_revoked_jobs(brokers: Brokers) -> None:
    for task_id in ("active", "revoked", "waiting"):
        brokers.project.celery.send_task("shop.add", task_id=task_id)
    brokers.mq.jobs("celery").consumer.claim(lease_ms=60_000)
    brokers.project.celery.control.revoke("revoked")
    jobs, subscription = brokers.mq.jobs("celery"), Subscription(discards=True)
    jobs._router.run_on_only_shard(take_notices, subscription, limit=0)
    assert cli("celery export proj:app --yes --json").data["queues"][0]["left"] == 2
    assert [
        notice.detail for notice in jobs._router.run_on_only_shard(take_notices, subscription, limit=9).discards
    ] == [EXPORTED]
    assert [message.headers["id"] for message in brokers.receive()] == ["waiting"]


async def test_dashboard_and_commands_do_not_unpickle_a_message(
    brokers: Brokers, server: RealServer, tmp_path: Path
) -> None:
    tripwire, options = Tripwire(tmp_path / "unpickled"), f"--url {server.url} --namespace shop"
    for celery in (brokers.stock, brokers.project.celery):
        celery.conf.accept_content = ["json", "pickle"]
    brokers.stock.send_task("shop.add", (tripwire,), serializer="pickle")
    cli("celery import proj:app --force --yes")
    job_id = brokers.jobs("pending")[0].record.job_id
    for command in (f"show {job_id}", f"show {job_id} --reveal", f"why {job_id}", "list contains:x", f"run {job_id}"):
        cli(f"job {command} {options}")
    async with asgi_client(Dashboard(brokers.mq, auth="none")) as client:
        for path in (f"/jobs/{job_id}", "/jobs?q=contains:x", "/queues/celery"):
            assert (await client.get(path)).status_code == 200
    cli("celery export proj:stock --yes")
    assert not tripwire.path.exists()
    pickle.loads(brokers.receive()[0].body)
    assert tripwire.path.exists()


def test_export_restores_the_messages(brokers: Brokers) -> None:
    send = brokers.project.celery.send_task
    send("shop.add", (1, 2), task_id="low", priority=7)
    send("shop.add", (3, 4), task_id="first")
    send("shop.add", (5, 6), task_id="next week", eta=NEXT_WEEK)
    send("shop.add", task_id="pickled", queue="mail/eu", serializer="pickle")
    brokers.mq.task_by_name("native", queue="celery").enqueue()

    # The application is already back on kombu's transport.
    assert cli("celery export proj:stock --due-within 6d --yes --json").data["moved"] == 3
    assert [(item.headers["id"], item.decode()[0]) for item in brokers.receive()] == [
        ("first", [3, 4]),
        ("low", [1, 2]),
    ]
    assert [item.content_type for item in brokers.receive("mail/eu")] == ["application/x-python-serialize"]
    cli("celery export proj:stock --yes")
    assert [datetime.fromisoformat(item.headers["eta"]) for item in brokers.receive()] == [NEXT_WEEK]
    assert [job.record.task for job in brokers.jobs("pending") + brokers.jobs("scheduled")] == ["native"]


@pytest.mark.slow
def test_export_that_fails_after_a_copy_does_not_duplicate_it(
    brokers: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    for number in range(205):  # More than one page of each.
        brokers.project.celery.send_task("shop.add", headers={"echomq_lane": f"tenant-{number % 3}"})
        brokers.project.celery.send_task("shop.add", eta=NEXT_WEEK)
    with monkeypatch.context() as patch:
        patch.setattr(Jobs, "cancel", interrupt)
        cli("celery export proj:app --yes", code=130)
    cli("celery export proj:app --yes")
    assert (len(brokers.receive()), brokers.jobs("pending")) == (410, [])


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Call to 'get_connection':DeprecationWarning")  # kombu 5.4 with a newer redis-py.
def test_killed_import_and_the_way_back_run_each_task(brokers: Brokers, server: RealServer) -> None:
    project = brokers.project
    environ = {**os.environ, "CELERY_SETTINGS": json.dumps(project.settings)}
    sent = [brokers.stock.send_task("shop.add", (n, n)).id for n in range(300)]
    command = [sys.executable, "-m", "echomq", "celery", "import", "shop:app", "--force", "--yes"]
    with subprocess.Popen(command, cwd=PROJECT, env=environ) as process, closing(redis.Redis(port=server.port)) as raw:
        while raw.llen("shop:celery") == 300 and process.poll() is None:
            time.sleep(0.005)
        process.kill()
    cli("celery import proj:app --force --yes")
    assert ids(brokers.jobs("pending")) == sent

    brokers.mq.jobs("celery").purge()
    brokers.stock.send_task("shop.add", (2, 3), task_id="over")
    cli("celery import proj:app --force --yes")
    with project.worker(worker_pool="threads") as worker:
        assert project.celery.AsyncResult("over").get(WAIT_TIMEOUT_S) == 5
        wait_until(brokers.mq.inspector().workers)
        cli("celery export proj:app --yes", code=3)
        worker.stop()

    project.celery.send_task("shop.add", (4, 5), task_id="back", countdown=0.5)
    cli("celery export proj:app --yes")
    environ["CELERY_SETTINGS"] = json.dumps(project.settings | {"broker_transport": None})
    command = [sys.executable, "-m", "celery", "-A", "shop:app", "worker", "--pool", "solo", "--without-mingle"]
    with subprocess.Popen(command, cwd=PROJECT, env=environ) as process:
        try:
            assert project.celery.AsyncResult("back").get(WAIT_TIMEOUT_S) == 9
            wait_until(lambda: "stop 1 worker" in cli("celery import proj:app", code=None).stderr)
        finally:
            process.kill()
