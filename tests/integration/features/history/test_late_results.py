"""`result()` reads the history once the stored result has expired."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import pytest

from echomq import EchoMQ, JobHandle, ResultNotFoundError, Worker
from echomq.errors import DecodeError, ValidationError
from echomq.tasks import Task
from echomq.testing import memory_app
from echomq.workflows import chain
from tests.support.connection import RawConnection
from tests.support.servers import RealServer
from tests.support.subprocesses import WAIT_TIMEOUT_S

KEYS = f"{'ab' * 32},hash:{'cd' * 32}"


@dataclass
class Invoice:
    text: str


def define_bill(app: EchoMQ, queue: str, **options: Any) -> Task[..., Invoice | None]:
    async def bill(size: int) -> Invoice | None:
        return Invoice("x" * size) if size else None

    task: Task[..., Invoice | None] = app.task(name="bill", queue=queue, **options)(bill)
    return task


def complete_and_expire(server: RealServer, app: EchoMQ, job: JobHandle[Any]) -> None:
    Worker(app, [job.queue], max_jobs=1).run()
    with RawConnection(server.unix_path) as connection:
        keys: Any = connection.execute("KEYS", f"*:job:{job.job_id}:result")
        assert connection.execute("PEXPIREAT", *keys, 1) == 1


def results(job: JobHandle[Any]) -> list[object]:
    return [job.result(WAIT_TIMEOUT_S), asyncio.run(job.aresult(WAIT_TIMEOUT_S))]


@pytest.fixture
def plain(server: RealServer) -> Iterator[EchoMQ]:
    with closing(EchoMQ(server.url)) as app:
        yield app


def test_result_comes_from_the_history_after_eleven_minutes() -> None:
    app = EchoMQ()
    bill = define_bill(app, "default")
    with memory_app(app) as test:
        test.enable_expiry()
        job, workflow = bill.enqueue(3), chain(bill.node(1), bill.node(2)).enqueue()
        test.drain()
        test.run_for(11 * 60)
        assert results(job) == [Invoice("xxx")] * 2
        assert workflow.result(0) == Invoice("xx")


@pytest.mark.parametrize("setup", ["plain", "encrypted", "sharded", "msgpack"])
@pytest.mark.parametrize("size", [0, 3])
def test_expired_result_is_read_from_the_history(server: RealServer, queue: str, setup: str, size: int) -> None:
    options: dict[str, Any] = {"encrypted": {"encryption_keys": KEYS}, "sharded": {"shards": {queue: 4}}}
    with closing(EchoMQ(server.url, **options.get(setup, {}))) as app:
        bill = define_bill(app, queue, encoding="msgpack" if setup == "msgpack" else "json")
        job = bill.options(lane="acme").enqueue(size)
        complete_and_expire(server, app, job)
        for handle in (job, bill.handle(job.job_id), bill.handle(job.job_id, queue=f"{queue}-other")):
            assert results(handle) == [Invoice("xxx") if size else None] * 2


@pytest.mark.parametrize(("size", "history"), [(70_000, True), (3, "metadata"), (3, False)])
def test_result_that_the_history_lacks_is_not_made_up(
    server: RealServer, plain: EchoMQ, queue: str, size: int, history: object
) -> None:
    job = define_bill(plain, queue, history=history).enqueue(size)
    complete_and_expire(server, plain, job)
    with pytest.raises(ResultNotFoundError):
        job.result(WAIT_TIMEOUT_S)
    with pytest.raises(ResultNotFoundError):
        asyncio.run(job.aresult(WAIT_TIMEOUT_S))


def test_history_is_not_read_as_the_result_of_another_task(server: RealServer, plain: EchoMQ, queue: str) -> None:
    job = define_bill(plain, queue).enqueue(3)
    complete_and_expire(server, plain, job)
    with pytest.raises(ValidationError, match="belongs to task bill"):
        plain.task_by_name("other", queue=queue).handle(job.job_id).result(WAIT_TIMEOUT_S)


def test_encrypted_result_in_the_history_needs_the_key(server: RealServer, plain: EchoMQ, queue: str) -> None:
    with closing(EchoMQ(server.url, encryption_keys=KEYS)) as app:
        job = define_bill(app, queue).enqueue(3)
        complete_and_expire(server, app, job)
    with pytest.raises(DecodeError):
        define_bill(plain, queue).handle(job.job_id).result(WAIT_TIMEOUT_S)
