"""A durable step is only recorded together with its jobs and its writes."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from echomq import Context, Depends, JobHandle, Worker
from echomq.testing import memory_app
from tests.integration.features.transactions.shop import Order, Shop, with_async_driver
from tests.support.workers import WAIT_TIMEOUT_S, running_worker

pytestmark = with_async_driver

Body = Callable[[Context, Session], object]


def enqueue_with_session(shop: Shop, body: Body) -> JobHandle[None]:
    def get_session() -> Iterator[Session]:
        with shop.transaction() as session:
            yield session

    @shop.app.task(max_attempts=1)
    def fulfil(ctx: Context, session: Session = Depends(get_session)) -> None:
        session.get(Order, 1)
        body(ctx, session)
        ctx.sleep("nap", 60)

    return fulfil.enqueue()


def count_orders(shop: Shop) -> int:
    with shop.transaction() as session:
        return len(session.scalars(sa.select(Order)).all())


def test_job_of_a_step_does_not_wait_for_a_transaction_around_it(shop: Shop) -> None:
    with memory_app(shop.app) as jobs:
        enqueue_with_session(shop, lambda ctx, _: ctx.step("email", shop.ship.enqueue, 1))
        assert [attempt.task for attempt in jobs.run_for(60)].count("ship") == 1


async def test_work_of_a_step_keeps_its_lane_through_the_outbox(shop: Shop) -> None:
    def start() -> None:
        with shop.crashing_transaction() as session:
            session.add(Order(id=1))
            shop.ship.enqueue(1)
            shop.ship.node(2).enqueue()

    @shop.app.task(queue="parents")
    def fulfil(ctx: Context) -> None:
        ctx.step("start", start)

    async with shop.app:
        async with running_worker(Worker(shop.app, "parents")):
            await (await fulfil.options(lane="acme").aenqueue()).aresult(timeout=WAIT_TIMEOUT_S)
        await asyncio.to_thread(shop.relay)
        assert await shop.app.alanes("default").depth("acme") == 2


async def test_job_of_an_async_step_does_not_wait_either(shop: Shop, async_engine: AsyncEngine) -> None:
    async def get_session() -> AsyncIterator[AsyncSession]:
        async with AsyncSession(async_engine) as session, session.begin():
            yield session

    @shop.app.task
    async def fulfil(ctx: Context, session: AsyncSession = Depends(get_session)) -> None:
        await ctx.astep("email", shop.ship.aenqueue, 1)
        await ctx.asleep("nap", 60)
        await ctx.astep("write", session.add, Order(id=1))

    with memory_app(shop.app) as jobs:
        job = await fulfil.aenqueue()
        assert [attempt.task for attempt in await jobs.arun_for(60)].count("ship") == 1
        assert "'write'" in ((await job.astatus()).error or "")


def test_step_commits_a_transaction_of_its_own_with_its_job(shop: Shop) -> None:
    def place(ctx: Context) -> None:
        with shop.transaction() as session:
            shop.ship.enqueue(1)
            session.add(Order(id=1))
            if ctx.retries == 0:
                raise ConnectionError

    with memory_app(shop.app) as jobs:
        enqueue_with_session(shop, lambda ctx, _: ctx.options(max_attempts=2, backoff=0).step("place", place, ctx))
        tasks = [attempt.task for attempt in jobs.run_for(60, raise_errors=False)]
    assert (tasks.count("ship"), count_orders(shop)) == (1, 1)


INSERT = sa.insert(Order).values(id=1)
UNCOMMITTED: dict[str, Body] = {
    "pending object": lambda ctx, session: ctx.step("a", session.add, Order(id=1)),
    "statement": lambda ctx, session: ctx.step("a", lambda: bool(session.execute(INSERT))),
    "before the step": lambda ctx, session: [session.execute(INSERT), ctx.step("a", pytest.fail)],
    "item": lambda ctx, session: [session.execute(INSERT) for _ in ctx.iterate("a", [1])],
    "checkpoint": lambda ctx, session: [session.execute(INSERT), ctx.checkpoint(1)],
}


@pytest.mark.parametrize("write", UNCOMMITTED)
def test_nothing_is_recorded_while_writes_are_uncommitted(shop: Shop, write: str) -> None:
    with memory_app(shop.app) as jobs:
        job = enqueue_with_session(shop, UNCOMMITTED[write])
        jobs.drain()
        status = job.status()
    assert (status.state, count_orders(shop)) == ("dead", 0)
    assert {step.kind for step in status.journal.steps} <= {"cursor"}
