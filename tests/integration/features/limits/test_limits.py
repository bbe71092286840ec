"""Rate limits and `RateLimited` with real workers.

A busy machine can only delay jobs, so these tests assert on order and on upper bounds. `bench/rate_limit.py` measures
how much of a rate is reached.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from echomq import EchoMQ, Rate, RateLimited, Task, Worker, WorkerOptions
from echomq.app import state_of
from echomq.engine.worker.execution.invoke import Invoker
from echomq.engine.worker.execution.prepare import JobPreparer
from echomq.engine.worker.job import ActiveJob
from echomq.wiring import declarations
from tests.faults.worker import task_samples
from tests.integration.engine.worker.helpers import enqueue, poll_until
from tests.support.servers import RealServer
from tests.support.workers import WAIT_TIMEOUT_S, eventually, running_worker, wait_for_counts


def without_polling(concurrency: int = 4) -> WorkerOptions:
    """Return options under which a missed wake-up makes the test time out."""
    hour = 3600
    return WorkerOptions(concurrency=concurrency, poll_interval=hour, maintenance_interval=hour, lease=2 * hour)


def define(app: EchoMQ, queue: str, on_start: Callable[[str], object]) -> Task[[str], None]:
    @app.task(name="record", queue=queue, max_attempts=1)
    async def record(name: str) -> None:
        on_start(name)

    return record


async def server_ms(app: EchoMQ, queue: str) -> float:
    return (await app.ainspector().queue_info(queue)).now.timestamp() * 1000


@pytest.mark.slow
@pytest.mark.parametrize("lane", [None, "acme"])
async def test_ten_workers_never_exceed_a_rate(server: RealServer, app: EchoMQ, queue: str, lane: str | None) -> None:
    rate, count = Rate(200, burst=5), 100
    starts: list[float] = []

    async def record() -> None:
        starts.append(await server_ms(app, queue))

    task = app.task(name="record", queue=queue)(record)
    await task.options(lane=lane).aenqueue_many([()] * count)  # Before any limit is stored.
    before_ms = await server_ms(app, queue)
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(10):
            own = await stack.enter_async_context(EchoMQ(server.url))
            own.task(name="record", queue=queue)(record)
            own.limits(queue, rate=None if lane else rate, lane_rate=rate if lane else None)
            await stack.enter_async_context(running_worker(Worker(own, queue, options=without_polling())))
        await wait_for_counts(app.ajobs(queue), completed=count)
    assert len(starts) == count
    for number, at_ms in enumerate(sorted(starts), 1):
        assert number <= 5 + (at_ms - before_ms + 1) * rate.count / 1000


@pytest.mark.slow
@pytest.mark.parametrize("lane", [None, "acme"])
async def test_jobs_that_waited_in_the_worker_do_not_start_together(
    app: EchoMQ, queue: str, lane: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    starts: list[float] = []
    record = define(app, queue, lambda _: starts.append(time.time()))
    rate, period_s, count = "1/40ms burst 1", 0.04, 5
    app.limits(queue, rate=None if lane else rate, lane_rate=rate if lane else None)
    may_start, prepare = asyncio.Event(), JobPreparer.prepare

    async def prepare_slowly(preparer: JobPreparer, job: ActiveJob, **options: Any) -> Invoker:
        await may_start.wait()
        return await prepare(preparer, job, **options)

    monkeypatch.setattr(JobPreparer, "try_prepare", lambda *_: None)
    monkeypatch.setattr(JobPreparer, "prepare", prepare_slowly)
    await record.options(lane=lane).aenqueue_many([("",)] * count)
    worker = Worker(app, queue, options=without_polling(count))
    async with running_worker(worker):
        await poll_until(lambda: worker.stats.claimed == count)
        await asyncio.sleep(0.06)  # The token of the last claim expires too.
        opened_at = time.time()
        may_start.set()
        await wait_for_counts(app.ajobs(queue), completed=count)
    for number, at in enumerate(starts):
        assert number <= (at - opened_at + 0.005) / period_s


@pytest.mark.parametrize("lane", [None, "acme"])
async def test_fetch_does_not_overtake_the_acks_that_free_a_concurrency_limit(
    app: EchoMQ, queue: str, lane: str | None
) -> None:
    may_finish = asyncio.Event()

    @app.task(queue=queue)
    async def run(*, is_long: bool) -> None:
        if is_long:  # While it runs, the acks of the others wait for the batch window.
            await may_finish.wait()

    app.limits(queue, concurrency=None if lane else 2, lane_concurrency=2 if lane else None)
    for number in range(6):
        await run.options(lane=lane).aenqueue(is_long=number == 0)
    async with running_worker(Worker(app, queue, options=replace(without_polling(2), batch_window=600))):
        await wait_for_counts(app.ajobs(queue), completed=5)
        may_finish.set()


async def test_limited_and_returned_jobs_keep_their_priority_and_place(app: EchoMQ, queue: str) -> None:
    started: list[str] = []

    def on_start(name: str) -> None:
        started.append(name)
        if name.endswith("1") and started.count(name) == 1:
            raise RateLimited(0.02)

    record = define(app, queue, on_start)
    app.limits(queue, rate="200/s burst 1")
    for priority in (1, 2, 3, 4):
        await record.options(priority=priority).aenqueue_many([(f"{priority}.{index}",) for index in range(4)])
    async with running_worker(Worker(app, queue, options=without_polling(1))):
        await wait_for_counts(app.ajobs(queue), completed=16)
    assert started == [f"{priority}.{index}" for priority in (4, 3, 2, 1) for index in (0, 1, 1, 2, 3)]


async def test_worker_wakes_for_the_earlier_of_a_rate_and_a_delayed_job(app: EchoMQ, queue: str) -> None:
    started: list[str] = []
    record = define(app, queue, started.append)
    app.limits(queue, rate="1/50ms", lanes={"slow": {"rate": "1/h"}})
    await record.options(delay=1800).aenqueue("late")
    await record.options(lane="slow").aenqueue_many([("slow",)] * 2)
    await record.aenqueue_many([("flat",)] * 4)
    async with running_worker(Worker(app, queue, options=without_polling())):
        await wait_for_counts(app.ajobs(queue), completed=5)
        await record.options(delay=0.1).aenqueue("soon")
        await wait_for_counts(app.ajobs(queue), completed=6)
    assert sorted(started) == [*["flat"] * 4, "slow", "soon"]


@pytest.mark.slow
async def test_limited_lane_is_skipped_without_polling(app: EchoMQ, queue: str) -> None:
    started: list[str] = []
    record = define(app, queue, started.append)
    app.limits(queue, lane_rate="1/h")
    await record.options(lane="a").aenqueue_many([("a",)] * 10_000)
    worker = Worker(app, queue, options=without_polling())
    async with running_worker(worker):
        await wait_for_counts(app.ajobs(queue), completed=1)
        await record.options(lane="b").aenqueue("b")
        await wait_for_counts(app.ajobs(queue), completed=2)
        assert (started, worker.stats.claimed) == (["a", "b"], 2)
        assert worker.stats.spurious_wakeups <= 2

        await app.alanes(queue).set_limits("a", rate="1/h burst 4")  # Wakes the worker. One token is used up.
        await wait_for_counts(app.ajobs(queue), completed=5)
    assert worker.stats.claimed == 5


@pytest.mark.parametrize("lane", [None, "acme"])
async def test_rate_limited_stops_the_following_jobs_until_resumed(app: EchoMQ, queue: str, lane: str | None) -> None:
    started: list[str] = []

    @app.task(queue=queue, max_attempts=1, retry_strategy=lambda *_: RateLimited("3600"))
    def call(name: str) -> None:
        started.append(name)
        if len(started) == 1:
            raise ConnectionError

    first, *_ = await call.options(lane=lane).aenqueue_many([("a",), ("b",), ("c",)])
    worker = Worker(app, queue, options=without_polling(1))
    async with running_worker(worker):
        await poll_until(lambda: worker.stats.deferred == 1)
        assert (await first.astatus()).reasons[0].code == ("lane_timed_pause" if lane else "queue_timed_pause")
        await (app.alanes(queue).resume(lane) if lane else app.ajobs(queue).resume())
        await wait_for_counts(app.ajobs(queue), completed=3)
    assert started == ["a", "a", "b", "c"]


@pytest.mark.slow
@pytest.mark.sample(1)
async def test_process_task_can_raise_rate_limited(app: EchoMQ, queue: str) -> None:
    task_samples.register_tasks(app)
    await enqueue(app, queue, task_samples.cpu_task, "limited")
    worker = Worker(app, queue, options=WorkerOptions(process_pool_size=1))
    async with running_worker(worker):
        await poll_until(lambda: worker.stats.deferred == 1)
        assert (await app.ajobs(queue).get_limits()).paused_until_ms is not None
        await app.ajobs(queue).resume()
        await poll_until(lambda: worker.stats.deferred == 2)
    assert (await app.ajobs(queue).get_limits()).paused_until_ms is None  # It has reached `max_pauses`.


async def test_worker_restores_limits_that_the_server_has_lost(
    server: RealServer, app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(declarations, "_INTERVAL_MS", 20)
    record = define(app, queue, str)
    app.limits(queue, concurrency=3)

    async def is_stored() -> bool:
        return (await app.ajobs(queue).get_limits()).concurrency == 3

    async with running_worker(Worker(app, queue, options=without_polling())):
        await (await record.aenqueue("")).aresult(WAIT_TIMEOUT_S)
        server.execute("DEL", app.ajobs(queue).keys.meta.decode())
        await eventually(is_stored)


async def test_worker_without_a_declaration_keeps_the_limits_and_warns(
    server: RealServer, app: EchoMQ, queue: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with EchoMQ(server.url) as previous:
        previous.limits(queue, rate="5/s")
        await state_of(previous).backend.aio.limits.store(queue)
    define(app, queue, str)
    with caplog.at_level(logging.WARNING, "echomq"):
        async with running_worker(Worker(app, queue, options=without_polling())):
            await poll_until(lambda: f"app.limits({queue!r})" in caplog.text)
    assert (await app.ajobs(queue).get_limits()).rate == Rate(5)
