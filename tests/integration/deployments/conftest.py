"""A cluster that the tests of this directory share. They must leave every node running."""

from collections.abc import Iterator

import pytest

from tests.support.serverless import ServerlessProxy, serverless_proxy
from tests.support.topologies import ClusterDeployment, cluster_deployment


@pytest.fixture(scope="package")
def shared_cluster() -> Iterator[ClusterDeployment]:
    with cluster_deployment(primaries=3, replicas=0) as started:
        yield started


@pytest.fixture
def cluster(shared_cluster: ClusterDeployment) -> ClusterDeployment:
    shared_cluster.flush()
    return shared_cluster


@pytest.fixture(scope="package")
def shared_serverless() -> Iterator[ServerlessProxy]:
    with serverless_proxy() as proxy:
        yield proxy


@pytest.fixture
def serverless(shared_serverless: ServerlessProxy) -> Iterator[ServerlessProxy]:
    """An empty imitation of ElastiCache Serverless. A test fails if it leaves anything in `refused`."""
    shared_serverless.restriction = None
    shared_serverless.node.call("FLUSHALL")
    shared_serverless.refused.clear()
    yield shared_serverless
    assert not shared_serverless.refused
