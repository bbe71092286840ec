"""`echomq doctor` on Sentinel and Cluster."""

import pytest

from echomq import EchoMQ, Fail, Worker
from echomq.app import state_of
from echomq.cli.doctor.queue_checks import check_retention
from echomq.cli.doctor.snapshot import Level
from echomq.protocol.retention.calls import measure_records
from tests.integration.cli.test_doctor import run_doctor
from tests.support.topologies import ClusterDeployment, sentinel_deployment, wait_until

pytestmark = pytest.mark.slow


def test_checks_every_primary(cluster: ClusterDeployment) -> None:
    addresses = sorted(node.address for node in cluster.primaries)
    odd_one = cluster.servers[2]
    odd_one.call("CONFIG", "SET", "maxmemory-policy", "volatile-lru", "cluster-require-full-coverage", "yes")
    move = cluster.begin_move(b"key")
    try:
        findings = run_doctor(cluster.node_url(cluster.servers[0]))
    finally:
        move.finish()
        odd_one.call("CONFIG", "SET", "maxmemory-policy", "noeviction", "cluster-require-full-coverage", "no")

    assert (findings["cluster"].level, findings["cluster"].facts["primaries"]) == (Level.OK, addresses)
    assert findings["replicas"].facts["without_replicas"] == addresses
    assert findings["memory"].facts["nodes"] == findings["coverage"].facts["nodes"] == [odd_one.address]
    assert findings["migration"].facts["slots"] == [str(move.slot)]
    assert findings["version"].level == findings["permissions"].level == Level.OK
    assert "visibility" not in findings


@pytest.mark.extended
def test_reports_a_failed_primary_and_checks_the_others(cluster: ClusterDeployment) -> None:
    failed = cluster.servers[0]
    failed.kill()
    try:
        findings = run_doctor(f"{cluster.url}?socket_timeout=1", code=1)
    finally:
        failed.start()
        cluster.wait_until_ready()
    assert findings["cluster"].level == Level.PROBLEM
    assert failed.address in str(findings["cluster"].facts["unreachable"])
    assert "memory" in findings


@pytest.mark.extended
def test_reports_failed_sentinels_and_a_lost_quorum() -> None:
    with sentinel_deployment(sentinel_password="sentinel", failure_timeout_ms=1000) as deployment:
        url, (first, second, last) = deployment.url, deployment.sentinels
        findings = run_doctor(url)
        assert findings["sentinel"].facts["sentinels"] == 3
        assert "failover" not in findings
        first.call("SENTINEL", "SET", deployment.service, "down-after-milliseconds", 30_000)
        assert run_doctor(url)["failover"].level == Level.NOTE
        assert deployment.primary.address in findings["connection"].message
        assert findings["replicas"].level == findings["role"].level == Level.OK

        first.kill()
        second.kill()
        with last.connect() as connection:
            wait_until(lambda: "NOQUORUM" in str(connection.execute("SENTINEL", "CKQUORUM", "echomq")), "no quorum")
        finding = run_doctor(url)["sentinel"]
        assert (finding.level, finding.facts["failed"]) == (Level.PROBLEM, [first.address, second.address])


def test_compares_each_primary_with_its_own_retention_budget(cluster: ClusterDeployment) -> None:
    async def fail() -> None:
        raise Fail("no")

    queues = [cluster.queue_on(node, "retained") for node in cluster.primaries[:2]]
    with EchoMQ(cluster.url) as app:
        handles = [app.task(name=queue, queue=queue)(fail).enqueue() for queue in queues]
        with Worker(app):
            wait_until(lambda: all(handle.status().state == "dead" for handle in handles), "the jobs to fail")
        size = app.inspector().memory(queues[0]).sizes["dead"]

        def reported(budget: int) -> set[object]:
            for queue in queues:
                state_of(app).session.sync.run(measure_records(app.jobs(queue).keys, budget=budget))
            return {finding.facts["queue"] for finding in check_retention(app, None, [])}

        assert reported(4 * size) == set()
        assert reported(2 * size) == set(queues)
