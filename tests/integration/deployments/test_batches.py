"""Batch tasks on a sharded queue of a cluster."""

import asyncio

from echomq import EchoMQ, Worker
from echomq.tasks import BatchItem
from tests.support.topologies import ClusterDeployment
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker


async def test_lanes_on_every_shard_fill_their_batches(cluster: ClusterDeployment) -> None:
    async with EchoMQ(cluster.url, shards={"default": 3}) as app:

        @app.batch_task(max_size=20, max_wait=3600, per_lane=True)
        def count(items: list[BatchItem[int, int]]) -> None:
            for item in items:
                item.complete(len(items))

        jobs = [job for lane in range(6) for job in await count.options(lane=lane).aenqueue_many([(0,)] * 20)]
        async with running_worker(Worker(app, options=fast_options())):
            assert await asyncio.gather(*(job.aresult(WAIT_TIMEOUT_S) for job in jobs)) == [20] * 120
