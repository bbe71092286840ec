"""The test helpers behave the same in memory and on a real server."""

import asyncio
from collections.abc import AsyncIterator, Iterator

import pytest

from echomq import Context, EchoMQ
from echomq.engine.tasks.status import JobEvent
from echomq.protocol.ids import JobId
from echomq.testing import AppUnderTest, memory_app, server_app
from echomq.worker import WorkerOptions
from tests.support.servers import RealServer

app = EchoMQ("unix:///nowhere/at/all.sock")
QUEUE = "parity"


@app.task(name="flaky", queue=QUEUE, max_attempts=2, backoff=0)
async def flaky(ctx: Context, word: str) -> str:
    await ctx.aprogress(0.5, word)
    await ctx.alog(f"attempt {ctx.attempt}")
    if ctx.attempt == 1:
        raise LookupError(word)
    return word.upper()


@app.task(name="double", queue=QUEUE)
def double(number: int) -> int:
    return 2 * number


@app.task(name="count", queue=QUEUE)
async def count(upto: int) -> AsyncIterator[int]:
    for number in range(upto):
        yield number


@app.task(queue=QUEUE)
async def delegate(number: int) -> int:
    return await (await double.aenqueue(number)).aresult(timeout=30)


@pytest.fixture(params=["memory", "server"])
def test(request: pytest.FixtureRequest) -> Iterator[AppUnderTest]:
    if request.param == "memory":
        with memory_app(app) as test:
            yield test
        return
    server: RealServer = request.getfixturevalue("real_server")
    with server_app(server.url, app) as test:
        try:
            yield test
        finally:
            test.app.jobs(QUEUE).pause()
            test.app.jobs(QUEUE).obliterate(force=True)


def test_sync_workflow(test: AppUnderTest) -> None:
    handles = [flaky.options(lane="acme").enqueue("hello"), flaky.options(lane="bolt").enqueue("you")]
    number = double.enqueue(4)
    count.enqueue(3)
    assert len(test.enqueued()) == 4
    test.assert_enqueued_once(flaky.options(lane="acme"), "hello")

    report = test.drain(raise_errors=False)
    assert {
        task.name: [str(attempt.outcome) for attempt in report.for_task(task)] for task in (flaky, double, count)
    } == {
        "flaky": ["retried", "retried", "completed", "completed"],
        "double": ["completed"],
        "count": ["completed"],
    }
    assert [handle.result(timeout=5) for handle in handles] == ["HELLO", "YOU"]
    assert number.result(timeout=5) == 8
    assert str(number.status()) == "completed on attempt 1"
    assert test.enqueued() == []


async def test_job_can_wait_for_another_job(test: AppUnderTest) -> None:
    handle = await delegate.aenqueue(21)
    await test.adrain(options=WorkerOptions(concurrency=2))
    assert await handle.aresult(timeout=5) == 42


async def test_event_stream(test: AppUnderTest) -> None:
    handle = await flaky.aenqueue("hello")
    events: list[JobEvent] = []
    started = asyncio.Event()

    async def collect() -> None:
        async for event in handle.aevents():
            events.append(event)
            started.set()

    collector = asyncio.create_task(collect())
    await started.wait()
    await test.adrain(raise_errors=False)
    await collector
    event_types = [type(event).__name__ for event in events]
    assert event_types[0] == event_types[-1] == "JobChanged"
    assert "JobProgressed" in event_types


def test_status_of_missing_job(test: AppUnderTest) -> None:
    handle = double.handle(JobId.parse("JOB0SVsEr2G3Qf"))
    assert str(handle.status()).startswith("not found")
