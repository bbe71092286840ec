"""A cancelled job runs its clean-up steps, and keeps its finished ones."""

import asyncio
import contextlib
from functools import partial
from typing import Any

import pytest

from echomq import Context, JobHandle, JobState, Limit
from echomq.protocol import CancelRequested, Compensated
from echomq.testing import MemoryApp
from tests.support.durable import DAY, Service, Start, each_join, enqueue


async def rent(service: Service, ctx: Context, suffix: str = "") -> None:
    await service.step(ctx, f"boot{suffix}")
    try:
        await ctx.asleep(f"rental{suffix}", 600)
        await service.step(ctx, f"work{suffix}")
    finally:
        await service.step(ctx, f"terminate{suffix}")


def cancel(jobs: MemoryApp, job: JobHandle[Any]) -> None:
    jobs.drain(raise_errors=False)
    assert job.cancel("no need") == CancelRequested(job.job_id)
    jobs.drain(raise_errors=False)


def is_cancelled(job: JobHandle[Any]) -> bool:
    return (job.status().state, job.status().error) == (JobState.DEAD, "cancelled: no need")


@pytest.mark.parametrize("options", [{}, {"lane": "a"}, {"limit": Limit(ordered=True)}, {"unique": True}], ids=str)
def test_sleeping_job_cleans_up(jobs: MemoryApp, start: Start, options: dict[str, Any]) -> None:
    service = Service()
    job = start(partial(rent, service), **options)
    cancel(jobs, job)
    assert (service.done, is_cancelled(job)) == (["boot", "terminate"], True)
    assert jobs.app.jobs("default").reprocess(job.job_id) == Compensated(job.job_id)


def test_clean_up_is_retried_beyond_the_end_of_the_sleep(jobs: MemoryApp, start: Start) -> None:
    service = Service(terminate=3)
    job = start(partial(rent, service), max_attempts=2, backoff=DAY)
    cancel(jobs, job)
    cancel(jobs, job)
    assert service.failures == {"terminate": 2}
    jobs.run_for(DAY, raise_errors=False)
    assert jobs.app.bulk().retry("state:dead").changed == 1  # It has failed, and is still cancelled.
    jobs.run_for(DAY, raise_errors=False)
    assert (service.done, is_cancelled(job)) == (["boot", "terminate"], True)


@pytest.mark.parametrize(("failing", "done"), [("work", ["boot"]), ("terminate", ["boot", "work"])])
def test_finally_block_runs_however_it_was_entered(
    jobs: MemoryApp, start: Start, failing: str, done: list[str]
) -> None:
    service = Service(**{failing: 1})
    job = start(partial(rent, service), max_attempts=2, backoff=DAY)
    jobs.run_for(600, raise_errors=False)
    cancel(jobs, job)
    assert service.done == [*done, "terminate"]


def test_pause_after_an_ordinary_error_is_cancelled(jobs: MemoryApp, start: Start) -> None:
    service = Service(charge=1)

    async def program(ctx: Context) -> None:
        try:
            await service.step(ctx, "charge")
        except ConnectionError:
            await ctx.asleep("grace period", DAY)
            await service.step(ctx, "charge again")

    job = start(program)
    cancel(jobs, job)
    assert (service.done, is_cancelled(job)) == ([], True)


def test_cancellation_cannot_be_swallowed(jobs: MemoryApp, start: Start) -> None:
    service = Service()

    async def program(ctx: Context) -> str:
        with contextlib.suppress(BaseException):
            await ctx.await_for_signal("approved", timeout=DAY)
        with contextlib.suppress(BaseException):
            await service.step(ctx, "ship")
        return "shipped"

    job = start(program)
    cancel(jobs, job)
    assert (service.done, is_cancelled(job)) == ([], True)


@each_join
def test_every_branch_cleans_up(jobs: MemoryApp, join: Any) -> None:
    service = Service(terminate2=1)

    async def program(ctx: Context) -> None:
        try:
            await join(rent(service, ctx, "1"), rent(service, ctx, "2"))
            await service.step(ctx, "ship")
        except asyncio.CancelledError:
            await join(service.step(ctx, "refund"), ctx.asleep("settlement", 30))
            raise

    job = enqueue(jobs, program, max_attempts=2, backoff=900)
    cancel(jobs, job)
    jobs.run_for(DAY, raise_errors=False)
    assert (sorted(service.done), is_cancelled(job)) == (["boot1", "boot2", "refund", "terminate1", "terminate2"], True)


def test_item_in_progress_cleans_up(jobs: MemoryApp) -> None:
    service = Service()

    async def program(ctx: Context) -> None:
        async for suffix in ctx.aiterate("machines", "123"):
            await rent(service, ctx, suffix)

    job = enqueue(jobs, program)
    jobs.run_for(600)
    cancel(jobs, job)
    assert (service.done[3:], is_cancelled(job)) == (["boot2", "terminate2"], True)


def test_iteration_yields_no_further_item(jobs: MemoryApp) -> None:
    service = Service(b=1, report=1)

    def body(ctx: Context) -> None:
        try:
            for name in ctx.iterate("mails", "abc"):
                service.call(name)
        except asyncio.CancelledError:
            ctx.step("report", service.call, "report")

    job = enqueue(jobs, body, max_attempts=2, backoff=60)
    cancel(jobs, job)
    jobs.run_for(60)
    assert (service.done, is_cancelled(job)) == (["a", "report"], True)


def test_awaited_workflow_is_cancelled_and_continues_with_its_job(jobs: MemoryApp, start: Start) -> None:
    service = Service()

    @jobs.app.task
    def child() -> str:
        return service.call("child")

    async def program(ctx: Context) -> str:
        return await ctx.await_for("child", child.options(delay=60).node())

    job = start(program)
    cancel(jobs, job)
    jobs.run_for(60)
    assert (service.done, is_cancelled(job)) == ([], True)
    jobs.app.jobs("default").reprocess(job.job_id)
    jobs.run_for(60)
    assert job.result(0) == "child"


@pytest.mark.parametrize("has_stopped", [True, False])
def test_retried_workflow_keeps_the_steps_of_its_cancelled_job(jobs: MemoryApp, has_stopped: bool) -> None:
    service = Service()

    @jobs.app.task
    def fulfil(ctx: Context) -> bool:
        ctx.step("charge", service.call, "charge")
        return ctx.wait_for_signal("approved", timeout=DAY) is not None

    workflow = fulfil.node().enqueue()
    [attempt] = jobs.drain()
    assert workflow.cancel()
    if has_stopped:
        jobs.drain()
    assert workflow.retry()
    jobs.drain()
    fulfil.handle(attempt.job_id).signal("approved")
    jobs.drain()
    assert (workflow.result(0), service.done) == (True, ["charge"])


@pytest.mark.parametrize("has_stopped", [True, False])
def test_retried_workflow_only_continues_a_job_that_has_cleaned_up_if_forced(
    jobs: MemoryApp, has_stopped: bool
) -> None:
    service = Service()

    @jobs.app.task
    async def rental(ctx: Context) -> None:
        await rent(service, ctx)

    workflow = rental.node().enqueue()
    [attempt] = jobs.drain()
    workflow.cancel()
    if has_stopped:
        jobs.drain()
    workflow.retry()
    jobs.run_for(600)
    assert (workflow.status().state, service.done) == ("failed", ["boot", "terminate"])
    jobs.app.jobs("default").reprocess(attempt.job_id, force=True)
    jobs.drain()
    assert workflow.status().state == "completed"


@pytest.mark.parametrize(("is_too_late", "done"), [(False, ["terminate", "refund"]), (True, ["work", "terminate"])])
def test_clean_up_waits_for_the_outcome_of_the_children(
    jobs: MemoryApp, start: Start, is_too_late: bool, done: list[str]
) -> None:
    service = Service(terminate=1)

    @jobs.app.task(backoff=60)
    async def child(ctx: Context) -> None:
        await rent(service, ctx)

    async def program(ctx: Context) -> None:
        try:
            await ctx.await_for("child", child.node())
        except asyncio.CancelledError:
            await service.step(ctx, "refund")
            raise

    job = start(program)
    jobs.run_for(600 if is_too_late else 0, raise_errors=False)
    cancel(jobs, job)
    jobs.run_for(60, raise_errors=False)
    assert (service.done[1:], is_cancelled(job)) == (done, not is_too_late)
