"""Steps can run concurrently, but only the task's own function can wait."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

from echomq import Context, JobState
from echomq.testing import MemoryApp
from tests.support.durable import DAY, Service, each_join, enqueue


def nothing() -> None: ...


@pytest.mark.parametrize("wait", ["sleep", "signal", "workflow"])
@pytest.mark.parametrize("branch", ["gather", "thread"])
def test_wait_in_a_branch_is_refused(jobs: MemoryApp, wait: str, branch: str) -> None:
    child = jobs.app.task(nothing).node()

    async def program(ctx: Context) -> None:
        calls: dict[str, tuple[Any, Any]] = {
            "sleep": (partial(ctx.sleep, "a", 1), partial(ctx.asleep, "a", 1)),
            "signal": (partial(ctx.wait_for_signal, "a", timeout=1), partial(ctx.await_for_signal, "a", timeout=1)),
            "workflow": (partial(ctx.wait_for, "a", child), partial(ctx.await_for, "a", child)),
        }
        blocking, coroutine = calls[wait]
        await asyncio.gather(asyncio.to_thread(blocking) if branch == "thread" else coroutine(), return_exceptions=True)

    job = enqueue(jobs, program, max_attempts=5)
    assert len(jobs.drain()) == 1
    assert (job.status().state, job.status().journal.steps) == (JobState.DEAD, ())


@each_join
def test_each_branch_is_retried_when_its_own_backoff_ends(jobs: MemoryApp, join: Any) -> None:
    service = Service(late=1, early=1)

    async def program(ctx: Context) -> None:
        await service.step(ctx, "first")
        await join(service.step(ctx.options(backoff=900), "late"), service.step(ctx.options(backoff=60), "early"))

    enqueue(jobs, program, max_attempts=2)
    jobs.run_for(899, raise_errors=False)
    assert service.done == ["first", "early"]
    jobs.run_for(1)
    assert service.done == ["first", "early", "late"]


def test_wait_ends_while_another_branch_is_in_a_step(jobs: MemoryApp) -> None:
    async def program(ctx: Context) -> int:
        woken = asyncio.Event()

        long = asyncio.create_task(ctx.astep("long", woken.wait))
        await ctx.asleep("nap", 0.01)
        woken.set()
        await long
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


def test_background_task_does_not_delay_a_suspension(jobs: MemoryApp) -> None:
    async def program(ctx: Context) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.Event().wait())
            await ctx.asleep("nap", DAY)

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
