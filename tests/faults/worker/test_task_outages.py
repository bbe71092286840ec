"""No successfully enqueued job is lost when the server restarts, crashes or fails over under load."""

import asyncio
import contextlib
import itertools
import logging
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from echomq import Context, EchoMQ
from echomq.errors import EchoMQError
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.tasks import Task
from echomq.worker import Worker
from tests.support.servers import RealServer, valkey_server
from tests.support.topologies import cluster_deployment, sentinel_deployment
from tests.support.workers import eventually, fast_options, repeated, running_worker, wait_for_counts

pytestmark = pytest.mark.slow

JOBS_PER_PHASE = 300


class Producer:
    """Enqueues continuously, ignoring errors, and records the jobs that the server acknowledged."""

    def __init__(self, task: Task[..., None], size: int) -> None:
        self.acknowledged: set[JobId] = set()
        self._task = task
        self._size = size
        self._numbers = itertools.count()

    async def produce(self, until: asyncio.Event) -> None:
        while not until.is_set():
            items = [(next(self._numbers),) for _ in range(self._size)]
            try:
                if self._size == 1:
                    handles = [await self._task.aenqueue(*items[0])]
                else:
                    handles = await self._task.aenqueue_many(items)
            except EchoMQError:  # These jobs may or may not exist, so they are not checked.
                await asyncio.sleep(0.01)
            else:
                self.acknowledged.update(handle.job_id for handle in handles)


class Traffic:
    """The producers and workers of a test, and the jobs that have run."""

    def __init__(self, task: Task[..., None], ran: set[JobId], workers: list[Worker]) -> None:
        self.ran = ran
        self.workers = workers
        self.producers = [Producer(task, size) for size in (1, 1, 1, 20)]

    @property
    def acknowledged(self) -> set[JobId]:
        return set().union(*(producer.acknowledged for producer in self.producers))

    async def wait_for_progress(self) -> None:
        """Wait until every producer has enqueued again and `JOBS_PER_PHASE` more jobs have run."""
        before = [len(producer.acknowledged) for producer in self.producers]
        target = len(self.ran) + JOBS_PER_PHASE

        async def has_progressed() -> bool:
            now = [len(producer.acknowledged) for producer in self.producers]
            return len(self.ran) >= target and all(new > old for new, old in zip(now, before, strict=True))

        await eventually(has_progressed)


@contextlib.asynccontextmanager
async def run_traffic(url: str) -> AsyncIterator[Traffic]:
    """Run producers and workers during the block, then assert that every acknowledged job has run."""
    ran: set[JobId] = set()
    stop = asyncio.Event()
    async with EchoMQ(url) as app:

        @app.task(queue="q", max_attempts=1_000)
        async def record(ctx: Context, number: int) -> None:
            await asyncio.sleep(0.001)
            ran.add(ctx.job_id)

        workers = [Worker(app, options=fast_options(lease=2, concurrency=20)) for _ in range(2)]
        traffic = Traffic(record, ran, workers)
        async with running_worker(workers[0]), running_worker(workers[1]):
            producing = [asyncio.create_task(producer.produce(stop)) for producer in traffic.producers]
            try:
                yield traffic
            finally:
                stop.set()
                await asyncio.gather(*producing)
            await wait_for_counts(app.ajobs("q"), pending=0, active=0, schedule=0, dead=0)
    assert traffic.acknowledged <= ran


@pytest.mark.sample(2)
@repeated
@pytest.mark.parametrize(("failure", "appendfsync"), [("restart", "everysec"), ("crash", "always")])
async def test_acknowledged_jobs_survive_server_restart(
    failure: str, appendfsync: str, caplog: pytest.LogCaptureFixture, repetition: int
) -> None:
    with valkey_server("--appendfsync", appendfsync, persistent=True) as server, caplog.at_level(logging.CRITICAL):
        async with run_traffic(server.url) as traffic:
            for _ in range(2):
                await traffic.wait_for_progress()
                await asyncio.to_thread(server.stop if failure == "restart" else server.kill)
                await asyncio.to_thread(server.start)
            await traffic.wait_for_progress()


@pytest.mark.sample(1)
@pytest.mark.smoke
async def test_workers_follow_failover_without_losing_jobs(
    server_arguments: tuple[str, ...], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A symlink stands in for DNS. It moves to the new primary only after the old one has rejected writes."""
    socket_path = tmp_path / "s"
    with (
        valkey_server(*server_arguments, "--repl-diskless-sync-delay", "0", tcp=True) as old,
        valkey_server(*server_arguments, "--replicaof", f"127.0.0.1 {old.port}", tcp=True) as new,
        caplog.at_level(logging.CRITICAL),
    ):
        await eventually(lambda: reply_contains(new, "INFO", "replication", text=b"master_link_status:up"))
        socket_path.symlink_to(old.unix_path)
        async with run_traffic(f"unix://{socket_path}") as traffic:
            await traffic.wait_for_progress()
            assert old.execute("FAILOVER") == b"+OK\r\n"
            await eventually(lambda: reply_contains(new, "ROLE", text=b"master"))
            errors = [worker.stats.errors for worker in traffic.workers]

            async def all_workers_saw_errors() -> bool:
                return all(worker.stats.errors > before for worker, before in zip(traffic.workers, errors, strict=True))

            await eventually(all_workers_saw_errors)
            assert await reply_contains(old, "INFO", "errorstats", text=b"errorstat_READONLY")
            socket_path.unlink()
            socket_path.symlink_to(new.unix_path)
            await traffic.wait_for_progress()


@pytest.mark.sample(1)
async def test_workers_follow_planned_sentinel_failover(
    server_arguments: tuple[str, ...], caplog: pytest.LogCaptureFixture
) -> None:
    """The old primary stays up as a replica, so no connection error points to the new one."""
    with (
        sentinel_deployment(*server_arguments, failure_timeout_ms=10_000) as deployment,
        caplog.at_level(logging.CRITICAL),
    ):
        async with run_traffic(deployment.url) as traffic:
            await traffic.wait_for_progress()
            await asyncio.to_thread(deployment.switch_over, coordinated=True)
            await traffic.wait_for_progress()


@pytest.mark.extended
async def test_workers_follow_planned_cluster_failover(
    server_arguments: tuple[str, ...], caplog: pytest.LogCaptureFixture
) -> None:
    deployment = cluster_deployment(*server_arguments, replicas=1, failure_timeout_ms=10_000)
    with deployment as cluster, caplog.at_level(logging.CRITICAL):
        async with run_traffic(cluster.url) as traffic:
            await traffic.wait_for_progress()
            await asyncio.to_thread(cluster.switch_over, cluster.owner(QueueKeys("q").base))
            await traffic.wait_for_progress()


async def reply_contains(server: RealServer, *command: str, text: bytes) -> bool:
    return text in await asyncio.to_thread(server.execute, *command)
