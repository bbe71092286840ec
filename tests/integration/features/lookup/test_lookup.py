"""`EchoMQ.handle` in a process that has not enqueued the job."""

import asyncio
import sys
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from echomq import EchoMQ, Worker
from echomq.connector.options import ConnectionOptions
from echomq.connector.sync.connector import SyncConnector
from echomq.errors import ConnectionFailedError, DecodeError
from echomq.tasks import Task
from echomq.testing import server_app
from tests.integration.features.lookup import web_tasks
from tests.support.servers import RealServer
from tests.support.subprocesses import WAIT_TIMEOUT_S
from tests.support.workers import running_worker

KEYS = f"{'ab' * 32},hash:{'cd' * 32}"


@dataclass
class Invoice:
    text: str


def define_bill(app: EchoMQ, queue: str = "default", **options: Any) -> Task[..., Invoice]:
    @app.task(name="bill", queue=queue, **options)
    async def bill(size: int) -> Invoice:
        return Invoice("x" * size)

    return bill


@pytest.mark.parametrize("setup", ["plain", "encrypted", "sharded"])
def test_job_on_a_queue_that_only_the_producer_knows(server: RealServer, queue: str, setup: str) -> None:
    setups: dict[str, Any] = {"encrypted": {"encryption_keys": KEYS}, "sharded": {"shards": {queue: 4}}}
    producer, web = (EchoMQ(server.url, namespace="shop", **setups.get(setup, {})) for _ in range(2))
    define_bill(web)
    with closing(producer), closing(web), closing(EchoMQ(server.url)) as neighbor:
        job_id = define_bill(producer).options(queue=queue, lane="acme").enqueue(3).job_id
        Worker(producer, [queue], max_jobs=1).run()

        assert web.handle(job_id).result(WAIT_TIMEOUT_S) == Invoice("xxx")
        assert asyncio.run(web.handle(job_id).aresult(WAIT_TIMEOUT_S)) == Invoice("xxx")
        if setup == "sharded":
            with closing(EchoMQ(server.url, namespace="shop", shards="stored")) as tool:
                assert tool.handle(job_id).status().state == "completed"
        assert neighbor.handle(job_id).status().state == "absent"


def test_round_trips_do_not_grow_with_the_queues(server: RealServer, queue: str) -> None:
    def count_round_trips(queues: int) -> list[int]:
        namespace = f"{queue}-{queues}"
        with EchoMQ(server.url, namespace=namespace) as producer, EchoMQ(server.url, namespace=namespace) as web:
            define_bill(web)
            bill = define_bill(producer)
            *_, job = (bill.options(queue=f"q{number:02}").enqueue(1) for number in range(queues))
            producer.inspector().queues()  # Waits until the queues are registered.
            counts = []
            for job_id, state in [(job.job_id, "pending"), ("JOB0HZZZZZZZZZ", "absent")]:
                with mock.patch.object(SyncConnector, "_deliver", autospec=True, side_effect=deliver) as sent:
                    assert web.handle(job_id).status().state == state
                counts.append(sent.call_count)
            return counts

    deliver = SyncConnector._deliver
    count_round_trips(2)  # Loads the scripts.
    assert count_round_trips(50) == count_round_trips(3) > [0, 0]


@pytest.mark.parametrize("keys", [None, KEYS])
def test_result_that_neither_the_history_nor_the_index_lists(server: RealServer, queue: str, keys: str | None) -> None:
    with closing(EchoMQ(server.url, retention={queue: {"history_jobs": 1}}, encryption_keys=keys)) as app:
        first, _ = define_bill(app, queue).enqueue_many([(1,), (2,)])
        for _ in range(2):  # These workers store too little to index it.
            Worker(app, [queue], max_jobs=1).run()
        record = app.history().get(first.job_id)
        assert (record and record.task) is None

        with closing(EchoMQ(server.url, encryption_keys=keys)) as web:
            with pytest.raises(DecodeError, match="not registered"):
                web.handle(first.job_id).result(0)
            web.task(name="renamed", aliases=["bill"])(app.registry.get("bill").definition.function)
            assert web.handle(first.job_id).result(0) == Invoice("x")


def test_plain_result_needs_no_import(server: RealServer, queue: str) -> None:
    with closing(EchoMQ(server.url)) as producer, closing(EchoMQ(server.url)) as web:

        @producer.task(queue=queue)
        async def count() -> dict[str, list[int]]:
            return {"rows": [1]}

        job_id = count.enqueue().job_id
        early = web.handle(job_id)
        assert early.status().state == "pending"
        Worker(producer, [queue], max_jobs=1).run()
        assert early.result(0) == web.handle(job_id).result(0) == {"rows": [1]}


def test_task_that_the_process_has_not_imported(
    server: RealServer, queue: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(EchoMQ(server.url)) as producer, closing(EchoMQ(server.url)) as web:
        job_id = define_bill(producer, queue).enqueue(1).job_id
        Worker(producer, [queue], max_jobs=1).run()
        assert web.handle(job_id).status().state == "completed"
        with pytest.raises(DecodeError, match="not registered"):
            web.handle(job_id).result(0)

        (tmp_path / f"tasks_{queue}.py").write_text("import site_app\nsite_app.define()\n")
        monkeypatch.syspath_prepend(tmp_path)
        monkeypatch.setitem(sys.modules, "site_app", mock.Mock(define=lambda: define_bill(web, queue)))
        web.discover(f"tasks_{queue}")
        assert asyncio.run(web.handle(job_id).aresult(0)) == Invoice("x")


def test_outage_is_not_mistaken_for_an_unknown_job(tmp_path: Path) -> None:
    with closing(
        EchoMQ(
            f"unix://{tmp_path}/missing.sock", connection=ConnectionOptions(connect_timeout=0.05, reply_timeout=0.05)
        )
    ) as app:
        define_bill(app)
        with pytest.raises(ConnectionFailedError):
            app.handle("JOB0HZZZZZZZZZ").status()
        assert app.handle("malformed").status().state == "absent"


@pytest.mark.slow
async def test_one_view_serves_the_jobs_of_sync_and_async_tasks(server: RealServer, queue: str) -> None:
    with server_app(server.url, web_tasks.app):
        async with web_tasks.app as app, running_worker(Worker(app, queue)):
            for task, result in ((web_tasks.load, web_tasks.Summary(7)), (web_tasks.count, (7, 0))):
                job_id = str((await task.options(queue=queue).aenqueue(7)).job_id)
                *_, last = [event.to_sse() async for event in app.handle(job_id).aevents(keepalive=15)]
                assert '"done": true, "fraction": 1' in last
                assert '"data": {"rows": 7}' in last
                assert await app.handle(job_id).aresult(0) == result
