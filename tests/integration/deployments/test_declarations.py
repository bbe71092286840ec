"""A schedule moves between the nodes of a cluster, and is restored when they lose their data."""

from contextlib import AsyncExitStack

import pytest

from echomq.worker.services import declarations
from tests.support.releases import Releases
from tests.support.topologies import ClusterDeployment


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
