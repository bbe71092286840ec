"""A task that has seen `ctx.stopping` set has noticed the stop, as it has after `ctx.cancelled`."""

import asyncio
import time
from collections.abc import Callable
from typing import Any

import pytest

from echomq import BatchItem, Context, EchoMQ, Fail, JobHandle, JobState, Snooze, Worker
from echomq.engine.worker.shutdown import ShutdownPhase
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker, until

IN_THREADS: dict[str, Any] = {"executor": "thread"}  # The jobs wait for the shutdown together.
waiting: list[object] = []


@pytest.fixture(autouse=True)
def forget_waiting() -> None:
    waiting.clear()


def wait_for_stopping(ctx: Context) -> None:
    waiting.append(ctx)
    while not ctx.stopping:
        time.sleep(0.002)
    assert ctx.cancelled is None  # The task may take its time to clean up.


async def stop_worker(app: EchoMQ, queue: str, count: int, phase: ShutdownPhase = ShutdownPhase.GRACEFUL) -> None:
    worker = Worker(app, queue, options=fast_options(shutdown_timeout=None))
    async with running_worker(worker) as running, asyncio.timeout(WAIT_TIMEOUT_S):
        await until(lambda: len(waiting) == count)
        worker.shut_down(phase)
        await running


async def finish(app: EchoMQ, queue: str, job: JobHandle[Any]) -> Any:
    async with running_worker(Worker(app, queue, options=fast_options())):
        return await job.aresult(timeout=WAIT_TIMEOUT_S)


@pytest.mark.parametrize("phase", [ShutdownPhase.GRACEFUL, ShutdownPhase.DRAINING])
@pytest.mark.parametrize("is_async", [False, True])
async def test_job_runs_again_without_using_an_attempt(
    app: EchoMQ, queue: str, phase: ShutdownPhase, *, is_async: bool
) -> None:
    def in_thread(ctx: Context, *, fails: bool) -> tuple[int, int]:
        if ctx.attempt == 1:
            wait_for_stopping(ctx)
            if fails:
                raise RuntimeError("half done")
        return ctx.attempt, ctx.retries

    async def on_loop(ctx: Context, *, fails: bool) -> tuple[int, int]:
        return await asyncio.to_thread(in_thread, ctx, fails=fails)

    function: Callable[..., Any] = on_loop if is_async else in_thread
    task: Any = app.task(name="rows", queue=queue, **({} if is_async else IN_THREADS))(function)
    jobs = [await task.aenqueue(fails=fails) for fails in (False, True)]
    await stop_worker(app, queue, 2, phase)
    assert [await finish(app, queue, job) for job in jobs] == [(2, 0), (2, 0)]


async def test_single_attempt_is_dead_unless_the_task_decides(app: EchoMQ, queue: str) -> None:
    @app.task(queue=queue, max_attempts=1, executor="thread")
    def rows(ctx: Context, ending: str) -> None:
        wait_for_stopping(ctx)
        if ending != "return":
            raise Snooze(3600) if ending == "snooze" else Fail("given up")

    jobs = [await rows.aenqueue(ending) for ending in ("return", "fail", "snooze")]
    await stop_worker(app, queue, 3)
    returned, failed, snoozed = [await job.astatus() for job in jobs]
    assert (returned.state, failed.state) == (JobState.DEAD, JobState.DEAD)
    assert (str(returned.error).startswith("interrupted:"), "given up" in str(failed.error)) == (True, True)
    assert snoozed.state is JobState.DELAYED


@pytest.mark.parametrize("uses_item", [False, True])
async def test_batch_keeps_only_the_items_that_it_has_completed(app: EchoMQ, queue: str, *, uses_item: bool) -> None:
    @app.batch_task(queue=queue, max_size=3, max_wait=3600)
    def rows(ctx: Context, items: list[BatchItem[int]]) -> None:
        items[0].complete(None)
        wait_for_stopping(items[1].context if uses_item else ctx)

    jobs = [await rows.aenqueue(number) for number in range(3)]
    await stop_worker(app, queue, 1)
    states = [(await job.astatus()).state for job in jobs[1:]]
    assert (states, (await app.ajobs(queue).counts(("completed",)))["completed"]) == ([JobState.PENDING] * 2, 1)


@pytest.mark.parametrize("place", ["in the step", "in a failing step", "before the step"])
async def test_partial_work_is_not_stored_as_a_step(app: EchoMQ, queue: str, place: str) -> None:
    def read(ctx: Context) -> str:
        if ctx.attempt > 1:
            return "all"
        wait_for_stopping(ctx)
        if place == "in a failing step":
            raise Fail("half done")
        return "some"

    @app.task(queue=queue)
    def rows(ctx: Context) -> str:
        return ctx.step("rows", str, read(ctx)) if place == "before the step" else ctx.step("rows", read, ctx)

    job = await rows.aenqueue()
    await stop_worker(app, queue, 1)
    assert await finish(app, queue, job) == "all"


async def test_checkpoint_is_saved_after_stopping(app: EchoMQ, queue: str) -> None:
    @app.task(queue=queue)
    def rows(ctx: Context) -> int:
        if ctx.checkpoint_value is None:
            wait_for_stopping(ctx)
            ctx.checkpoint(7)
            return 0
        return int(str(ctx.checkpoint_value))

    job = await rows.aenqueue()
    await stop_worker(app, queue, 1)
    assert await finish(app, queue, job) == 7
