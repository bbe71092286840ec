"""Routing on a real cluster."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from echomq._utils.errors import ClusterDownError, SlotMigratingError
from echomq.connector.aio.connector import AsyncConnector
from echomq.connector.options import ConnectionOptions
from echomq.errors import (
    ConnectionFailedError,
    DisconnectedError,
    OutcomeUnknownError,
    ProtocolVersionError,
    ServerError,
)
from echomq.protocol import Enqueued
from echomq.protocol.enqueue.calls import enqueue
from echomq.protocol.ids import Minter
from echomq.protocol.keys import DATA_VERSION_KEY, VERSION_KEY, QueueKeys, key_slot
from echomq.protocol.maintenance.calls import reap
from tests.integration.connector.adapters import (
    Connector,
    ConnectorFactory,
    assert_subscribed_on,
    connect_error,
    open_connector,
)
from tests.support.servers import RealServer, free_port
from tests.support.tls import make_certificates
from tests.support.topologies import ClusterDeployment, Node, cluster_deployment, wait_until

MINTER = Minter(1)
NEVER_S = 600
"""A timeout that cannot be what ends a wait."""


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[ClusterDeployment]:
    with cluster_deployment(failure_timeout_ms=600_000) as running:
        yield running


@pytest.fixture
def cluster(shared_cluster: ClusterDeployment) -> ClusterDeployment:
    shared_cluster.flush()
    return shared_cluster


@pytest.fixture
async def client(factory: ConnectorFactory, cluster: ClusterDeployment) -> AsyncIterator[Connector]:
    async with open_connector(factory, cluster.url) as connector:
        yield connector


def keys_on(cluster: ClusterDeployment, node: Node) -> QueueKeys:
    return QueueKeys(cluster.queue_on(node))


def rejected_calls(node: Node, code: str) -> int:
    return int(node.info("errorstats").get(f"errorstat_{code}", "count=0").removeprefix("count="))


async def enqueue_one(client: Connector, keys: QueueKeys) -> None:
    job_id = MINTER.mint()
    assert await client.run(enqueue(keys, job_id, b"x")) == Enqueued(job_id)


@pytest.mark.parametrize("resp", [2, 3])
@pytest.mark.parametrize("index", range(3))
async def test_plain_url_of_any_node_reaches_every_queue(
    factory: ConnectorFactory, cluster: ClusterDeployment, index: int, resp: int
) -> None:
    async with open_connector(factory, cluster.node_url(cluster.servers[index]), resp=resp) as client:
        for number in range(30):
            await enqueue_one(client, QueueKeys(f"queue{number}"))
        assert {node.port for node in await client.primaries()} == {node.port for node in cluster.servers}


async def test_primaries_are_known_before_the_first_call(factory: ConnectorFactory, cluster: ClusterDeployment) -> None:
    async with open_connector(factory, cluster.node_url(cluster.owner(VERSION_KEY))) as client:
        assert len(await client.primaries()) == 3


async def test_pipeline_is_split_by_node_and_keeps_its_order(client: Connector, cluster: ClusterDeployment) -> None:
    queues = [keys_on(cluster, node) for node in cluster.servers]
    job_ids = MINTER.mint_many(30)
    for node in await client.primaries():
        await client.command("PING", node=node)
    redirects = [rejected_calls(node, "MOVED") for node in cluster.servers]
    calls = [enqueue(queues[index % 3], job_id, b"x") for index, job_id in enumerate(job_ids)]
    assert await client.run_all(calls) == [Enqueued(job_id) for job_id in job_ids]
    assert [node.call("ZCARD", keys.pending) for node, keys in zip(cluster.servers, queues, strict=True)] == [10] * 3
    # A handshake of the discovery connection is redirected too, but no call was.
    assert sum(rejected_calls(node, "MOVED") for node in cluster.servers) - sum(redirects) < 10


async def test_command_for_a_node_is_not_redirected(client: Connector, cluster: ClusterDeployment) -> None:
    other = next(node for node in await client.primaries() if node.port != cluster.owner(b"key").port)
    with pytest.raises(ServerError, match="MOVED"):
        await client.command("GET", "key", node=other)
    assert await client.command("GET", "key", key=b"key") is None


async def test_call_follows_a_moved_slot(client: Connector, cluster: ClusterDeployment) -> None:
    keys = QueueKeys("moving")
    await enqueue_one(client, keys)
    target = cluster.move_slot(keys.base)
    await enqueue_one(client, keys)
    assert target.call("ZCARD", keys.pending) == 2


async def test_command_follows_ask_without_changing_the_owner(client: Connector, cluster: ClusterDeployment) -> None:
    moved, kept = b"{ask}moved", b"{ask}kept"
    for key in (moved, kept):
        await client.command("SET", key, key, key=key)
    move = cluster.begin_move(moved)
    move.migrate([moved])
    try:
        assert [await client.command("GET", key, key=key) for key in (moved, kept, moved)] == [moved, kept, moved]
    finally:
        move.finish()


@pytest.mark.slow
async def test_call_waits_for_a_migration_to_finish(client: Connector, cluster: ClusterDeployment) -> None:
    keys = QueueKeys("migrating")
    await enqueue_one(client, keys)
    move = cluster.begin_move(keys.base)
    try:
        with pytest.raises(SlotMigratingError):
            await client.run(enqueue(keys, MINTER.mint(), b"x"), reply_timeout_ms=1000)
        rejected = rejected_calls(move.source, "TRYAGAIN")
        waiting = asyncio.ensure_future(client.run(enqueue(keys, MINTER.mint(), b"x"), reply_timeout_ms=60_000))
        await asyncio.to_thread(wait_until, lambda: rejected_calls(move.source, "TRYAGAIN") > rejected, "TRYAGAIN")
    finally:
        await asyncio.to_thread(move.finish)
    assert isinstance(await waiting, Enqueued)
    assert move.target.call("ZCARD", keys.pending) == 2


async def test_reap_does_not_wait_for_a_migration(client: Connector, cluster: ClusterDeployment) -> None:
    """It would run the moment that the migration ends, before the workers can renew their leases."""
    keys = QueueKeys("reaping")
    await enqueue_one(client, keys)
    move = cluster.begin_move(keys.base)
    try:
        rejected = rejected_calls(move.source, "TRYAGAIN")
        with pytest.raises(SlotMigratingError):
            await client.run(reap(keys, limit=1), reply_timeout_ms=30_000)
        assert rejected_calls(move.source, "TRYAGAIN") - rejected < 10
    finally:
        await asyncio.to_thread(move.finish)
    assert not (await client.run(reap(keys, limit=1))).recovered


@pytest.mark.slow
async def test_subscription_follows_its_slot(client: Connector, cluster: ClusterDeployment) -> None:
    channel = QueueKeys("events").events
    async with client.subscribe(channel.decode()) as subscriber:
        assert cluster.owner(channel).call("PUBSUB", "NUMSUB", channel)[1] == 1
        await assert_subscribed_on(cluster.move_slot(channel), subscriber, channel)


async def test_long_poll_follows_its_slot(cluster: ClusterDeployment) -> None:
    key = QueueKeys("parked").wake
    async with AsyncConnector(ConnectionOptions(url=cluster.url)) as client:
        poller = client.long_poll(key)
        parked = asyncio.ensure_future(poller.park(NEVER_S * 1000))
        source = cluster.owner(key)
        await asyncio.to_thread(wait_until, lambda: source.info("clients")["blocked_clients"] == "1", "BLPOP")
        target = await asyncio.to_thread(cluster.move_slot, key)
        assert await parked is None
        target.call("LPUSH", key, "token")
        while (token := await poller.park(NEVER_S * 1000)) is None:
            pass
        assert token == b"token"


@pytest.mark.slow
async def test_frozen_node_does_not_block_the_others(factory: ConnectorFactory, cluster: ClusterDeployment) -> None:
    frozen = cluster.owner(VERSION_KEY)
    stuck_keys = keys_on(cluster, frozen)
    healthy = [keys_on(cluster, node) for node in cluster.servers if node is not frozen]
    async with open_connector(factory, cluster.url, reply_timeout=NEVER_S) as client:
        await enqueue_one(client, stuck_keys)
        frozen.freeze()
        try:
            stuck = asyncio.ensure_future(enqueue_one(client, stuck_keys))
            async with open_connector(factory, cluster.url, reply_timeout=NEVER_S) as newcomer:
                for keys in healthy:
                    await enqueue_one(client, keys)
                    await enqueue_one(newcomer, keys)
            assert not stuck.done()
        finally:
            frozen.thaw()
        await stuck


@pytest.mark.slow
async def test_unassigned_slot_is_reported(client: Connector, cluster: ClusterDeployment) -> None:
    keys = QueueKeys("unassigned")
    owner, slot = cluster.owner(keys.base), key_slot(keys.base)
    for node in sorted(cluster.servers, key=lambda node: node is not owner):
        node.call("CLUSTER", "DELSLOTS", slot)
    try:
        with pytest.raises(ClusterDownError, match=r"not assigned|not serving"):
            await client.run(enqueue(keys, MINTER.mint(), b"x"), reply_timeout_ms=1000)
        await enqueue_one(client, QueueKeys("assigned"))
    finally:
        owner.call("CLUSTER", "ADDSLOTS", slot)
        for node in cluster.servers:
            node.call("CLUSTER", "SETSLOT", slot, "NODE", owner.cluster_id)


@pytest.mark.parametrize(("key", "value"), [(VERSION_KEY, "echomq:9.0.0"), (DATA_VERSION_KEY, "999")])
async def test_versions_are_checked_whichever_node_is_used(
    factory: ConnectorFactory, cluster: ClusterDeployment, key: bytes, value: str
) -> None:
    cluster.owner(key).call("SET", key, value)
    other = cluster.other_primary(VERSION_KEY)
    async with open_connector(factory, cluster.node_url(other)) as client:
        with pytest.raises(ProtocolVersionError):
            await enqueue_one(client, keys_on(cluster, other))


@pytest.mark.slow
async def test_unreachable_seed_is_skipped(factory: ConnectorFactory, cluster: ClusterDeployment) -> None:
    async with open_connector(factory, cluster.url.replace("://", f"://127.0.0.1:{free_port()},")) as client:
        await enqueue_one(client, QueueKeys("q"))


async def test_error_names_every_unreachable_seed(factory: ConnectorFactory) -> None:
    error = await connect_error(factory, "cluster://127.0.0.1:1,127.0.0.1:2")
    assert isinstance(error, DisconnectedError)
    assert "127.0.0.1:1" in str(error)
    assert "127.0.0.1:2" in str(error)


async def test_cluster_url_of_a_standalone_server_is_rejected(factory: ConnectorFactory, server: RealServer) -> None:
    assert type(await connect_error(factory, f"cluster://127.0.0.1:{server.port}")) is ConnectionFailedError


@pytest.mark.extended
async def test_tls_with_announced_hostnames(factory: ConnectorFactory, tmp_path: Path) -> None:
    with cluster_deployment(tls=make_certificates(tmp_path), password="secret") as cluster:
        async with open_connector(factory, cluster.node_url(cluster.servers[0])) as client:
            for endpoint_type in ("hostname", "ip", "unknown-endpoint"):
                cluster.call_all("CONFIG", "SET", "cluster-preferred-endpoint-type", endpoint_type)
                async with open_connector(factory, cluster.url) as newcomer:
                    for node in cluster.servers:
                        await enqueue_one(newcomer, keys_on(cluster, node))
                await asyncio.to_thread(cluster.move_slot, QueueKeys("q").base)
                await enqueue_one(client, QueueKeys("q"))


@pytest.mark.extended
@pytest.mark.parametrize("freeze", [False, True], ids=["killed", "frozen"])
async def test_calls_move_to_the_promoted_replica(factory: ConnectorFactory, *, freeze: bool) -> None:
    keys = QueueKeys("q")
    with cluster_deployment(replicas=1) as cluster:
        async with open_connector(factory, cluster.url, reply_timeout=NEVER_S, connect_timeout=NEVER_S) as client:
            await enqueue_one(client, keys)
            old = cluster.owner(keys.base)
            old.freeze() if freeze else old.kill()
            try:
                await enqueue_one(client, keys)
            except OutcomeUnknownError:
                await enqueue_one(client, keys)
            assert cluster.wait_for_promotion(old).call("ZCARD", keys.pending) >= 1
