"""A replica that is copying the primary's data does not delay writes, and leaving it out loses no confirmed write."""

import asyncio
import contextlib
import os
from collections.abc import Iterator

import pytest

from echomq import Worker
from echomq.cli.doctor.snapshot import Level
from tests.faults.failover.test_replicas import (
    KEY,
    QUEUE,
    Producers,
    frozen,
    probing,
    recommended_sentinels,
    replicated_app,
    wait_until_listed,
)
from tests.integration.cli.test_doctor import run_doctor
from tests.integration.engine.helpers import define_double
from tests.support.topologies import Deployment, Node, cluster_deployment, sentinel_deployment, wait_until
from tests.support.workers import running_worker

pytestmark = pytest.mark.slow
extended = pytest.mark.extended

DISK = ("repl-diskless-sync", "no")
DISKLESS = ("repl-diskless-sync", "yes")
KEEPS_OLD_DATA = ("repl-diskless-load", "swapdb")
DUAL_CHANNEL = ("dual-channel-replication-enabled", "yes")


@contextlib.contextmanager
def loading(primary: Node, replica: Node) -> Iterator[None]:
    """Have a replica copy the data again, and keep it loading during the block."""
    # While it loads, a server only responds between chunks of this size.
    replica.call("CONFIG", "SET", "key-load-delay", 20_000, "loading-process-events-interval-bytes", 1024)
    replica.call("CONFIG", "SET", "masteruser", "nobody", "masterauth", "wrong")
    replica.call("CLIENT", "KILL", "TYPE", "master")
    primary.call("CONFIG", "SET", "repl-backlog-size", "16kb")
    primary.call("MSET", *(part for n in range(5000) for part in (KEY + b"filler%d" % n, os.urandom(100))))

    def has_fallen_behind() -> bool:
        primary.call("SET", KEY + b"filler", bytes(20_000))
        oldest = int(primary.info("replication")["repl_backlog_first_byte_offset"])
        return oldest > int(replica.info("replication")["slave_repl_offset"]) + 1

    def is_loading() -> bool:
        info = replica.info("persistence")
        return "1" in (info["loading"], info["async_loading"])

    wait_until(has_fallen_behind, "the backlog to overflow")
    replica.call("CONFIG", "SET", "masteruser", "", "masterauth", "")
    wait_until(is_loading, "the replica to start loading")
    yield
    replica.call("CONFIG", "SET", "key-load-delay", 0)


def count_acknowledgements(primary: Node) -> object:
    with primary.connect() as connection:
        connection.execute("SET", KEY + b"filler", 1)
        return connection.execute("WAIT", 2, 100)


async def check_work_continues(deployment: Deployment, url: str, setting: tuple[str, str]) -> None:
    primary = deployment.owner(KEY)
    replica = deployment.replicas_of(primary)[0]
    if not primary.call("CONFIG", "GET", setting[0]):
        pytest.skip(f"the server has no {setting[0]}")
    deployment.call_all("CONFIG", "SET", *setting)
    async with probing(url, wait_s=0.5) as prober, replicated_app(url) as app:
        double = define_double(app, QUEUE)
        with loading(primary, replica):
            assert await prober.confirmations() == [True, True]
            async with running_worker(Worker(app, [QUEUE])):
                assert await (await double.aenqueue(2)).aresult(timeout=30) == 4
            assert count_acknowledgements(primary) == 1
        wait_until(lambda: count_acknowledgements(primary) == 2, "the replica to finish loading")
    async with probing(url) as prober:
        with frozen(replica):
            assert await prober.confirmations() == [False, False]


@pytest.mark.parametrize(
    "setting",
    [DISKLESS, *(pytest.param(setting, marks=extended) for setting in (DISK, KEEPS_OLD_DATA, DUAL_CHANNEL))],
    ids="=".join,
)
@pytest.mark.parametrize("topology", ["sentinel", "address"])
async def test_replica_is_only_waited_for_once_it_has_loaded(topology: str, setting: tuple[str, str]) -> None:
    with recommended_sentinels() as deployment:
        for sentinel in deployment.sentinels:  # They keep listing the replica as healthy, normally for ten seconds.
            sentinel.call("SENTINEL", "DEBUG", "info-period", 600_000)
        url = deployment.url if topology == "sentinel" else deployment.node_url(deployment.primary)
        await check_work_continues(deployment, url, setting)


async def test_loading_replica_does_not_hide_that_another_was_promoted() -> None:
    with sentinel_deployment(replicas=3) as deployment:
        slow, promoted, _ = deployment.replicas
        with loading(deployment.primary, slow):
            async with probing(deployment.url) as connected, probing(deployment.url) as newcomer:
                await connected.wait_until_confirmed()
                for sentinel in deployment.sentinels:  # Otherwise they would undo the promotion.
                    sentinel.call("SENTINEL", "DEBUG", "info-period", 600_000)
                promoted.call("REPLICAOF", "NO", "ONE")
                assert await connected.confirmations() == await newcomer.confirmations() == [False, False]


@extended
async def test_failover_while_a_replica_loads_loses_no_confirmed_job() -> None:
    with recommended_sentinels(down_after_ms=2000) as deployment:
        producers = Producers(deployment.url)
        async with producers.running():
            with loading(deployment.primary, deployment.replicas[0]):
                await producers.make_progress()
                await asyncio.to_thread(deployment.fail, deployment.primary)
        assert await producers.lost() == []


async def test_loading_replica_is_not_one_of_a_stated_number(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ECHOMQ_DURABILITY", "replicated:2")
    with recommended_sentinels() as deployment:
        url = deployment.node_url(deployment.primary)
        deployment.primary.call("SET", KEY + b"filler", 1)  # The replicas' offsets stay 0 for up to a second.
        assert "durability" not in run_doctor(url, code=None)
        async with probing(url, count=2) as prober:
            with loading(deployment.primary, deployment.replicas[0]):
                assert await prober.confirmations() == [False, False]
                assert run_doctor(url, code=None)["durability"].level == Level.PROBLEM
            await prober.wait_until_confirmed()
        assert "durability" not in run_doctor(url, code=None)


@pytest.mark.parametrize(
    ("setting", "hostnames"),
    [
        pytest.param(KEEPS_OLD_DATA, True, id="hostnames"),
        *(
            pytest.param(s, False, marks=extended, id="=".join(s))
            for s in (DISK, DISKLESS, KEEPS_OLD_DATA, DUAL_CHANNEL)
        ),
    ],
)
async def test_replica_in_the_slot_map_is_only_waited_for_once_it_has_loaded(
    setting: tuple[str, str], hostnames: bool
) -> None:
    with cluster_deployment(primaries=1, replicas=2, failure_timeout_ms=5000, hostnames=hostnames) as cluster:
        wait_until_listed(cluster, replicas=2)
        await check_work_continues(cluster, cluster.url, setting)
