"""Running jobs keep their leases while a slot migration or a failover makes their queue unavailable."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field

import pytest

from echomq import Context, EchoMQ, Worker
from echomq.connector.options import ConnectionOptions
from echomq.engine.worker.job_table import JobTable
from echomq.protocol import Taken
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.supervisor.control import WorkerReady
from echomq.supervisor.watchdog import Watchdog
from tests.support.servers import built_module
from tests.support.topologies import ClusterDeployment, Node, cluster_deployment, sentinel_deployment, wait_until
from tests.support.workers import WAIT_TIMEOUT_S, eventually, fast_options, running_worker, wait_for_counts

pytestmark = pytest.mark.slow

LEASE_S = 2


@pytest.fixture(scope="module", params=["lua", pytest.param("module", marks=pytest.mark.extended)])
def cluster(request: pytest.FixtureRequest) -> Iterator[ClusterDeployment]:
    module = request.getfixturevalue("module") if request.param == "module" else None
    with cluster_deployment(primaries=2, failure_timeout_ms=60_000, module=module) as deployment:
        yield deployment


@dataclass
class RunningJobs:
    """Jobs that run until their gate opens. One worker holds them, and an idle and a busy one could reap them."""

    app: EchoMQ
    keys: QueueKeys
    gates: dict[bytes, asyncio.Event] = field(default_factory=lambda: {b"a": asyncio.Event(), b"b": asyncio.Event()})
    starts: Counter[JobId] = field(default_factory=Counter)
    workers: list[Worker] = field(default_factory=list)

    async def handle(self, ctx: Context) -> None:
        self.starts[ctx.job_id] += 1
        assert ctx.payload is not None
        await self.gates[ctx.payload].wait()

    def deadlines_ms(self, node: Node) -> list[float]:
        return [float(score) for score in node.call("ZRANGE", self.keys.active, 0, -1, "WITHSCORES")[1::2]]

    async def assert_survived(self, node: Node) -> None:
        """Wait until the remaining jobs have been renewed for longer than a lease, and then complete them."""
        target_ms = now_ms(node) + 2 * LEASE_S * 1000
        await asyncio.to_thread(wait_until, lambda: min(self.deadlines_ms(node), default=0) > target_ms, "renewals")
        self.gates[b"b"].set()
        await wait_for_counts(self.app.ajobs(self.keys.queue), active=0, pending=0)
        assert list(self.starts.values()) == [1] * 4
        assert [(worker.stats.lost, worker.stats.recovered) for worker in self.workers] == [(0, 0)] * 3


@asynccontextmanager
async def running_jobs(url: str, queue: str) -> AsyncIterator[RunningJobs]:
    async with EchoMQ(url) as app, AsyncExitStack() as stack:
        running = RunningJobs(app, QueueKeys(queue))
        for payload in (b"a", b"a", b"b", b"b"):
            await app.ajobs(queue).enqueue(payload)
        for concurrency in (4, 1, 1):
            options = fast_options(lease=LEASE_S, concurrency=concurrency, shutdown_timeout=0)
            running.workers.append(Worker.raw(app, queue, running.handle, options=options))
            await stack.enter_async_context(running_worker(running.workers[-1]))
            await wait_for_counts(app.ajobs(queue), active=4)
        yield running


def now_ms(node: Node) -> float:
    seconds, microseconds = node.call("TIME")
    return int(seconds) * 1000 + int(microseconds) / 1000


async def outlast_leases(node: Node) -> None:
    """Wait until every lease granted so far has expired on the server."""
    expiry_ms = now_ms(node) + LEASE_S * 1000 + 500
    await asyncio.to_thread(wait_until, lambda: now_ms(node) > expiry_ms, "the leases to expire")


async def test_jobs_survive_a_migration_that_outlasts_their_lease(cluster: ClusterDeployment) -> None:
    # The plain URL shows that the default grace applies once the cluster has been discovered.
    async with running_jobs(cluster.node_url(cluster.servers[0]), "migrated") as running:
        move = cluster.begin_move(running.keys.base)
        move.migrate([running.keys.active])
        running.gates[b"a"].set()
        await outlast_leases(move.source)
        await asyncio.to_thread(move.finish)
        await running.assert_survived(move.target)
        assert running.workers[0].stats.stale == 0


@pytest.mark.extended
@pytest.mark.parametrize("freeze", [False, True], ids=["killed", "frozen"])
@pytest.mark.parametrize("kind", ["sentinel", "cluster"])
async def test_jobs_survive_a_failover_that_outlasts_their_lease(kind: str, *, freeze: bool) -> None:
    deploy = sentinel_deployment if kind == "sentinel" else cluster_deployment
    module = built_module() if freeze else None
    with deploy(replicas=1, failure_timeout_ms=(LEASE_S + 1) * 1000, module=module) as deployment:
        async with running_jobs(deployment.url, "promoted") as running:
            primary = deployment.owner(running.keys.base)
            await asyncio.to_thread(deployment.wait_for_replication)
            (primary.freeze if freeze else primary.kill)()
            running.gates[b"a"].set()
            await running.assert_survived(await asyncio.to_thread(deployment.wait_for_promotion, primary))


@pytest.mark.extended
async def test_dead_workers_job_is_reaped_after_a_migration(cluster: ClusterDeployment) -> None:
    attempts: list[int] = []

    async def handler(ctx: Context) -> None:
        attempts.append(ctx.attempt)

    async with EchoMQ(cluster.url) as app:
        jobs = app.ajobs("orphaned")
        await jobs.enqueue(b"")
        await jobs.consumer.take(lease_ms=1, size=1)
        move = cluster.begin_move(jobs.keys.base)
        move.migrate([jobs.keys.active])
        worker = Worker.raw(app, "orphaned", handler, options=fast_options(lease=LEASE_S))
        async with running_worker(worker):
            await outlast_leases(move.source)
            await asyncio.to_thread(move.finish)
            await wait_for_counts(jobs, active=0, pending=0)
    assert (attempts, worker.stats.recovered, worker.stats.corrupt) == ([2], 1, 0)


@pytest.mark.parametrize("atomic", [False, True], ids=["legacy", "atomic"])
async def test_resharding_under_load_runs_every_job_once(cluster: ClusterDeployment, *, atomic: bool) -> None:
    if atomic and not cluster.supports_atomic_migration:
        pytest.skip("atomic slot migration needs Valkey 9")
    queue, runs, accepted = f"loaded-{atomic}", Counter[JobId](), list[JobId]()

    async def handler(ctx: Context) -> None:
        runs[ctx.job_id] += 1

    async def produce() -> None:
        accepted.append((await jobs.enqueue(b"", lane=f"lane{len(accepted) % 3}")).job_id)
        await asyncio.sleep(0.002)

    async with EchoMQ(cluster.url) as app:
        jobs = app.ajobs(queue)
        worker = Worker.raw(app, queue, handler, options=fast_options(result_ttl=60))
        async with running_worker(worker), asyncio.timeout(WAIT_TIMEOUT_S):
            for _ in range(2):
                for _ in range(50):
                    await produce()
                move = cluster.move_slot_atomically if atomic else cluster.move_slot
                moving = asyncio.ensure_future(asyncio.to_thread(move, jobs.keys.base))
                while not moving.done():
                    await produce()
                await moving
            await produce()

            async def is_drained() -> bool:
                return worker.stats.completed >= len(accepted)

            await eventually(is_drained)
    assert runs == Counter(accepted)
    assert (worker.stats.lost, worker.stats.corrupt, worker.stats.recovered) == (0, 0, 0)


async def test_supervisor_renews_leases_beside_a_frozen_node(cluster: ClusterDeployment) -> None:
    queues = [cluster.queue_on(node, "supervised") for node in cluster.servers]
    async with EchoMQ(cluster.url) as app:
        with closing(JobTable.create(2)) as table:
            for number, queue in enumerate(queues):
                await app.ajobs(queue).enqueue(b"")
                taken = await app.ajobs(queue).consumer.take(lease_ms=60_000, size=1)
                assert isinstance(taken, Taken)
                table.add(taken.jobs[0].job_id, number, taken.jobs[0].token, lease_deadline_ms=1)
            ready = WorkerReady(ConnectionOptions(url=cluster.url), [QueueKeys(queue).base for queue in queues])
            watchdog = Watchdog(table, ready, lease_ms=60_000, max_attempts=20)

            async def is_renewed() -> bool:
                return table.lease_deadline_ms(1) > 1

            cluster.servers[0].freeze()
            keeping = asyncio.create_task(watchdog.keep_leases(lambda: True))
            try:
                await eventually(is_renewed)
                assert table.lease_deadline_ms(0) == 1
            finally:
                cluster.servers[0].thaw()
                keeping.cancel()
                await asyncio.wait({keeping})
                await watchdog.aclose()
