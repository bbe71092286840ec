"""The queue collector during failures of a cluster node or a Sentinel primary."""

from contextlib import closing

import pytest

from echomq import EchoMQ
from echomq.connector.options import ConnectionOptions
from echomq.observability.prometheus import QueueCollector
from tests.support.metrics import Scrape, collect
from tests.support.topologies import cluster_deployment, sentinel_deployment, wait_until

pytestmark = pytest.mark.slow


def wait_for(collector: QueueCollector, name: str, expected: dict[str, int], *, registry_up: int = 1) -> Scrape:
    def matching() -> Scrape | None:
        metrics = collect(collector)
        return metrics if (metrics.by("queue", name), metrics.get("registry_up")) == (expected, registry_up) else None

    return wait_until(matching, f"{name} to be {expected}")


@pytest.mark.parametrize("fault", ["kill", pytest.param("freeze", marks=pytest.mark.extended)])
def test_a_failed_node_hides_only_its_own_queues(fault: str) -> None:
    connection = ConnectionOptions(reply_timeout=0.5) if fault == "kill" else None  # Only to save time.
    with (
        cluster_deployment() as cluster,
        EchoMQ(cluster.url, shards={"wide": 3}) as app,
        EchoMQ(cluster.url, connection=connection) as monitor,
    ):
        failed = cluster.owner(b"{emq}:")
        lost, kept = cluster.queue_on(failed, "lost"), cluster.queue_on(cluster.other_primary(b"{emq}:"), "kept")
        for queue in (lost, kept, "wide"):
            for lane in "abcdef":
                app.task_by_name("send", queue=queue).options(lane=lane).enqueue()

        with closing(QueueCollector(monitor, (), cache=0, timeout=0.5)) as collector:
            wait_for(collector, "queue_runnable_jobs", {lost: 6, kept: 6, "wide": 6})
            getattr(failed, fault)()
            app.task_by_name("send", queue=kept).enqueue()
            metrics = wait_for(collector, "queue_runnable_jobs", {kept: 7}, registry_up=0)
            assert metrics.by("queue", "queue_up") == {lost: 0, kept: 1, "wide": 0}
            assert (metrics.get("up"), metrics.get("queue_workers")) == (1, None)

        with closing(QueueCollector(monitor, [lost, kept], cache=0, timeout=0.5)) as started_late:
            wait_for(started_late, "queue_runnable_jobs", {kept: 7}, registry_up=0)
            if fault == "freeze":
                failed.thaw()
                wait_for(started_late, "queue_runnable_jobs", {lost: 6, kept: 7, "wide": 6})


@pytest.mark.extended
def test_follows_a_sentinel_failover() -> None:
    with (
        sentinel_deployment(failure_timeout_ms=1000) as deployment,
        EchoMQ(deployment.url) as app,
        closing(QueueCollector(app, (), cache=0)) as collector,
    ):
        task = app.task_by_name("send", queue="mail").options(lane="red")
        task.enqueue()
        wait_for(collector, "queue_runnable_jobs", {"mail": 1})
        deployment.wait_for_replication()
        deployment.fail(deployment.primary)
        task.enqueue()
        wait_for(collector, "queue_runnable_jobs", {"mail": 2})
