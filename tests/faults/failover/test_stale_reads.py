"""A worker claims jobs on the new primary, while the connection for its reads is still with the old one."""

import asyncio

import pytest

from echomq import Context, EchoMQ, Worker
from echomq.app import state_of
from echomq.workflows import chain, group
from tests.support.failover import FailoverPair
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker

pytestmark = pytest.mark.slow


async def test_job_reads_its_steps_and_inputs_from_the_new_primary(pair: FailoverPair) -> None:
    calls = list[str]()
    async with EchoMQ(pair.url, durability="replicated") as app, EchoMQ(pair.primary.url) as old:

        @app.task(name="part")
        async def part(number: int) -> int:
            return number

        @app.task(name="total")
        async def total(numbers: list[int]) -> int:
            return sum(numbers)

        @app.task(name="report", max_attempts=1)
        async def report(ctx: Context) -> int:
            await ctx.astep("charge", lambda: calls.append("charge"))
            return await ctx.await_for("parts", chain(group(part.node(1), part.node(2)), total.node()))

        await state_of(app).session.aio.command("PING")  # Only the connection for reads exists so far.
        await asyncio.to_thread(pair.detach)
        await asyncio.to_thread(pair.promote, keeps_connections=True)
        job = await report.aenqueue()
        async with running_worker(Worker(app, options=fast_options())), EchoMQ(pair.url) as new:
            assert await new.task_by_name("report").handle(job.job_id).aresult(WAIT_TIMEOUT_S) == 3
        assert (await old.ajobs("default").counts())["completed"] == 0
    assert calls == ["charge"]
