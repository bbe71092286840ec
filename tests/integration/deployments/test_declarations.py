"""Declared schedules and limits follow the nodes of a deployment, and are restored when those lose their data."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from echomq.wiring import declarations
from tests.support.releases import Releases
from tests.support.topologies import ClusterDeployment, sentinel_deployment
from tests.support.workers import eventually


@pytest.mark.slow
async def test_schedule_moves_to_a_sharded_queue_and_is_restored(
    cluster: ClusterDeployment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(declarations, "_INTERVAL_MS", 30)
    async with AsyncExitStack() as stack:
        releases = Releases(cluster.url, stack)
        async with await releases.start(await releases.release("old")):
            await releases.wait_for_runs("old")
            async with await releases.start(new := await releases.release("new", "b", shards=3)):
                await releases.wait_for_runs("new")
        await releases.run_remaining(a=1, b=3)
        releases.assert_one_run_per_tick()

        await releases.start(new)
        await releases.wait_for_runs("new")
        cluster.flush()
        await releases.wait_for_runs("new", 10)


@pytest.mark.slow
async def test_schedule_and_limits_are_restored_after_a_sentinel_failover(monkeypatch: pytest.MonkeyPatch) -> None:
    async def has_limit() -> bool:
        return (await app.ajobs("a").get_limits()).concurrency == 5

    monkeypatch.setattr(declarations, "_INTERVAL_MS", 30)
    with sentinel_deployment(failure_timeout_ms=1000) as deployment:
        async with AsyncExitStack() as stack:
            releases = Releases(deployment.url, stack)
            app = await releases.release("same")
            app.limits("a", concurrency=5)
            await releases.start(app)
            await releases.wait_for_runs("same")
            promoted = await asyncio.to_thread(deployment.fail, deployment.primary)
            await releases.wait_for_runs("same")
            promoted.call("FLUSHALL")  # As if nothing had been replicated.
            await eventually(has_limit)
            await releases.wait_for_runs("same", 20)  # More than the worker can have claimed before.
