"""The protocol tour on Cluster and Sentinel."""

import pytest

from tests.support.topologies import ClusterDeployment, sentinel_deployment
from tests.support.tour import assert_every_chapter_works

pytestmark = pytest.mark.slow

VERSION_KEYS = {b"{emq}:version", b"{emq}:data_version"}


async def test_tour_runs_on_a_cluster_and_cleans_up(cluster: ClusterDeployment) -> None:
    await assert_every_chapter_works(cluster.url)
    assert {key for keys in cluster.call_all("KEYS", "*") for key in keys} <= VERSION_KEYS


@pytest.mark.extended
async def test_tour_runs_through_sentinel_and_cleans_up() -> None:
    with sentinel_deployment() as deployment:
        await assert_every_chapter_works(deployment.url)
        assert set(deployment.primary.call("KEYS", "*")) == VERSION_KEYS
