"""Producers check the eviction policy of the primary that would store their jobs."""

import pytest

from echomq import EchoMQ
from echomq._utils.errors import EvictionPolicyError
from tests.support.topologies import ClusterDeployment, sentinel_deployment

pytestmark = pytest.mark.slow

EVICT = ("CONFIG", "SET", "maxmemory", "100mb", "maxmemory-policy", "allkeys-lru")


async def test_cluster_refuses_only_the_queues_of_a_primary_that_evicts(cluster: ClusterDeployment) -> None:
    safe, evicting, _ = cluster.primaries
    evicting.call(*EVICT)
    try:
        async with EchoMQ(cluster.url) as app:
            kept, refused = app.ajobs(cluster.queue_on(safe)), app.ajobs(cluster.queue_on(evicting))
            for _ in range(2):
                await kept.enqueue(b"")
                with pytest.raises(EvictionPolicyError, match=evicting.address):
                    await refused.enqueue(b"")
            assert ((await kept.counts())["pending"], (await refused.counts())["pending"]) == (2, 0)
    finally:
        evicting.call("CONFIG", "SET", "maxmemory", "0", "maxmemory-policy", "noeviction")


def test_sentinel_url_refuses_a_primary_that_evicts() -> None:
    with sentinel_deployment() as deployment, EchoMQ(deployment.url) as app:
        deployment.primary.call(*EVICT)
        with pytest.raises(EvictionPolicyError):
            app.jobs("q").enqueue(b"")
        with EchoMQ(f"{deployment.url}{'&' if '?' in deployment.url else '?'}accept_eviction=true") as accepting:
            accepting.jobs("q").enqueue(b"")
        assert app.jobs("q").counts()["pending"] == 1
