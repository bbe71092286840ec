"""Concurrent branches run until each of them waits, and the earliest wait wakes the job."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from echomq import Context, JobState
from echomq.client.records.tasks import branches
from echomq.testing import MemoryApp
from tests.support.durable import DAY, Service, each_join, enqueue, in_task_group


@pytest.mark.slow
@each_join
def test_reminder_is_sent_while_another_branch_waits_for_a_signal(jobs: MemoryApp, join: Any) -> None:
    service = Service(remind=1)

    async def program(ctx: Context) -> None:
        async def remind() -> None:
            await asyncio.sleep(0.02)  # I/O outside a step.
            await service.step(ctx, "request")
            await ctx.asleep("patience", 600)
            await service.step(ctx, "remind")

        await join(ctx.await_for_signal("approved", timeout=DAY), remind())

    job = enqueue(jobs, program, max_attempts=2, backoff=60)
    jobs.run_for(659, raise_errors=False)
    assert (service.done, job.status().awaited_signals) == (["request"], ("approved",))
    jobs.run_for(1)
    assert service.done == ["request", "remind"]
    job.signal("approved")
    jobs.drain()
    assert job.status().state is JobState.COMPLETED


@pytest.mark.slow
def test_thread_continues_while_another_waits(jobs: MemoryApp) -> None:
    service = Service()

    def body(ctx: Context) -> None:
        with ThreadPoolExecutor() as pool:
            pool.submit(ctx.wait_for_signal, "approved", timeout=DAY)
            ctx.sleep("patience", 600)
            ctx.step("remind", service.call, "remind")

    job = enqueue(jobs, body)
    jobs.run_for(600)
    assert (service.done, job.status().awaited_signals) == (["remind"], ("approved",))


def test_workflows_signals_and_sleeps_each_wake_the_job(jobs: MemoryApp) -> None:
    service = Service()

    @jobs.app.task
    def child() -> None: ...

    async def program(ctx: Context) -> None:
        async def after(wait: Any, name: str) -> None:
            await wait
            await service.step(ctx, name)

        await asyncio.gather(
            after(ctx.await_for("slow", child.options(delay=900).node()), "4"),
            after(ctx.asleep("nap", 600), "3"),
            after(ctx.await_for("fast", child.options(delay=300).node()), "2"),
            after(ctx.await_for_signal("go", timeout=DAY), "1"),
        )

    job = enqueue(jobs, program)
    jobs.drain()
    job.signal("go")
    for count, seconds in enumerate((0, 300, 300, 300), start=1):
        jobs.run_for(seconds)
        assert service.done == [*"1234"][:count]


def test_wait_ends_while_another_branch_is_in_a_step(jobs: MemoryApp) -> None:
    async def program(ctx: Context) -> int:
        woken = asyncio.Event()

        async def nap() -> None:
            await ctx.asleep("nap", 0.01)
            woken.set()

        await asyncio.gather(ctx.astep("long", woken.wait), nap())
        return ctx.attempt

    job = enqueue(jobs, program)
    jobs.drain()
    assert job.result(0) == 1


def test_retry_of_a_step_is_not_mistaken_for_its_outcome(jobs: MemoryApp) -> None:
    service = Service(a=1)

    async def program(ctx: Context) -> str:
        outcomes = await asyncio.gather(service.step(ctx, "a"), service.step(ctx, "b"), return_exceptions=True)
        return await ctx.astep("report", str, outcomes)

    job = enqueue(jobs, program, max_attempts=2, backoff=60)
    jobs.run_for(60, raise_errors=False)
    assert job.result(0) == "['a', 'b']"


def test_same_branch_wins_a_race_in_every_attempt(jobs: MemoryApp) -> None:
    async def program(ctx: Context) -> bool:
        approval = asyncio.create_task(ctx.await_for_signal("approved", timeout=DAY))
        timer = asyncio.create_task(ctx.asleep("timer", 600))
        done, pending = await asyncio.wait([approval, timer], return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
        await asyncio.gather(approval, timer, return_exceptions=True)
        await ctx.asleep("later", 600)
        return approval in done

    job = enqueue(jobs, program)
    jobs.run_for(600)
    job.signal("approved")
    jobs.run_for(600)
    assert job.result(0) is False


def test_background_task_only_delays_a_suspension(jobs: MemoryApp, monkeypatch: pytest.MonkeyPatch) -> None:
    async def program(ctx: Context) -> None:
        await in_task_group(asyncio.Event().wait(), ctx.asleep("nap", DAY))

    monkeypatch.setattr(branches, "_MAX_TASK_GAP_S", 0.01)
    job = enqueue(jobs, program)
    jobs.drain()
    assert job.status().waiting_step == "nap"


def test_thread_of_a_step_does_not_wait_for_that_step_to_end_the_attempt(jobs: MemoryApp) -> None:
    def body(ctx: Context) -> None:
        with ThreadPoolExecutor() as pool:
            ctx.step("outer", lambda: [pool.submit(ctx.step, "twice", int).result() for _ in range(2)])

    job = enqueue(jobs, body)
    jobs.drain(raise_errors=False)
    assert job.status().state is JobState.DEAD
