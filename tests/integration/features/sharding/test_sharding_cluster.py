"""Sharded queues on a cluster of three primaries."""

import asyncio
from collections.abc import Iterator

import pytest

from echomq import ConnectionOptions, EchoMQ, Worker
from echomq._utils.errors import ShardCountError
from echomq.app import state_of
from echomq.errors import ConnectionFailedError
from echomq.features.sharding.layout import job_shard
from echomq.protocol import StoredState
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.testing import server_app
from tests.support.cli import cli
from tests.support.topologies import ClusterDeployment, cluster_deployment

SHARDS = 12


@pytest.fixture(scope="module")
def cluster() -> Iterator[ClusterDeployment]:
    with cluster_deployment(failure_timeout_ms=60_000, persistent=True) as deployment:
        yield deployment


def double(number: int) -> int:
    return 2 * number


@pytest.mark.slow
def test_jobs_are_spread_over_the_primaries_and_found_again(cluster: ClusterDeployment) -> None:
    app = EchoMQ(queue="spread", shards={"spread": SHARDS})
    task = app.task(double)
    with server_app(cluster.url, app) as test:
        task.enqueue_many([(1,)] * 3000)
        sizes = cluster.call_all("DBSIZE")
        assert max(sizes) / sum(sizes) <= 0.40
        assert cli(f"queue counts spread --url {cluster.url} --json").data["pending"] == 3000
        assert cli(f"queue purge spread --yes --url {cluster.url} --json").data["purged"] == 3000

        ids = [task.options(lane=number).enqueue(number).job_id for number in range(12)]
        test.drain()
        assert [task.handle(job_id).result(30) for job_id in ids] == [2 * number for number in range(12)]
        assert [app.handle(job_id).result(30) for job_id in ids] == [2 * number for number in range(12)]


@pytest.mark.slow
def test_lane_of_a_sharded_queue_runs_in_priority_order(cluster: ClusterDeployment) -> None:
    app, started = EchoMQ(queue="ranked", shards={"ranked": SHARDS}), list[int]()

    @app.task(lane="acme")
    async def record(priority: int) -> None:
        started.append(priority)

    with server_app(cluster.url, app) as test:
        record.enqueue_many([record.options(priority=priority).message(priority) for priority in (0, -1, 9, 3)])
        test.drain()
    assert started == [9, 3, 0, -1]


async def test_waiters_are_notified_by_every_shard(cluster: ClusterDeployment) -> None:
    async with EchoMQ(cluster.url, queue="waited", shards={"waited": SHARDS}) as app:
        task = app.task(double)
        jobs = [await task.options(lane=number).aenqueue(number) for number in range(24)]
        # Shorter than the periodic check of the waiters, so only notifications can end these waits in time.
        waits = [job.aresult(25) for job in jobs] + [task.handle(job.job_id).aresult(25) for job in jobs]
        results = asyncio.gather(*waits, asyncio.to_thread(task.handle(jobs[5].job_id).result, 25))
        async with Worker(app):
            assert await results == [2 * number for number in range(24)] * 2 + [10]


@pytest.mark.slow
@pytest.mark.parametrize("shard", [0, 1])
def test_producer_restores_the_count_on_the_shard_it_writes_to(cluster: ClusterDeployment, shard: int) -> None:
    queue = f"lost{shard}"
    with EchoMQ(cluster.url, shards={queue: SHARDS}) as app, EchoMQ(cluster.url, shards={queue: 3}) as other:
        shards = app.jobs(queue).shards()
        for client in shards:
            state_of(app).session.sync.command("DEL", client.keys.meta, key=client.keys.meta)
        shards[shard].enqueue(b"x")
        found = [
            state_of(app).session.sync.command("EXISTS", client.keys.meta, key=client.keys.meta) for client in shards
        ]
        assert found == [int(index == shard) for index in range(SHARDS)]
        with pytest.raises(ShardCountError) as raised:
            other.jobs(queue)._router.check_count()
    assert raised.value.stored == SHARDS


@pytest.mark.slow
def test_new_client_does_not_need_the_node_of_the_first_shard(cluster: ClusterDeployment) -> None:
    with EchoMQ(cluster.url, shards={"outage": SHARDS}) as first:
        first.jobs("outage")._router.check_count()
    owners = [cluster.owner(QueueKeys("outage", None, shard).base) for shard in range(SHARDS)]
    any_id = JobId.parse("JOB0NgWefAEJfs")
    lane = next(lane for lane in range(100) if owners[job_shard(any_id, lane, SHARDS)] is not owners[0])

    def open_app(shards: int) -> EchoMQ:
        options = ConnectionOptions(reply_timeout=1)
        return EchoMQ(cluster.url, queue="outage", shards={"outage": shards}, connection=options)

    owners[0].kill()
    try:
        with open_app(SHARDS) as app:
            job = app.task(double).options(lane=lane).enqueue(1)
            assert app.jobs("outage").get_state(job.job_id) is StoredState.PENDING
            assert app.handle(job.job_id).status().state == "pending"
            with pytest.raises(ConnectionFailedError):
                app.jobs("outage").counts()
        with open_app(3) as app, pytest.raises(ShardCountError):
            app.jobs("outage")._router.check_count()
    finally:
        owners[0].start()
        cluster.wait_until_ready()
