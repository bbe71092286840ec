"""Waiting for results and events while a node fails."""

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import pytest

from echomq import Context, EchoMQ, JobHandle, JobState, Worker
from echomq.engine.session.results import async_waiter, sync_waiter
from echomq.protocol import Claimed
from echomq.protocol.keys import QueueKeys
from echomq.tasks import JobChanged, JobProgressed
from tests.support.topologies import (
    ClusterDeployment,
    Deployment,
    cluster_deployment,
    sentinel_deployment,
    wait_until,
)
from tests.support.workers import WAIT_TIMEOUT_S, eventually, fast_options, running_worker


@pytest.fixture(autouse=True)
def _disable_rechecks(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (async_waiter, sync_waiter):
        monkeypatch.setattr(module, "RECHECK_INTERVAL_S", 3_600.0)


async def enqueue(app: EchoMQ, queue: str) -> JobHandle[Any]:
    return await app.task_by_name("task", queue=queue).aenqueue()


async def complete(app: EchoMQ, queue: str) -> None:
    jobs = app.ajobs(queue)
    job = await jobs.consumer.claim(lease_ms=3_600_000)
    assert isinstance(job, Claimed)
    await jobs.consumer.update_progress(job.job_id, b"line")
    await jobs.consumer.complete(job.job_id, job.token, result=b"42", result_ttl_ms=3_600_000)


def start_waits(handle: JobHandle[Any]) -> "asyncio.Future[Any]":
    return asyncio.gather(handle.aresult(WAIT_TIMEOUT_S), asyncio.to_thread(handle.result, WAIT_TIMEOUT_S))


async def wait_for_watchers(deployment: Deployment, handle: JobHandle[Any]) -> None:
    """Wait until the async and the sync waiter have both registered with the job."""
    row = QueueKeys(handle.definition.queue).job(handle.job_id)

    def has_both() -> bool:
        return len((deployment.owner(row).call("HGET", row, "watchers") or b"").split()) == 2

    await asyncio.to_thread(wait_until, has_both, "the waiters to register")


async def test_frozen_node_does_not_delay_other_queues(cluster: ClusterDeployment) -> None:
    frozen = cluster.servers[0]
    stalled_queue, queue = cluster.queue_on(frozen), cluster.queue_on(cluster.servers[1])
    # With these timeouts, anything that waits for the frozen node fails the test.
    async with EchoMQ(f"{cluster.url}?socket_timeout=3600&socket_connect_timeout=3600") as app:
        first, second, handle = [await enqueue(app, name) for name in (stalled_queue, stalled_queue, queue)]
        stalled = [start_waits(first)]
        await wait_for_watchers(cluster, first)
        frozen.freeze()
        try:
            async with asyncio.timeout(WAIT_TIMEOUT_S / 2):
                stalled.append(start_waits(second))
                waits, events = start_waits(handle), handle.aevents()
                await wait_for_watchers(cluster, handle)
                assert isinstance(await anext(events), JobChanged)
                assert (await asyncio.to_thread(handle.status)).state is JobState.PENDING
                await complete(app, queue)
                assert await waits == [42, 42]
                assert JobProgressed("line") in [event async for event in events]
        finally:
            frozen.thaw()
            await asyncio.to_thread(cluster.wait_until_ready)
        for _ in stalled:
            await complete(app, stalled_queue)
        assert await asyncio.gather(*stalled) == [[42, 42]] * 2


async def test_queues_on_one_node_share_a_subscription(cluster: ClusterDeployment) -> None:
    node = cluster.servers[1]
    async with EchoMQ(cluster.url) as app:
        for prefix in "abc":
            handle = await enqueue(app, queue := cluster.queue_on(node, prefix))
            waits = start_waits(handle)
            await wait_for_watchers(cluster, handle)
            await complete(app, queue)
            assert await waits == [42, 42]
        connections = [len(reply.splitlines()) for reply in cluster.call_all("CLIENT", "LIST", "TYPE", "pubsub")]
        assert connections == [0, 2, 0]


async def test_waits_survive_a_slot_move(cluster: ClusterDeployment) -> None:
    queues = [cluster.queue_on(cluster.servers[0], prefix) for prefix in ("first", "second", "third")]
    async with EchoMQ(cluster.url) as app:
        waits = []
        for queue in queues:
            waits.append(start_waits(handle := await enqueue(app, queue)))
            await wait_for_watchers(cluster, handle)
        for queue, target in zip(queues, cluster.servers[1:], strict=False):
            await asyncio.to_thread(cluster.move_slot, QueueKeys(queue).base, target)
        for queue in queues:
            await complete(app, queue)
        async with asyncio.timeout(WAIT_TIMEOUT_S / 2):  # A wait that times out checks its job one last time.
            assert await asyncio.gather(*waits) == [[42, 42]] * 3


async def test_status_counts_the_workers_of_a_queue_on_any_node(cluster: ClusterDeployment) -> None:
    queues = [cluster.queue_on(node) for node in cluster.primaries]
    async with EchoMQ(cluster.url) as app:

        @app.task(name="task", queue=queues[0])
        async def task() -> None:
            await asyncio.Event().wait()

        for queue in queues:
            await app.ajobs(queue).set_limits(concurrency=1)
        pending = [(await task.options(queue=queue).aenqueue_many([(), ()]))[1] for queue in queues]

        async def is_counted() -> bool:
            statuses = [await handle.astatus() for handle in pending]
            statuses += [await asyncio.to_thread(handle.status) for handle in pending]
            return all(status.workers == 1 for status in statuses)

        async with running_worker(Worker(app, queues=queues, options=fast_options(shutdown_timeout=0))):
            await eventually(is_counted)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "freeze"),
    [
        pytest.param(sentinel_deployment, False, id="sentinel killed"),
        pytest.param(sentinel_deployment, True, id="sentinel frozen", marks=pytest.mark.extended),
        pytest.param(partial(cluster_deployment, replicas=1), False, id="cluster killed", marks=pytest.mark.extended),
        pytest.param(partial(cluster_deployment, replicas=1), True, id="cluster frozen", marks=pytest.mark.extended),
    ],
)
async def test_waits_resume_after_a_failover_that_loses_their_registration(
    start: Callable[..., AbstractContextManager[Deployment]], freeze: bool
) -> None:
    keys = QueueKeys("mail")
    with start(failure_timeout_ms=1000) as deployment:
        async with EchoMQ(deployment.url) as app, asyncio.timeout(WAIT_TIMEOUT_S * 0.9):
            handle = await enqueue(app, "mail")
            waits, events = start_waits(handle), handle.aevents()
            await anext(events)
            await wait_for_watchers(deployment, handle)
            old = deployment.owner(keys.base)
            old.call("HDEL", keys.job(handle.job_id), "watchers")  # As if the replica had never received them.
            await asyncio.to_thread(deployment.wait_for_replication)
            await asyncio.to_thread(deployment.fail, old, freeze=freeze)

            await wait_for_watchers(deployment, handle)
            await complete(app, "mail")
            assert await waits == [42, 42]
            *others, last = [event async for event in events]
            assert others.count(JobProgressed("line")) == 1
            assert isinstance(last, JobChanged)
            assert last.status.state is JobState.COMPLETED


async def test_output_of_a_sharded_queue_is_followed_on_every_node(cluster: ClusterDeployment) -> None:
    async def count(ctx: Context, last: int) -> None:
        for number in range(last):
            await ctx.aemit(number)

    async def read(job: JobHandle[None]) -> list[object]:
        return [chunk.value async for chunk in job.aoutput()]

    async with EchoMQ(cluster.url, shards={"default": 3}) as app:
        task = app.task(name="count")(count)
        jobs = [task.handle(job.job_id) for job in [await task.aenqueue(last) for last in range(12)]]
        readers = asyncio.gather(*map(read, jobs))
        async with running_worker(Worker(app, options=fast_options())):
            assert await asyncio.wait_for(readers, WAIT_TIMEOUT_S) == [list(range(last)) for last in range(12)]
        assert [chunk.value for chunk in await asyncio.to_thread(list, jobs[2].output())] == [0, 1]
