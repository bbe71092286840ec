"""Concurrent steps return in the same order in every attempt."""

import asyncio
from typing import Any

import pytest

from echomq import Context, Fail
from echomq.testing import MemoryApp
from tests.support.durable import Service, enqueue


async def answer(seconds: float, name: str) -> str:
    return await asyncio.sleep(seconds, name)


async def race(*coroutines: Any) -> Any:
    """Return the result of the first listed step among those that finish first, and let the others finish."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    await asyncio.wait(tasks)
    return next(task.result() for task in tasks if task in done)


@pytest.mark.parametrize("is_own_loop", [False, True], ids=["async task", "asyncio.run"])
def test_race_has_the_same_winner_after_a_sleep(jobs: MemoryApp, is_own_loop: bool) -> None:
    async def choose(ctx: Context) -> Any:
        return await race(ctx.astep("slow", answer, 0.03, "slow"), ctx.astep("fast", str, "fast"))

    async def coroutine(ctx: Context) -> list[str]:
        booked = await ctx.astep("book", str, winner := await choose(ctx))
        await ctx.asleep("wait", 60)
        return [booked, winner]

    def function(ctx: Context) -> list[str]:
        booked = ctx.step("book", str, winner := asyncio.run(choose(ctx)))
        ctx.sleep("wait", 60)
        return [booked, winner]

    job = enqueue(jobs, function if is_own_loop else coroutine)
    jobs.run_for(61)
    assert job.result(0) == ["fast", "fast"]


@pytest.mark.parametrize("names", [("slow", "fast"), ("fast", "slow")])
def test_cancelled_loser_is_not_called_again(jobs: MemoryApp, names: tuple[str, str]) -> None:
    calls = []

    async def ask(name: str) -> str:
        calls.append(name)
        return await answer(60 if name == "slow" else 0.01, name)

    async def program(ctx: Context) -> str:
        tasks = [asyncio.create_task(ctx.astep(name, ask, name)) for name in names]
        [winner], [loser] = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        loser.cancel()
        await ctx.asleep("first", 60)
        await ctx.asleep("second", 60)
        return winner.result()

    job = enqueue(jobs, program)
    jobs.run_for(121)
    assert (job.result(0), sorted(calls)) == ("fast", ["fast", "slow"])


def test_replay_does_not_wait_for_a_step_that_a_deploy_has_removed(jobs: MemoryApp) -> None:
    async def program(ctx: Context) -> Any:
        winner = await race(*(ctx.astep(name, str, name) for name in ("ab" if ctx.attempt == 1 else "cb")))
        await ctx.asleep("wait", 60)
        return winner

    job = enqueue(jobs, program)
    jobs.run_for(61)
    assert job.result(0) == "b"


def test_attempt_that_runs_the_undos_finds_the_same_winner(jobs: MemoryApp) -> None:
    service = Service()

    async def program(ctx: Context) -> None:
        slow = ctx.options(undo=service.undo).astep("slow", answer, 0.05, "slow")
        await service.book(ctx, "book " + await race(ctx.astep("fast", answer, 0.01, "fast"), slow))
        raise Fail("no")

    enqueue(jobs, program)
    jobs.drain(raise_errors=False)
    assert service.done == ["book fast", "-book fast", "-slow"]
