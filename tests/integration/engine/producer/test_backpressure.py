"""Enqueueing against backlog limits: errors, waiting and bulk calls."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from echomq import EchoMQ, PartialEnqueueError, Task, Worker
from echomq._utils.errors import WrongTypeError
from echomq.errors import InvalidOptionError, QueueFullError
from echomq.testing import memory_app
from tests.support.servers import RealServer
from tests.support.subprocesses import wait_until


def define(app: EchoMQ, queue: str) -> Task[[int], int]:
    @app.task(queue=queue, name="double")
    async def double(number: int) -> int:
        return 2 * number

    return double


async def test_enqueue_raises_when_full(app: EchoMQ, queue: str) -> None:
    double = define(app, queue)
    app.jobs(queue).set_limits(max_backlog=2)
    app.jobs(queue).set_limits(lane_max_backlog=1)
    await double.options(lane=7).aenqueue(1)
    with pytest.raises(QueueFullError) as raised:
        await double.options(lane=7).aenqueue(2)
    assert (raised.value.queue, raised.value.lane, raised.value.max_backlog) == (queue, "7", 1)
    double.enqueue(3)
    for task in (double, double.options(delay=60), double.options(wait_for_capacity=0.05)):
        with pytest.raises(QueueFullError):
            task.enqueue(4)
        with pytest.raises(QueueFullError):
            await task.aenqueue_many([(4,), (5,)])


def test_concurrent_producers_never_exceed_the_limit(app: EchoMQ, queue: str) -> None:
    double = define(app, queue)
    app.jobs(queue).set_limits(max_backlog=100)

    def is_admitted(number: int) -> bool:
        try:
            double.options(lane=number % 40).enqueue(number)
        except QueueFullError:
            return False
        return True

    with ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(is_admitted, range(200))) == 100


@pytest.mark.parametrize("wait", [None, 0.05])
def test_enqueue_many_reports_the_jobs_that_do_not_fit(app: EchoMQ, queue: str, wait: float | None) -> None:
    double = define(app, queue).options(wait_for_capacity=wait)
    app.jobs(queue).set_limits(max_backlog=3)
    with pytest.raises(PartialEnqueueError) as raised:
        double.enqueue_many([(number,) for number in range(5)])
    assert isinstance(raised.value.cause, QueueFullError)
    assert [handle is not None for handle in raised.value.results] == [True, True, True, False, False]
    assert [message.arguments for message in raised.value.remaining] == [double.message(n).arguments for n in (3, 4)]
    app.jobs(queue).set_limits(max_backlog=5)
    assert [handle.is_new for handle in double.enqueue_many(raised.value.remaining)] == [True, True]


def test_full_lane_does_not_hold_back_later_batches(app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("echomq.engine.producer.bulk_sync.PIPELINE_SIZE", 1)
    double = define(app, queue)
    app.jobs(queue).set_limits(lane_max_backlog=1)
    messages = [double.options(lane="big").message(1)] * 1500 + [double.options(lane="small").message(2)]
    with pytest.raises(PartialEnqueueError) as raised:
        double.enqueue_many(messages)
    assert [index for index, handle in enumerate(raised.value.results) if handle is not None] == [0, 1500]


def test_full_queue_does_not_hold_back_other_queues_or_delayed_jobs(app: EchoMQ, queue: str) -> None:
    double = define(app, queue)
    app.jobs(queue).set_limits(max_backlog=1)
    double.enqueue(0)
    elsewhere = double.options(queue=f"{queue}-other")
    messages = [double.message(1), elsewhere.message(2), elsewhere.options(delay=60).message(3)]
    with pytest.raises(PartialEnqueueError) as raised:
        double.enqueue_many(messages)
    assert [handle is not None for handle in raised.value.results] == [False, True, True]


def test_unique_job_is_a_duplicate_even_if_full(app: EchoMQ, queue: str) -> None:
    double = define(app, queue).options(wait_for_capacity=0.02)
    app.jobs(queue).set_limits(max_backlog=1)
    first = double.options(unique_key="a").enqueue(1)
    assert double.options(unique_key="a").enqueue(1).job_id == first.job_id
    with pytest.raises(QueueFullError):
        double.options(unique_key="b").enqueue(1)


@pytest.mark.slow
async def test_waiting_producers_proceed_at_the_pace_of_the_worker(app: EchoMQ, queue: str) -> None:
    double = define(app, queue).options(wait_for_capacity=120)
    app.jobs(queue).set_limits(max_backlog=10)
    await double.aenqueue_many([(0,)] * 10)
    single = asyncio.create_task(double.aenqueue(21))
    bulk = asyncio.create_task(double.aenqueue_many([(number,) for number in range(60)]))
    in_thread = asyncio.create_task(asyncio.to_thread(double.enqueue, 4))
    assert not (await asyncio.wait([single, bulk, in_thread], timeout=0.1))[0]
    async with Worker(app, queues=[queue]):
        handles = [await single, await in_thread, *await bulk]
        assert [await handle.aresult(60) for handle in handles] == [42, 8, *range(0, 120, 2)]


async def test_waiting_for_a_stuck_lane_does_not_starve_another(app: EchoMQ, queue: str) -> None:
    double = define(app, queue).options(wait_for_capacity=120)
    app.jobs(queue).set_limits(lane_max_backlog=2)
    await app.alanes(queue).pause("stuck")
    messages = [double.options(lane=lane).message(1) for lane in ["stuck"] * 50 + ["free"] * 10]
    bulk = asyncio.create_task(double.aenqueue_many(messages))
    async with Worker(app, queues=[queue]):
        await asyncio.to_thread(wait_until, lambda: app.jobs(queue).metrics("completed").count == 10)
    assert not bulk.done()
    bulk.cancel()


async def test_other_errors_end_the_wait(app: EchoMQ, queue: str, server: RealServer) -> None:
    double = define(app, queue).options(wait_for_capacity=120)
    app.jobs(queue).set_limits(max_backlog=1)
    bulk = asyncio.create_task(double.options(lane="a").aenqueue_many([(1,), (2,)]))
    await asyncio.to_thread(wait_until, lambda: app.lanes(queue).depth("a"))
    server.execute("SET", app.ajobs(queue).keys.lane("a").decode(), "x")
    with pytest.raises(PartialEnqueueError) as raised:
        await bulk
    assert isinstance(raised.value.cause, WrongTypeError)
    assert len(raised.value.remaining) == 1


def test_limit_is_divided_among_shards(server: RealServer, queue: str) -> None:
    with EchoMQ(server.url, shards={queue: 3}) as app:
        app.limits(queue, max_backlog=10)
        with pytest.raises(PartialEnqueueError) as raised:
            define(app, queue).enqueue_many([(number,) for number in range(200)])
        assert len(raised.value.remaining) == 190


@pytest.mark.slow
def test_wait_takes_no_real_time_in_memory() -> None:
    app = EchoMQ()
    double = define(app, "q").options(wait_for_capacity=300)
    with memory_app(app) as memory:
        app.jobs("q").set_limits(max_backlog=1)
        double.enqueue(1)
        with pytest.raises(QueueFullError):
            double.enqueue(2)
        memory.assert_enqueued_once(double)
        memory.drain()
        double.enqueue(2)


@pytest.mark.parametrize("value", [-1, "30", True])
def test_rejects_invalid_wait(value: Any) -> None:
    with pytest.raises(InvalidOptionError):
        define(EchoMQ(), "q").options(wait_for_capacity=value)
