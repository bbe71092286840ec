"""Declared limits and `RateLimited` for a queue whose shards are on different nodes."""

import pytest

from echomq import EchoMQ, Rate, RateLimited, Worker
from tests.support.topologies import ClusterDeployment
from tests.support.workers import eventually, fast_options, running_worker


@pytest.mark.smoke
async def test_worker_limits_and_pauses_every_shard(cluster: ClusterDeployment) -> None:
    async with EchoMQ(cluster.url, namespace="shop", shards={"default": 3}) as app:
        app.limits("default", rate="30/m", concurrency=6)
        jobs = app.ajobs("default")

        @app.task(name="call")
        def call() -> None:
            raise RateLimited(3600)

        async def is_limited_and_paused() -> bool:
            shares = [await shard.get_limits() for shard in await jobs.shards()]
            return all(share.concurrency == 2 and share.paused_until_ms for share in shares)

        await call.aenqueue()
        async with running_worker(Worker(app, options=fast_options())):
            await eventually(is_limited_and_paused)
        assert (await jobs.get_limits()).rate == Rate(30, per=60)
