"""Producers during a Sentinel failover, and in a cluster whose `{emq}` node is down."""

import asyncio
import contextlib
from collections.abc import Iterator

import pytest

from echomq import ConnectionOptions, EchoMQ
from echomq.app import state_of
from echomq.protocol.keys import NODES_KEY
from echomq.protocol.queries.records import StoredJob
from tests.integration.engine.helpers import define_double
from tests.integration.engine.producer.test_durability import has_waitaof
from tests.integration.engine.producer.test_enqueue_retry import PATIENT, both, call
from tests.support.handles import shard_of
from tests.support.topologies import ClusterDeployment, cluster_deployment, sentinel_deployment
from tests.support.workers import eventually

pytestmark = pytest.mark.slow


@pytest.mark.extended  # The chaos suite runs a failover by default.
@pytest.mark.parametrize("freeze", [False, True], ids=["kill", "freeze"])
async def test_replicated_enqueues_survive_a_failover(freeze: bool) -> None:
    accepted = []
    is_done = False
    with sentinel_deployment(failure_timeout_ms=1000) as deployment:
        async with EchoMQ(deployment.url, durability="replicated", enqueue_retry_timeout=PATIENT) as app:
            task = define_double(app, "q")

            async def produce(producer: object, *, is_sync: bool) -> None:
                while not is_done:
                    accepted.append(await call(producer, "enqueue", 1, is_sync=is_sync))
                    await asyncio.sleep(0.002)

            async def has_accepted(count: int) -> bool:
                return len(accepted) >= count or producers.done()

            producers = asyncio.gather(*(produce(task, is_sync=number < 2) for number in range(6)))
            await eventually(lambda: has_accepted(50))
            old = deployment.primary
            old.freeze() if freeze else old.kill()
            # Its first try fails before the promotion, but a sentinel has confirmed the URL by then.
            options = ConnectionOptions(reply_timeout=0.5)
            late = EchoMQ(deployment.url, durability="replicated", connection=options, enqueue_retry_timeout=PATIENT)
            late_enqueue = asyncio.ensure_future(define_double(late, "q").aenqueue(1))
            await asyncio.to_thread(deployment.wait_for_promotion, old)
            await asyncio.to_thread(deployment.rejoin, old)
            accepted.append(await late_enqueue)
            await late.aclose()
            target = len(accepted) + 50
            await eventually(lambda: has_accepted(target))
            is_done = True
            await producers

            assert all(handle.is_new for handle in accepted)
            rows = await app.ajobs("q").get_jobs([handle.job_id for handle in accepted])
            assert all(isinstance(row, StoredJob) for row in rows)
            assert (await app.ajobs("q").counts())["pending"] == len(accepted)


@pytest.fixture(scope="module")
def cluster() -> Iterator[ClusterDeployment]:
    with cluster_deployment("--appendfsync", "always", persistent=True, failure_timeout_ms=600_000) as deployment:
        yield deployment


@contextlib.contextmanager
def frozen_lease_owner(cluster: ClusterDeployment) -> Iterator[None]:
    owner = cluster.owner(NODES_KEY)
    owner.freeze()
    try:
        yield
    finally:
        owner.thaw()


def is_leased(app: EchoMQ) -> bool:
    return state_of(app).session.node_id_lease._state.is_leased


def make_renewal_due(app: EchoMQ) -> None:
    """Act as if the lease had run out."""
    state = state_of(app).session.node_id_lease._state
    state.renew_at_ms = state._high_water_ms = 0
    state.minter.release()


@both
async def test_enqueue_does_not_depend_on_the_node_that_leases_ids(cluster: ClusterDeployment, is_sync: bool) -> None:
    queue = cluster.queue_on(cluster.other_primary(NODES_KEY), prefix=f"q{is_sync}")
    options = ConnectionOptions(reply_timeout=3600)  # Waiting for the frozen node would hang the test.
    running, starting = EchoMQ(cluster.url, connection=options), EchoMQ(cluster.url, connection=options)
    tasks = [define_double(app, queue).options(expires_in=600) for app in (running, starting)]
    handles = [await call(tasks[0], "enqueue", 1, is_sync=is_sync)]
    registry = await state_of(running).session.aio.node_for(NODES_KEY)
    with frozen_lease_owner(cluster):
        make_renewal_due(running)
        state_of(running).session.server_clock._reading = None
        state_of(running).session.server_clock._node = registry
        handles += [await call(task, "enqueue", 1, is_sync=is_sync) for task in tasks]
    assert handles[0].job_id.node == handles[1].job_id.node
    assert not is_leased(starting)

    while not is_leased(starting):  # A busy machine can miss the short timeout.
        make_renewal_due(starting)
        handles.append(await call(tasks[1], "enqueue", 1, is_sync=is_sync))
    assert cluster.owner(NODES_KEY).call("ZSCORE", NODES_KEY, handles[-1].job_id.node) is not None
    assert (await running.ajobs(queue).counts())["pending"] == len(handles)
    for app in (running, starting):
        await app.aclose()


@both
@pytest.mark.smoke
async def test_durable_enqueues_follow_shards_and_moved_slots(cluster: ClusterDeployment, is_sync: bool) -> None:
    if not has_waitaof(cluster.servers[0]):
        pytest.skip("the server has no WAITAOF")
    queue = f"durable{is_sync}"
    async with EchoMQ(cluster.url, durability="fsync", shards={queue: 3}, enqueue_retry_timeout=PATIENT) as app:
        task = define_double(app, queue)
        cluster.call_all("CONFIG", "RESETSTAT")
        handles = await call(task, "enqueue_many", [(number,) for number in range(60)], is_sync=is_sync)
        used = {cluster.owner(app.ajobs(queue).shard(shard_of(handle)).keys.base) for handle in handles}
        assert all("cmdstat_waitaof" in node.info("commandstats") for node in used)
        await asyncio.to_thread(cluster.move_slot, app.ajobs(queue).shard(1).keys.base)
        for shard in range(3):
            job_id = next(handle.job_id for handle in handles if shard_of(handle) == shard)
            assert not (await call(task.options(job_id=job_id), "enqueue", 1, is_sync=is_sync)).is_new
        assert (await app.ajobs(queue).counts())["pending"] == 60
