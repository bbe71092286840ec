"""A drain skips idle queues and reuses the setup of earlier drains, but sees whatever has changed since."""

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from datetime import timedelta
from itertools import count
from typing import Annotated

import pytest

from echomq import Context, Depends, EchoMQ, Limit, WorkerOptions
from echomq.errors import InvalidTaskError
from echomq.protocol.call import Call, Reply
from echomq.testing import AttemptOutcome, MemoryApp, memory_app
from echomq.testing.server.memory import MemoryServer


@pytest.fixture
def test() -> Iterator[MemoryApp]:
    with memory_app(EchoMQ()) as test:
        yield test


class Pool:
    """All instances are equal."""

    def __init__(self, number: int) -> None:
        self.number = number

    def __eq__(self, other: object) -> bool:
        return True

    def __hash__(self) -> int:
        return 0


def noop(number: int = 0) -> None: ...


def test_idle_queue_is_only_asked_again_after_a_change(test: MemoryApp, monkeypatch: pytest.MonkeyPatch) -> None:
    busy, idle = (test.app.task(name=name, queue=name)(noop) for name in ("busy", "idle"))
    test.drain()
    keys: set[bytes] = set()
    reply = MemoryServer.reply

    def record(server: MemoryServer, call: Call[object]) -> Reply:
        keys.update(call.keys)
        return reply(server, call)

    monkeypatch.setattr(MemoryServer, "reply", record)
    busy.enqueue_many([(), ()])
    assert len(test.drain()) == 2
    assert not any(b"{idle}" in key for key in keys)
    idle.enqueue()
    assert len(test.drain()) == 1


def test_idle_queue_gets_its_turn_as_soon_as_it_has_a_job(test: MemoryApp) -> None:
    follow_up = test.app.task(name="follow_up", queue="a")(noop)

    @test.app.task(name="first", queue="b")
    def first() -> None:
        follow_up.enqueue()

    first.enqueue_many([(), ()])
    assert [attempt.task for attempt in test.drain()] == ["first", "follow_up"] * 2


def test_job_that_becomes_due_during_a_drain_runs_by_its_priority(test: MemoryApp) -> None:
    urgent = test.app.task(name="urgent")(noop)

    @test.app.task(name="slow")
    def slow() -> None:
        test.clock.advance(60)

    urgent.options(delay=30, priority=5).enqueue()
    slow.enqueue_many([(), ()])
    assert [attempt.task for attempt in test.drain()] == ["slow", "urgent", "slow"]


def test_drain_sees_a_resumed_queue(test: MemoryApp) -> None:
    test.app.task(name="noop")(noop).enqueue()
    test.app.jobs("default").pause()
    assert not test.drain()
    test.app.jobs("default").resume()
    assert len(test.drain()) == 1


def test_drain_sees_that_eager_mode_has_lifted_a_rate_limit() -> None:
    app = EchoMQ()
    app.limits("default", rate="1/h")
    task = app.task(name="noop")(noop)
    with memory_app(app) as test:
        task.enqueue_many([(), ()])
        assert (len(test.drain()), len(test.drain())) == (1, 0)
        test.eager = True
        assert len(test.drain()) == 1


def test_ordered_job_runs_when_a_task_has_cancelled_the_job_ahead(test: MemoryApp) -> None:
    ordered = test.app.task(name="ordered", limit=Limit(ordered=True))(noop)

    @test.app.task(name="replace")
    def replace() -> None:
        first, _ = ordered.enqueue_many([(1,), (2,)])
        first.cancel()

    replace.enqueue()
    assert [attempt.outcome for attempt in test.drain().for_task(ordered)] == [AttemptOutcome.COMPLETED]


def test_later_drain_sees_new_tasks_and_schedules(test: MemoryApp) -> None:
    early = test.app.task(name="early")(noop)
    test.drain()
    test.app.task(name="late")(noop).enqueue()
    assert len(test.drain()) == 1
    test.app.every(timedelta(hours=1))(early)
    assert len(test.run_for(timedelta(hours=2))) == 2


def test_run_for_restores_a_declared_schedule_that_was_removed(test: MemoryApp) -> None:
    test.app.every(timedelta(hours=1), name="hourly")(test.app.task(name="tick", queue="ticks")(noop))
    test.drain()
    test.app.schedules("ticks").remove("hourly")
    assert len(test.run_for(timedelta(hours=2))) == 2


def test_every_drain_refuses_a_missing_dependency(test: MemoryApp) -> None:
    test.drain()

    @test.app.task(name="invalid")
    def invalid(pool: Pool = Depends(Pool)) -> None: ...

    for _ in range(2):
        with pytest.raises(InvalidTaskError):
            test.drain()


def test_later_drain_sees_a_changed_override(test: MemoryApp) -> None:
    def get_name() -> str:
        return "real"

    @test.app.task(name="read")
    def read(name: Annotated[str, Depends(get_name)] = "") -> str:
        return name

    test.eager = True
    assert read.enqueue().result() == "real"
    for name in ("first", "second"):
        test.dependency_overrides[get_name] = name.lower
        assert read.enqueue().result() == name
    test.dependency_overrides.clear()
    assert read.enqueue().result() == "real"


def test_each_drain_injects_its_own_resource_and_none_outlives_the_test() -> None:
    app, numbers = EchoMQ(), count()
    pools: list[weakref.ref[Pool]] = []

    @app.lifespan
    @asynccontextmanager
    async def open_pool() -> AsyncIterator[Pool]:
        pools.append(weakref.ref(pool := Pool(next(numbers))))
        yield pool

    @app.task(name="read")
    def read(pool: Pool = Depends(Pool)) -> int:
        return pool.number

    with memory_app(app) as test:
        for number in range(2):
            job = read.enqueue()
            test.drain()
            assert job.result(timeout=1) == number
    gc.collect()
    assert [pool() for pool in pools] == [None, None]


async def test_cancellation_reaches_the_first_job_of_a_queue(test: MemoryApp) -> None:
    @test.app.task(name="give_up")
    async def give_up(ctx: Context) -> None:
        await test.app.ajobs("default").cancel(ctx.job_id)
        await asyncio.Event().wait()

    await give_up.aenqueue()
    async with asyncio.timeout(60):
        assert (await test.adrain()).outcomes == {AttemptOutcome.CANCELLED: 1}


@pytest.mark.parametrize("turns", [0, 3, 100])
async def test_free_slot_runs_the_job_that_a_task_waits_for(test: MemoryApp, turns: int) -> None:
    child = test.app.task(name="child")(noop)

    @test.app.task(name="parent")
    async def parent() -> None:
        for _ in range(turns):
            await asyncio.sleep(0)
        await (await child.aenqueue()).aresult(timeout=60)

    await parent.aenqueue()
    report = await test.adrain(options=WorkerOptions(concurrency=2))
    assert [attempt.task for attempt in report] == ["child", "parent"]
