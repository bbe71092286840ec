"""A worker keeps serving the other nodes of a cluster while one is dead or frozen."""

import asyncio
import signal
from collections import Counter
from collections.abc import Iterator

import pytest

from echomq import ConnectionOptions, Context, EchoMQ, Worker, WorkerOptions
from echomq.engine.worker import consumer
from echomq.protocol.keys import VERSION_KEY, QueueKeys
from echomq.supervisor.worker_process.monitors import HealthMonitor
from tests.faults.runtime import sharded
from tests.faults.runtime.helpers import start_worker
from tests.integration.engine.worker.helpers import poll_until
from tests.support.topologies import ClusterDeployment, Node, cluster_deployment
from tests.support.workers import eventually, wait_for_counts

pytestmark = pytest.mark.slow

SHARDS = 6
# A worker that waits for a call to the failed node fails the test instead of just being slow.
NO_TIMEOUTS = ConnectionOptions(reply_timeout=3600)


@pytest.fixture(autouse=True)
def long_shutdown_timeouts() -> None:
    """Keep the real timeouts, because these workers shut down while a node is unresponsive."""


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[ClusterDeployment]:
    with cluster_deployment(failure_timeout_ms=600_000) as started:
        yield started


@pytest.fixture
def cluster(shared_cluster: ClusterDeployment, monkeypatch: pytest.MonkeyPatch) -> Iterator[ClusterDeployment]:
    monkeypatch.setattr(consumer, "SERVICE_STOP_TIMEOUT_MS", 0)
    yield shared_cluster
    for server in shared_cluster.servers:
        restore(server)
    shared_cluster.wait_until_ready()


def restore(node: Node) -> None:
    if node.is_frozen:
        node.thaw()
    elif not node.is_running:
        node.start()


@pytest.mark.parametrize("layout", ["shards", "queues"])
@pytest.mark.parametrize(
    ("failure", "is_running"),
    [
        ("freeze", True),
        pytest.param("freeze", False, marks=pytest.mark.extended),
        pytest.param("kill", True, marks=pytest.mark.extended),
        pytest.param("kill", False, marks=pytest.mark.extended),
    ],
)
async def test_only_slot_keeps_serving_healthy_nodes(
    cluster: ClusterDeployment, queue: str, layout: str, failure: str, is_running: bool
) -> None:
    failed = cluster.owner(VERSION_KEY)
    queues = [queue] if layout == "shards" else [cluster.queue_on(node, f"{queue}-") for node in cluster.servers]
    counts = {queue: SHARDS} if layout == "shards" else {}
    started: Counter[int] = Counter()
    gate = asyncio.Event()

    async def work(part: int) -> None:
        started[part] += 1
        await gate.wait()

    async with EchoMQ(cluster.url, shards=counts) as producer:
        parts = [part for name in queues for part in await producer.ajobs(name).shards()]
        healthy = [number for number, part in enumerate(parts) if cluster.owner(part.keys.base) is not failed]
        task = producer.task(name="work")(work)
        for number, part in enumerate(parts):
            await part.enqueue_many([task.message(number).payload()] * 100)

    app = EchoMQ(cluster.url, shards=counts, connection=NO_TIMEOUTS)
    app.task(name="work")(work)
    worker = Worker(app, queues, options=WorkerOptions(concurrency=1, lease=3600, cancel_timeout=0.1))
    if not is_running:
        getattr(failed, failure)()
    async with app:
        async with worker:
            await poll_until(lambda: bool(started))
            if is_running:
                getattr(failed, failure)()
            gate.set()
            await poll_until(lambda: all(started[number] == 100 for number in healthy))
            for number in healthy:
                await wait_for_counts(app.ajobs(parts[number].queue).shard(parts[number].keys.shard), completed=100)
            report = HealthMonitor(app, worker, stall_ms=30_000).report()
            assert (report.liveness_error, report.readiness_error) == (None, None)
        restore(failed)


@pytest.mark.extended
@pytest.mark.parametrize("failure", ["freeze", "kill"])
async def test_worker_command_starts_and_stops_during_an_outage(cluster: ClusterDeployment, failure: str) -> None:
    failed = cluster.owner(VERSION_KEY)
    cluster.flush()
    async with EchoMQ(cluster.url, shards={"second": SHARDS}) as app:
        healthy = [part for part in await app.ajobs("second").shards() if cluster.owner(part.keys.base) is not failed]
        for part in healthy:
            await part.enqueue(sharded.hold_gil.message(0).payload())
        getattr(failed, failure)()
        async with start_worker(cluster.url, app=f"{sharded.__name__}:app", SHARDS=str(SHARDS)) as worker:
            for part in healthy:
                await wait_for_counts(part, completed=1)
            worker.signal(signal.SIGTERM)
            assert await worker.exit_code() == 0
        restore(failed)


async def test_worker_returns_to_a_node_that_recovers(cluster: ClusterDeployment, queue: str) -> None:
    failed = cluster.servers[1]
    async with EchoMQ(cluster.url, shards={queue: SHARDS}, connection=ConnectionOptions(reply_timeout=1)) as app:
        parts = await app.ajobs(queue).shards()
        async with Worker.raw(app, queue, lambda _: None, options=WorkerOptions(poll_interval=0.02, lease=1)) as worker:
            await poll_until(lambda: [health.is_idle for health in worker.health()] == [True])
            failed.freeze()
            await poll_until(lambda: worker.stats.errors > 0)
            failed.thaw()
            for part in parts:
                await part.enqueue_many([b""] * 50)
            await wait_for_counts(app.ajobs(queue), completed=50 * SHARDS)


async def test_cancellation_does_not_depend_on_other_nodes(cluster: ClusterDeployment, queue: str) -> None:
    async def wait(_ctx: Context) -> None:
        await asyncio.Event().wait()

    async with EchoMQ(cluster.url, shards={queue: SHARDS}, connection=NO_TIMEOUTS) as app:
        parts = await app.ajobs(queue).shards()
        failed = cluster.owner(parts[0].keys.base)
        jobs = [(part, await part.enqueue(b"")) for part in parts if cluster.owner(part.keys.base) is not failed]
        async with Worker.raw(app, queue, wait, options=WorkerOptions(lease=3600, cancel_timeout=0.1)) as worker:
            await wait_for_subscriptions(cluster, queue)
            await poll_until(lambda: worker.running == len(jobs))
            failed.freeze()
            for part, enqueued in jobs:
                await part.cancel(enqueued.job_id)
                await wait_for_counts(part, dead=1)
            failed.thaw()


@pytest.mark.extended
async def test_subscriptions_follow_a_resharding(cluster: ClusterDeployment, queue: str) -> None:
    app = EchoMQ(cluster.url, shards={queue: SHARDS})
    async with app, Worker.raw(app, queue, lambda _: None, options=WorkerOptions(poll_interval=0.02)):
        await wait_for_subscriptions(cluster, queue)
        await asyncio.to_thread(cluster.move_slot, QueueKeys(queue).base)
        await wait_for_subscriptions(cluster, queue)


async def wait_for_subscriptions(cluster: ClusterDeployment, queue: str) -> None:
    """Wait until each shard's owner counts one worker, and each node has one subscribed connection."""
    channels = [QueueKeys(queue, None, shard).cancels for shard in range(SHARDS)]

    async def is_subscribed() -> bool:
        counts = [cluster.owner(channel).call("PUBSUB", "NUMSUB", channel)[1] for channel in channels]
        connections = [len(listed.splitlines()) for listed in cluster.call_all("CLIENT", "LIST", "TYPE", "pubsub")]
        return counts == [1] * SHARDS and connections == [1, 1, 1]

    await eventually(is_subscribed)
