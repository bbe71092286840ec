"""A cancelled job starts nothing but its undos, and keeps its finished steps."""

import asyncio
import contextlib
import runpy
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from echomq import Context, JobHandle, JobState, Limit, Middleware
from echomq.protocol import CancelRequested, Compensated
from echomq.testing import MemoryApp
from tests.support.durable import DAY, Service, Start, each_join, enqueue


async def rent(service: Service, ctx: Context, suffix: str = "") -> None:
    await service.book(ctx, f"boot{suffix}")
    await ctx.asleep(f"rental{suffix}", 600)
    await service.step(ctx.options(irreversible=True), f"work{suffix}")


def cancel(jobs: MemoryApp, job: JobHandle[Any]) -> None:
    jobs.drain(raise_errors=False)
    assert job.cancel("no need") == CancelRequested(job.job_id)
    jobs.drain(raise_errors=False)


def is_cancelled(job: JobHandle[Any]) -> bool:
    return (job.status().state, job.status().error) == (JobState.CANCELLED, "cancelled: no need")


@pytest.mark.parametrize("options", [{}, {"lane": "a"}, {"limit": Limit(ordered=True)}, {"unique": True}], ids=str)
def test_sleeping_job_cleans_up(jobs: MemoryApp, start: Start, options: dict[str, Any]) -> None:
    service = Service()
    job = start(partial(rent, service), **options)
    cancel(jobs, job)
    assert (service.done, is_cancelled(job)) == (["boot", "-boot"], True)
    assert jobs.app.jobs("default").reprocess(job.job_id) == Compensated(job.job_id)


def test_undo_is_retried_beyond_the_end_of_the_sleep(jobs: MemoryApp, start: Start) -> None:
    service = Service(**{"-boot": 3})
    job = start(partial(rent, service), max_attempts=2, backoff=DAY)
    cancel(jobs, job)
    cancel(jobs, job)
    assert service.failures == {"-boot": 2}
    jobs.run_for(DAY, raise_errors=False)
    assert jobs.app.bulk().retry("state:dead").changed == 1  # It has failed, and is still cancelled.
    jobs.run_for(DAY, raise_errors=False)
    assert (service.done, is_cancelled(job)) == (["boot", "-boot"], True)


@pytest.mark.parametrize("has_undo", [False, True])
def test_job_that_is_cancelled_during_its_backoff_runs_no_code_outside_steps(
    jobs: MemoryApp, start: Start, has_undo: bool
) -> None:
    service, calls = Service(plain=1), []

    async def program(ctx: Context) -> None:
        calls.append(ctx.attempt)
        await (service.book if has_undo else service.step)(ctx, "a")
        service.call("plain")

    job = start(program, max_attempts=5, backoff=3600)
    cancel(jobs, job)
    assert (service.done, is_cancelled(job)) == (["a", "-a"] if has_undo else ["a"], True)
    assert len(calls) == 1 + has_undo


@pytest.mark.parametrize("change", ["shifted", "deleted"])
def test_source_file_plays_no_part(jobs: MemoryApp, tmp_path: Path, change: str) -> None:
    source = """
# Two lines
# of comments.
async def fulfil(service, ctx):
    await service.book(ctx, "charge")
    try:
        await ctx.await_for_signal("approved", timeout=600)
        await service.step(ctx, "ship")
    finally:
        await service.step(ctx, "archive")
"""
    (path := tmp_path / "orders.py").write_text(source)
    service = Service()
    job = enqueue(jobs, partial(runpy.run_path(str(path))["fulfil"], service))
    jobs.drain()
    path.write_text(source.partition("comments.")[2]) if change == "shifted" else path.unlink()
    job.signal("approved")
    job.cancel("no need")
    jobs.drain()
    assert (service.done, is_cancelled(job)) == (["charge", "-charge"], True)


def test_cancellation_calls_only_the_discard_hook(jobs: MemoryApp, start: Start) -> None:
    service = Service()

    class Hooks(Middleware):
        def on_retry(self, _ctx: Context, _error: BaseException) -> None:
            service.call("on_retry")

        def on_discard(self, _job: object) -> None:
            service.call("on_discard")

    jobs.app.add_middleware(Hooks())
    cancel(jobs, start(partial(rent, service)))
    assert service.done == ["boot", "-boot", "on_discard"]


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
            await service.book(ctx, "charge")
        with contextlib.suppress(BaseException):
            await ctx.await_for_signal("approved", timeout=DAY)
        with contextlib.suppress(BaseException):
            await service.step(ctx, "ship")
        return "shipped"

    job = start(program)
    cancel(jobs, job)
    assert (service.done, is_cancelled(job)) == (["charge", "-charge"], True)


@each_join
def test_every_branch_is_undone(jobs: MemoryApp, join: Any) -> None:
    service = Service(**{"work": 1, "-b": 1})

    async def program(ctx: Context) -> None:
        async def branch() -> None:
            await service.book(ctx, "a")
            await service.step(ctx, "work")

        async def slow_branch() -> None:
            await asyncio.sleep(0.02 if ctx.attempt > 1 else 0)
            await service.book(ctx, "b")

        await join(branch(), slow_branch())
        service.call("plain")

    job = enqueue(jobs, program, max_attempts=2, backoff=900)
    cancel(jobs, job)
    jobs.run_for(DAY, raise_errors=False)
    assert (sorted(service.done), is_cancelled(job)) == (["-a", "-b", "a", "b"], True)


def test_iteration_yields_no_further_item(jobs: MemoryApp) -> None:
    service = Service(b=1)

    def body(ctx: Context) -> None:
        ctx.options(undo=service.undo).step("lock", service.call, "lock")
        for name in ctx.iterate("mails", "abc"):
            service.call(name)

    job = enqueue(jobs, body, max_attempts=2, backoff=60)
    cancel(jobs, job)
    assert (service.done, is_cancelled(job)) == (["lock", "a", "-lock"], True)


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
        ctx.options(undo=None if has_stopped else service.undo).step("charge", service.call, "charge")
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


def test_retried_workflow_only_continues_a_job_that_has_cleaned_up_if_forced(jobs: MemoryApp) -> None:
    service = Service()

    @jobs.app.task
    async def rental(ctx: Context) -> None:
        await rent(service, ctx)

    workflow = rental.node().enqueue()
    [attempt] = jobs.drain()
    workflow.cancel()
    jobs.drain()
    workflow.retry()
    jobs.run_for(600)
    assert (workflow.status().state, service.done) == ("failed", ["boot", "-boot"])
    jobs.app.jobs("default").reprocess(attempt.job_id, force=True)
    jobs.drain()
    assert workflow.status().state == "completed"


def test_undos_wait_for_those_of_the_children(jobs: MemoryApp, start: Start) -> None:
    service = Service(**{"-boot": 1})

    @jobs.app.task(backoff=60)
    async def child(ctx: Context) -> None:
        await rent(service, ctx)

    async def program(ctx: Context) -> None:
        await service.book(ctx, "charge")
        await ctx.await_for("child", child.node())

    job = start(program)
    cancel(jobs, job)
    jobs.run_for(60, raise_errors=False)
    assert (service.done, is_cancelled(job)) == (["charge", "boot", "-boot", "-charge"], True)
