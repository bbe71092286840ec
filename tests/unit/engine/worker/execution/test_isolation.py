"""Each job has its own context variables, and each async job its own asyncio task."""

import asyncio
import time
from contextvars import ContextVar
from typing import Any

import pytest

from echomq.engine.worker.attempt.outcome import (
    BuryAction,
    ReleaseAction,
)
from echomq.engine.worker.job import CURRENT_JOB
from tests.unit.engine.worker.execution.harness import (
    ExecutorHarness,
    completion,
    payload_for,
)

VARIABLE: ContextVar[int] = ContextVar("variable")


def current_task() -> asyncio.Task[Any]:
    task = asyncio.current_task()
    assert task is not None
    return task


async def test_jobs_start_in_order_in_separate_tasks(harness: ExecutorHarness) -> None:
    tasks: dict[int, asyncio.Task[Any]] = {}

    @harness.app.task
    async def record(number: int) -> None:
        assert jobs[number].asyncio_task is current_task()  # The loop lag monitor relies on this.
        tasks[number] = current_task()

    jobs = [harness.start(payload_for(record, number)) for number in range(50)]
    assert not tasks
    await harness.executor.wait_idle()
    assert list(tasks) == list(range(50))
    assert len(set(tasks.values())) == 50
    assert all(job.asyncio_task is None for job in jobs)


async def test_single_job_starts_within_two_loop_iterations(harness: ExecutorHarness) -> None:
    job = harness.start(payload_for(harness.task("coroutine", lambda _: None)))
    await asyncio.sleep(0)  # It is decoded and gets its task.
    await asyncio.sleep(0)
    assert job.is_resolved


@pytest.mark.parametrize("deferred", [True, False], ids=["call_soon", "immediate"])
async def test_cancel_left_behind_by_one_job_does_not_hit_another(harness: ExecutorHarness, deferred: bool) -> None:
    @harness.app.task
    async def cancel_own_task() -> None:
        if deferred:
            asyncio.get_running_loop().call_soon(current_task().cancel)
        else:
            current_task().cancel()

    @harness.app.task
    async def unrelated() -> None:
        for _ in range(5):
            await asyncio.sleep(0)

    jobs = [harness.start(payload_for(task)) for task in (cancel_own_task, unrelated) * 2]
    assert [await harness.action_for(job) for job in jobs] == [completion(ttl_ms=None)] * 4


async def test_job_that_cancels_itself_fails_according_to_its_policy(harness: ExecutorHarness) -> None:
    @harness.app.task(never_retry=asyncio.CancelledError)
    async def cancel_own_task() -> None:
        current_task().cancel()
        await asyncio.sleep(0)

    assert isinstance(await harness.run(cancel_own_task), BuryAction)


async def test_context_variables_are_inherited_but_not_shared(harness: ExecutorHarness) -> None:
    VARIABLE.set(-1)
    seen: list[tuple[int, int]] = []

    @harness.app.task
    async def set_variable(number: int) -> None:
        inherited = VARIABLE.get()
        VARIABLE.set(number)
        if number % 2:
            await asyncio.sleep(0)
        seen.append((inherited, VARIABLE.get()))

    for number in range(5):
        harness.start(payload_for(set_variable, number))
    await harness.executor.wait_idle()
    assert sorted(seen) == [(-1, number) for number in range(5)]
    assert VARIABLE.get() == -1


async def test_sync_jobs_have_own_context_variables_and_no_task(harness: ExecutorHarness) -> None:
    VARIABLE.set(-1)
    seen: list[tuple[int, object]] = []

    @harness.app.task
    def set_variable(number: int) -> None:
        job = CURRENT_JOB.get()
        assert job is jobs[number]
        seen.append((VARIABLE.get(), job.asyncio_task))
        VARIABLE.set(number)

    jobs = [harness.start(payload_for(set_variable, number)) for number in range(5)]
    await harness.executor.wait_idle()
    assert seen == [(-1, None)] * 5


async def test_custom_task_factory_does_not_start_jobs_early(harness: ExecutorHarness) -> None:
    payload = payload_for(harness.task("coroutine", lambda _: 1))
    loop = asyncio.get_running_loop()
    loop.set_task_factory(asyncio.eager_task_factory)
    try:
        jobs = [harness.start(payload) for _ in range(5)]
        assert not harness.finished
        assert [await harness.action_for(job) for job in jobs] == [completion(b"1")] * 5
        assert not harness.executor.running
    finally:
        loop.set_task_factory(None)


@pytest.mark.parametrize("count", [1, 3])
async def test_jobs_are_released_if_other_code_cancels_their_tasks_before_they_start(
    harness: ExecutorHarness, count: int
) -> None:
    payload = payload_for(harness.task("coroutine", lambda _: None))
    jobs = [harness.start(payload) for _ in range(count)]
    await asyncio.sleep(0)
    for task in asyncio.all_tasks() - {current_task()}:
        task.cancel()
    assert [await harness.action_for(job) for job in jobs] == [ReleaseAction()] * count
    assert not any(job.has_started for job in jobs)
    assert not harness.executor.running


async def test_event_loop_runs_between_jobs_that_block_it(harness: ExecutorHarness) -> None:
    events: list[str] = []

    @harness.app.task
    async def block(number: int) -> None:
        events.append(f"job {number}")
        asyncio.get_running_loop().call_soon(events.append, "callback")
        time.sleep(0.06)  # noqa: ASYNC251 - longer than the executor's time slice

    for number in range(4):
        harness.start(payload_for(block, number))
    await harness.executor.wait_idle()
    assert events == [event for number in range(4) for event in (f"job {number}", "callback")]
