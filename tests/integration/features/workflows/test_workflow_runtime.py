"""What workers do for workflows: advancing them, passing results and running jobs that wait for children."""

import asyncio
from typing import Any

import pytest

from echomq import Context, EchoMQ, Fail, JobState, Task, Worker
from echomq.app import state_of
from echomq.errors import WorkflowFailedError
from echomq.features.workflows.queue_sync import store_draft
from echomq.features.workflows.submission_aio import AsyncGraphClient, Draft
from echomq.protocol import Children, StoredState, Taken
from echomq.protocol.claim.calls import take
from echomq.protocol.workflows.records import WorkflowState
from echomq.workflows import NodeFailure, chain, group
from tests.integration.engine.worker.helpers import wait_for_result
from tests.interop.foreign_client import ForeignClient
from tests.support.connection import RawConnection
from tests.support.servers import RealServer, valkey_server
from tests.support.workers import WAIT_TIMEOUT_S, eventually, fast_options, running_worker, wait_for_counts
from tests.support.workflows import WORKFLOW, advance_all, node


def define_add(app: EchoMQ, queue: str, **options: Any) -> Task[[int, int], int]:
    @app.task(name="add", queue=queue, **options)
    def add(x: int, y: int) -> int:
        return x + y

    return add


@pytest.mark.slow
async def test_nodes_follow_each_other_without_the_periodic_advance(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("echomq.features.workflows.worker._BUSY_INTERVAL_MS", 10**7)
    add, other = define_add(app, queue, result_ttl=None), f"{queue}-other"
    nodes = [add.options(queue=[queue, other][number % 2], lane="a").node(1) for number in range(10)]
    async with running_worker(Worker(app, [queue, other], options=fast_options(poll_interval=600))):
        handle = await chain([add.node(0, 0), *nodes]).aenqueue()
        assert await handle.aresult(WAIT_TIMEOUT_S) == 10


async def test_idle_worker_delivers_a_flow_outbox_that_nobody_else_does(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("echomq.features.workflows.worker._BUSY_INTERVAL_MS", 10**7)
    monkeypatch.setattr("echomq.engine.worker.maintenance.maintenance._SWEEP_INTERVAL_MS", 20)
    define_add(app, queue)
    outbox = app.ajobs(queue).keys.flow_outbox

    async def is_empty() -> bool:
        return await state_of(app).session.aio.command("EXISTS", outbox, key=outbox) == 0

    async with running_worker(Worker(app, queue, options=fast_options(poll_interval=600))):
        for _ in range(3):  # The pumps at startup may deliver the first ones.
            await state_of(app).session.aio.command("RPUSH", outbox, "malformed", key=outbox)
            await eventually(is_empty)


def test_first_node_is_enqueued_when_the_commit_script_is_reloaded(
    server_arguments: tuple[str, ...], queue: str
) -> None:
    with valkey_server(*server_arguments, exclusive=True) as server, EchoMQ(server.url) as app:
        add = define_add(app, queue)
        chain(add.node(1, 1), add.node(1)).enqueue()
        server.execute("SCRIPT", "FLUSH")
        store_draft(
            app.workflows(queue)._router,
            WORKFLOW,
            [node(1, queue=queue)],
            name="loads all but the commit",
            retention_ms=0,
        )
        chain(add.node(1, 1), add.node(1)).enqueue()
        assert app.jobs(queue).counts()["pending"] == 2


async def test_stopping_worker_enqueues_the_next_node(app: EchoMQ, queue: str) -> None:
    add = define_add(app, queue)
    await chain(add.node(1, 1), add.options(queue=f"{queue}-next").node(1)).aenqueue()
    await Worker(app, queue, options=fast_options(), max_jobs=1).arun()
    assert (await app.ajobs(f"{queue}-next").counts())["pending"] == 1


async def test_error_callback_learns_of_the_node_that_failed(app: EchoMQ, queue: str) -> None:
    add, failures = define_add(app, queue), []

    @app.task(name="broken", queue=queue)
    async def broken() -> int:
        raise Fail("no paper")

    @app.task(name="alert", queue=queue)
    async def alert(failure: NodeFailure) -> None:
        failures.append(failure)

    handle = await chain(broken.node(), add.node(1), add.node(2)).on_error(alert.node()).aenqueue()
    async with running_worker(Worker(app, queue, options=fast_options())):
        with pytest.raises(WorkflowFailedError):
            await handle.aresult(WAIT_TIMEOUT_S)
    assert [(failure.task, "no paper" in failure.error) for failure in failures] == [("broken", True)]


@pytest.mark.slow
async def test_flow_parent_runs_after_children_on_another_queue(app: EchoMQ, queue: str, server: RealServer) -> None:
    async def handle(ctx: Context) -> bytes:
        children = await app.ajobs(ctx.queue).get_children(ctx.job_id)
        assert isinstance(children, Children)
        return b"%b %d %d" % (ctx.payload or b"", len(children.results), len(children.errors))

    other = f"{queue}-other"
    parent, child, removed = [await app.ajobs(queue).mint() for _ in range(3)]
    with RawConnection(server.unix_path) as connection:
        ForeignClient(connection, queue).hold_parent(parent, 2)
        ForeignClient(connection, other).enqueue_flow_child(child, parent, parent_queue=queue)
        ForeignClient(connection, other).enqueue_flow_child(removed, parent, parent_queue=queue, policy="id")
    await app.ajobs(other).remove(removed)
    first, second = (Worker.raw(app, name, handle, options=fast_options(result_ttl=60)) for name in (queue, other))
    async with running_worker(first), running_worker(second):
        assert getattr(await wait_for_result(app, queue, parent), "result", None) == b"parent 1 1"


@pytest.mark.slow
async def test_waiting_jobs_need_no_slot_and_no_attempts(app: EchoMQ, queue: str) -> None:
    add = define_add(app, queue)

    @app.task(name="count_leaves", queue=queue, max_attempts=1)
    def count_leaves(ctx: Context, depth: int) -> int:
        below = ctx.wait_for("children", group(count_leaves.node(depth - 1) for _ in range(2 if depth else 0)))
        return ctx.wait_for("total", add.node(sum(below), 0 if depth else 1))

    job = await count_leaves.options(lane="acme").aenqueue(3)
    async with running_worker(Worker(app, queue, options=fast_options(concurrency=1))):
        assert await job.aresult(WAIT_TIMEOUT_S) == 8


@pytest.mark.slow
async def test_retry_of_the_dead_job_continues_its_failed_workflow(app: EchoMQ, queue: str) -> None:
    calls: list[str] = []

    @app.task(name="child", queue=queue)
    async def child(name: str) -> str:
        calls.append(name)
        if name == "flaky" and calls.count(name) == 1:
            raise Fail("not yet")
        return name

    @app.task(name="parent", queue=queue, max_attempts=2, backoff=0)
    async def parent(ctx: Context) -> list[str]:
        try:
            return await ctx.await_for("children", group(child.node("solid"), child.node("flaky")))
        except WorkflowFailedError:
            calls.append("raised")
            raise

    job = await parent.aenqueue()
    async with running_worker(Worker(app, queue, options=fast_options())):
        await wait_for_counts(app.ajobs(queue), dead=2)
        await app.ajobs(queue).reprocess(job.job_id)
        assert await job.aresult(WAIT_TIMEOUT_S) == ["solid", "flaky"]
    assert sorted(calls) == ["flaky", "flaky", "raised", "solid"]


@pytest.mark.slow
async def test_release_of_a_resumed_job_does_not_retry_its_failed_workflow(app: EchoMQ, queue: str) -> None:
    calls: list[str] = []
    jobs, other = app.ajobs(queue), f"{queue}-other"

    @app.task(name="child", queue=other, max_attempts=1)
    async def child() -> None:
        calls.append("child")
        raise Fail("declined")

    @app.task(name="parent", queue=queue)
    async def parent(ctx: Context) -> None:
        with pytest.raises(WorkflowFailedError):
            await ctx.await_for("children", child.node())

    async def release_unstarted() -> None:
        """Do what a worker does with a prefetched job that gets no slot."""
        taken = await jobs._router.run_on_only_shard(take, lease_ms=60_000, size=1, prefetch=True)
        assert isinstance(taken, Taken)
        await jobs.consumer.release(job.job_id, taken.jobs[0].token, unstarted=True)

    async def is_resumed() -> bool:
        await asyncio.to_thread(advance_all, app.workflows(queue))
        return await jobs.get_state(job.job_id) is StoredState.PENDING

    async def is_waiting() -> bool:
        return await jobs.get_state(job.job_id) is StoredState.SCHEDULED

    job = await parent.aenqueue()
    await release_unstarted()
    async with running_worker(Worker(app, queue, options=fast_options())):
        await eventually(is_waiting)
    async with running_worker(Worker(app, other, options=fast_options())):
        await eventually(is_resumed)
        await release_unstarted()
        async with running_worker(Worker(app, queue, options=fast_options())):
            await job.aresult(WAIT_TIMEOUT_S)
    assert calls == ["child"]


async def test_job_whose_claim_was_undone_starts_one_workflow(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[str] = []
    both_attempts, draft_child = asyncio.Barrier(2), AsyncGraphClient.draft_child
    keys, command = app.ajobs(queue).keys, state_of(app).session.aio.command

    async def draft_together(*arguments: Any) -> Draft:
        draft = await draft_child(*arguments)
        await both_attempts.wait()
        return draft

    async def has_drafted() -> bool:
        return both_attempts.n_waiting == 1

    @app.task(name="child", queue=queue)
    async def child() -> int:
        calls.append("child")
        return 7

    @app.task(name="parent", queue=queue, max_attempts=1)
    async def parent(ctx: Context) -> int:
        return await ctx.await_for("children", child.node())

    monkeypatch.setattr(AsyncGraphClient, "draft_child", draft_together)
    job = await parent.aenqueue()
    async with running_worker(Worker(app, queue, options=fast_options(concurrency=1, max_prefetch=0))):
        await eventually(has_drafted)
        # This is what a replica has if it did not receive the claim.
        await command("HSET", keys.job(job.job_id), "attempts", 0, key=keys.base)
        await command("ZREM", keys.active, job.job_id, key=keys.base)
        await command("ZADD", keys.pending, 0, job.job_id, key=keys.base)
        async with running_worker(Worker(app, queue, options=fast_options())):
            assert await job.aresult(WAIT_TIMEOUT_S) == 7
            await wait_for_counts(app.ajobs(queue), pending=0, active=0)
    assert calls == ["child"]


async def test_cancelling_a_waiting_job_interrupts_its_children(app: EchoMQ, queue: str) -> None:
    started = asyncio.Event()

    @app.task(name="child", queue=queue)
    async def child() -> None:
        started.set()
        await asyncio.Event().wait()

    @app.task(name="parent", queue=queue)
    async def parent(ctx: Context) -> None:
        await ctx.await_for("children", child.node())

    job = await parent.aenqueue()
    async with running_worker(Worker(app, queue, options=fast_options())):
        await asyncio.wait_for(started.wait(), WAIT_TIMEOUT_S)
        status = await job.astatus()
        assert status.state is JobState.AWAITING_CHILDREN
        assert status.awaited_workflow is not None
        workflow = app.workflow_handle(status.awaited_workflow, queue=queue)
        assert str(workflow.workflow_id) in str(status)
        await job.acancel()

        async def are_both_dead() -> bool:
            return (await app.ajobs(queue).counts())["dead"] == 2

        await eventually(are_both_dead)
        assert (await workflow.astatus()).state is WorkflowState.CANCELLED


async def test_job_waits_for_several_workflows(app: EchoMQ, queue: str) -> None:
    add = define_add(app, queue)

    @app.task(name="parent", queue=queue, max_attempts=1)
    async def parent(ctx: Context) -> int:
        return await ctx.await_for("a", add.node(1, 1)) + await ctx.await_for("b", add.node(2, 2))

    job = await parent.aenqueue()
    async with running_worker(Worker(app, queue, options=fast_options())):
        assert await job.aresult(WAIT_TIMEOUT_S) == 6
