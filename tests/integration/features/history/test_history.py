"""The job history with real workers, and in `echomq.testing`."""

import asyncio
import os
import random
import socket
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from fractions import Fraction
from typing import Any, Literal
from uuid import UUID

import pytest
from msgspec.structs import replace

from echomq import (
    EchoMQ,
    Fail,
    JobCancelledError,
    JobFailedError,
    JobFilter,
    JobState,
    ResultNotFoundError,
    Worker,
)
from echomq.errors import InvalidOptionError
from echomq.protocol.results.calls import read_history
from echomq.tasks import JobRecord
from echomq.testing import memory_app
from tests.support.search import afind_jobs, find_jobs
from tests.support.servers import RealServer, valkey_server
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker, wait_for_counts


class PaymentError(Exception):
    pass


def found(record: JobRecord | None) -> JobRecord:
    assert record is not None
    return record


async def process(app: EchoMQ, queue: str, **counts: int) -> None:
    async with running_worker(Worker(app, queue, options=fast_options())):
        await wait_for_counts(app.ajobs(queue), **counts)


@pytest.fixture
async def make_app(server: RealServer, queue: str) -> AsyncIterator[Any]:
    apps: list[EchoMQ] = []

    def make(**options: Any) -> EchoMQ:
        apps.append(EchoMQ(server.url, queue=queue, **options))
        return apps[-1]

    yield make
    for app in apps:
        await app.aclose()


async def test_completed_job_is_found_by_id_with_all_attempts(app: EchoMQ, server: RealServer, queue: str) -> None:
    errors = [PaymentError("declined"), ValueError("bad card")]

    @app.task(queue=queue, name="charge", backoff=0.001)
    def charge(amount: int) -> int:
        if errors:
            raise errors.pop()
        return amount * 2

    job = await charge.options(lane="acme", headers={"trace": "t"}).aenqueue(21)
    assert found(await app.ahistory().get(job.job_id)).state is JobState.PENDING
    await process(app, queue, completed=1)

    record = found(await app.ahistory().get(str(job.job_id)))
    assert (record.state, record.queue, record.task, record.lane) == (JobState.COMPLETED, queue, "charge", "acme")
    assert (record.arguments, record.headers["trace"], record.result, record.error) == (
        {"amount": 21},
        "t",
        b"42",
        None,
    )
    assert [(attempt.number, attempt.error_type) for attempt in record.attempts] == [
        (1, "ValueError"),
        (2, f"{__name__}.PaymentError"),
        (3, None),
    ]
    assert "raise errors.pop()" in (record.attempts[0].error or "")
    assert {attempt.worker for attempt in record.attempts} == {f"{socket.gethostname()}:{os.getpid()}"}
    assert record.enqueued_at is not None
    assert record.finished_at is not None
    assert record.enqueued_at < record.attempts[1].started_at < record.finished_at < datetime.now(UTC)

    def read_without_tasks() -> JobRecord | None:
        with EchoMQ(server.url) as other:
            return other.history().get(job.job_id)

    assert await asyncio.to_thread(read_without_tasks) == record
    assert await app.ahistory().get(job.job_id, queues=["elsewhere"]) is None


async def test_attempts_survive_retrying_a_dead_job(app: EchoMQ, queue: str) -> None:
    errors = [KeyError("x")]

    @app.task(queue=queue, max_attempts=1)
    async def flaky() -> None:
        if errors:
            raise errors.pop()

    job = await flaky.aenqueue()
    async with running_worker(Worker(app, queue, options=fast_options())):
        with pytest.raises(JobFailedError):
            await job.aresult(WAIT_TIMEOUT_S)
        dead = found(await app.ahistory().get(job.job_id))
        assert (dead.state, dead.error_type, len(dead.attempts)) == (JobState.DEAD, "KeyError", 1)
        assert (await app.abulk().retry(f"queue:{queue} error:KeyError")).changed == 1
        await job.aresult(WAIT_TIMEOUT_S)
        assert found(await app.ahistory().get(job.job_id)).attempts[0] == dead.attempts[0]
    assert ((await job.astatus()).state, (await job.astatus()).attempts) == (JobState.COMPLETED, 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "kept"),
    [({}, 10), ({"history": False}, 0), ({"retention": {"*": {"history_jobs": 2}}}, 2)],
    ids=["on", "off", "full"],
)
async def test_lost_job_is_never_reported_as_completed(
    make_app: Any, server: RealServer, queue: str, options: dict[str, Any], kept: int
) -> None:
    app: EchoMQ = make_app(**options)

    @app.task
    def notify() -> None: ...

    evicted, removed, cancelled, *completed = [await notify.aenqueue() for _ in range(13)]
    server.execute("DEL", app.ajobs(queue).keys.job(evicted.job_id).decode())
    await app.ajobs(queue).remove(removed.job_id)
    await cancelled.acancel()
    await process(app, queue, completed=10)

    for job in completed:
        await job.aresult(WAIT_TIMEOUT_S)
        await asyncio.to_thread(job.result, WAIT_TIMEOUT_S)
        assert (await job.astatus()).state is JobState.COMPLETED
    with pytest.raises(JobCancelledError):
        await asyncio.to_thread(cancelled.result, WAIT_TIMEOUT_S)
    for job in (evicted, removed):
        with pytest.raises(ResultNotFoundError):
            await job.aresult(WAIT_TIMEOUT_S)
        with pytest.raises(ResultNotFoundError):
            await asyncio.to_thread(job.result, WAIT_TIMEOUT_S)
        assert (await job.astatus()).state is JobState.ABSENT
        assert await app.ahistory().get(job.job_id) is None
    assert len(await afind_jobs(app, f"queue:{queue} state:completed")) == kept


@pytest.mark.slow
async def test_lookup_stays_within_the_namespace(make_app: Any, queue: str) -> None:
    app: EchoMQ = make_app(namespace="shop")

    @app.task
    def notify() -> None: ...

    job = await notify.aenqueue()
    await process(app, queue, completed=1)
    assert found(await make_app(namespace="shop").ahistory().get(job.job_id)).queue == queue
    assert await make_app().ahistory().get(job.job_id) is None


async def test_history_stays_within_its_size_limit(make_app: Any, server: RealServer, queue: str) -> None:
    app: EchoMQ = make_app(retention={"*": {"history_bytes": 65_536}})

    @app.task
    async def store(text: str) -> None: ...

    for _ in range(60):
        await store.aenqueue("x" * 3000)
    await process(app, queue, completed=60)
    large = await store.aenqueue("x" * 9000)
    await process(app, queue, completed=61)
    newest, *others = await afind_jobs(app, f"queue:{queue} state:completed")
    assert (newest.job_id, newest.task, newest.arguments) == (large.job_id, store.name, None)
    assert 65_536 * 3 // 4 < sum(len(job.payload or b"") for job in others) <= 65_536


async def test_jobs_complete_and_are_recorded_on_a_full_server(server_arguments: tuple[str, ...]) -> None:
    with valkey_server(*server_arguments) as server:
        async with EchoMQ(server.url) as app:
            errors = [ValueError()]

            @app.task(backoff=0.001)
            async def flaky() -> None:
                server.execute("CONFIG", "SET", "maxmemory", "1")
                if errors:
                    raise errors.pop()

            job = await flaky.aenqueue()
            await process(app, "default", completed=1)
            assert len(found(await app.ahistory().get(job.job_id)).attempts) == 2


def test_history_confirms_completion_until_its_age_limit() -> None:
    app = EchoMQ(retention={"*": {"history_age": 3600}})

    @app.task
    def notify() -> None: ...

    with memory_app(app) as test:
        job = notify.enqueue()
        test.drain()
        test.enable_expiry()
        test.clock.advance(3599)
        job.result(0)
        asyncio.run(job.aresult(WAIT_TIMEOUT_S))
        assert job.status().state is JobState.COMPLETED
        test.clock.advance(1)
        assert app.history().get(job.job_id) is None
        with pytest.raises(ResultNotFoundError):
            job.result(0)


def test_result_is_none_if_only_the_producer_expects_one() -> None:
    app = EchoMQ()

    @app.task(name="notify")
    def notify() -> None: ...

    @EchoMQ().task(name="notify")
    def untyped() -> Any: ...

    with memory_app(app) as test:
        job = notify.enqueue()
        test.drain()
        assert replace(job, definition=untyped.definition).result(0) is None


def test_tasks_can_omit_their_arguments_or_stay_out_of_the_history() -> None:
    app = EchoMQ()

    @app.task(history="metadata")
    def login(password: str) -> str:
        return password

    @app.task(history=False)
    def ping() -> None: ...

    with memory_app(app) as test:
        login.options(headers={"token": "hunter2"}).enqueue("hunter2")
        unrecorded = ping.enqueue()
        test.drain()
        [record] = find_jobs(app, "state:completed")
        assert (record.task, record.arguments, len(record.attempts)) == (login.name, None, 1)
        assert "hunter2" not in repr(app.jobs("default")._router.run_on_only_shard(read_history, limit=100))
        unrecorded.result(0)


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
def test_arguments_keep_only_the_tags_of_registered_types(encoding: Literal["json", "msgpack"]) -> None:
    app = EchoMQ()
    app.register_type(Fraction, encode=str, decode=Fraction)

    @app.task(encoding=encoding)
    def split(owners: Any, part: Any) -> None: ...

    with memory_app(app):
        job = split.enqueue({1: UUID(int=1)}, Fraction(1, 3))
        arguments = found(app.history().get(job.job_id)).arguments
    assert arguments == {"owners": {1: UUID(int=1)}, "part": {"$echomq": "Fraction", "value": "1/3"}}


@pytest.mark.slow
def test_only_the_most_recent_failures_are_kept() -> None:
    app = EchoMQ()

    @app.task(max_attempts=30, backoff=1)
    def fail(random_bytes: int) -> None:
        raise ValueError(random.randbytes(random_bytes).hex())

    with memory_app(app) as test:
        repetitive, varied = fail.enqueue(0), fail.enqueue(1000)
        test.run_for(60, raise_errors=False)
        attempts = found(app.history().get(repetitive.job_id)).attempts
        assert [attempt.number for attempt in attempts] == list(range(6, 31))
        attempts = found(app.history().get(varied.job_id)).attempts
        assert 5 < len(attempts) < 25
        assert attempts[-1].number == 30


async def test_pages_of_completed_jobs_neither_skip_nor_repeat(app: EchoMQ, queue: str) -> None:
    @app.task(queue=queue)
    async def noop() -> None: ...

    jobs = [await noop.options(lane=f"t{number % 2}").aenqueue() for number in range(40)]
    await process(app, queue, completed=40)
    inspector, wanted = app.ainspector(), f"queue:{queue} state:completed lane:t0"
    page = await inspector.jobs(wanted, limit=3)
    await noop.options(lane="t0").aenqueue()
    await process(app, queue, completed=41)
    listed = list(page.jobs)
    while page.cursor is not None:
        page = await inspector.jobs(wanted, limit=3, cursor=page.cursor)
        listed += page.jobs
    assert sorted(job.record.job_id for job in listed) == [job.job_id for job in jobs[::2]]


@pytest.mark.slow
def test_dead_jobs_are_listed_and_retried_by_task_lane_error_and_age() -> None:
    app = EchoMQ()

    @app.task(name="charge", max_attempts=1)
    def charge() -> None:
        raise PaymentError

    @app.task(name="ship")
    def ship(reason: str) -> None:
        raise Fail(reason)

    with memory_app(app) as test:
        old = [charge.options(lane="acme").enqueue().job_id for _ in range(130)]
        test.drain(raise_errors=False)
        test.clock.advance(3600)
        new = charge.enqueue().job_id
        shipped, cancelled, expired = (ship.enqueue(text).job_id for text in ("no stock", "cancelled: x", "expired: x"))
        test.drain(raise_errors=False)
        bulk = app.bulk()

        def dead(cursor: str | None = None, **conditions: Any) -> list[object]:
            wanted = JobFilter(states=["dead"], **conditions)
            return [job.job_id for job in find_jobs(app, wanted, cursor=cursor, newest_first=False)]

        assert dead(task="ship") == [shipped, cancelled, expired]
        assert dead(lane="acme") == dead(min_age=60) == old
        assert dead(error="PaymentError", max_age=60) == [new]
        assert (
            dead(cursor=app.inspector().jobs("state:dead", limit=120, newest_first=False).cursor, lane="acme")
            == old[120:]
        )
        assert bulk.retry("state:dead", dry_run=True).selected == 134
        assert bulk.retry("task:charge", limit=110).changed == 110
        assert bulk.retry("task:ship").changed == 3  # The text of an error neither cancels nor expires a job.
        assert dead() == [*old[110:], new]


@pytest.mark.parametrize("lane", [0, 7, UUID(int=1)])
def test_lane_filter_accepts_the_value_that_the_job_was_enqueued_with(lane: int | UUID) -> None:
    app = EchoMQ()

    @app.task
    def notify() -> None: ...

    with memory_app(app) as test:
        job = notify.options(lane=lane).enqueue()
        notify.options(lane="other").enqueue()
        test.drain()
        assert [record.job_id for record in find_jobs(app, JobFilter(lane=lane))] == [job.job_id]


@pytest.mark.parametrize("limits", [{"history_jobs": 0}, {"history_age": 0}, {"history_bytes": 1000}], ids=str)
def test_invalid_limits_are_rejected(limits: Any) -> None:
    with pytest.raises(InvalidOptionError):
        EchoMQ(retention={"*": limits})
