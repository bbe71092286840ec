"""The exceptions of a `TaskGroup` have the effect that they have outside it, in a task and in a step."""

from typing import Any

import pytest

from echomq import Context, Fail, JobState, RateLimited, Snooze
from echomq.testing import MemoryApp
from tests.support.durable import enqueue, in_task_group


async def throw(error: BaseException) -> None:
    raise error


@pytest.fixture(params=["async", "sync", "step"])
def raise_once(request: pytest.FixtureRequest, jobs: MemoryApp) -> Any:
    """Enqueues a job that raises a group of errors and then succeeds, and returns the job and a list of its calls."""

    def start(*errors: BaseException, **options: Any) -> Any:
        calls: list[None] = []

        async def branches(_: Context) -> None:
            calls.append(None)
            if len(calls) == 1:
                await in_task_group(*map(throw, errors))

        def function(_: Context) -> None:
            calls.append(None)
            if len(calls) == 1:
                raise BaseExceptionGroup("", errors)

        async def step(ctx: Context) -> None:
            await ctx.astep("call", branches, ctx)

        bodies: dict[str, Any] = {"async": branches, "sync": function, "step": step}
        return enqueue(jobs, bodies[request.param], **options), calls

    return start


@pytest.mark.parametrize(
    ("errors", "options"),
    [
        ([RateLimited(60), RateLimited(60)], {}),
        ([Snooze(60), Snooze(1)], {}),
        ([OSError(), RateLimited(60)], {"max_attempts": 2, "backoff": 5}),
        ([OSError(), Snooze(5)], {"max_attempts": 2, "backoff": 60}),
    ],
)
def test_longest_delay_wins(jobs: MemoryApp, raise_once: Any, errors: Any, options: Any) -> None:
    job, calls = raise_once(*errors, **options)
    jobs.run_for(50, raise_errors=False)
    assert len(calls) == 1
    jobs.run_for(11, raise_errors=False)
    assert (job.status().state, len(calls)) == (JobState.COMPLETED, 2)


def test_strategy_gets_the_members(jobs: MemoryApp, raise_once: Any) -> None:
    def strategy(error: BaseException, _attempt: int) -> Fail | None:
        return Fail("no") if isinstance(error, KeyError) else None

    job, calls = raise_once(OSError(), KeyError(), max_attempts=5, retry_strategy=strategy)
    jobs.drain(raise_errors=False)
    assert (job.status().state, len(calls)) == (JobState.DEAD, 1)
