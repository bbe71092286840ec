"""A server that goes away while programs enqueue and workers run: what was acknowledged is not lost (case 31)."""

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
from echomq.tasks import Task
from echomq.worker import Worker
from tests.support.servers import RealServer, valkey_server
from tests.support.workers import eventually, fast_options, repeated, running_worker, wait_for_counts

BETWEEN = 300


class Producer:
    """Enqueues without end, whatever happens to the server, and notes which jobs were acknowledged."""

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
                    handles = [await self._task.enqueue(*items[0])]
                else:
                    handles = await self._task.enqueue_many(items)
            except EchoMQError:  # it may have happened, or not: nobody was promised anything
                await asyncio.sleep(0.01)
            else:
                self.acknowledged.update(handle.job_id for handle in handles)


class Traffic:
    """What is enqueued, and what has run."""

    def __init__(self, task: Task[..., None], ran: set[JobId], workers: list[Worker]) -> None:
        self.ran = ran
        self.workers = workers
        self.producers = [Producer(task, size) for size in (1, 1, 1, 20)]

    @property
    def acknowledged(self) -> set[JobId]:
        return set().union(*(producer.acknowledged for producer in self.producers))

    async def goes_on(self) -> None:
        """Wait until each producer was answered again, and so many more jobs have run."""
        known = [len(producer.acknowledged) for producer in self.producers]
        enough = len(self.ran) + BETWEEN

        async def does() -> bool:
            now = [len(producer.acknowledged) for producer in self.producers]
            return len(self.ran) >= enough and all(new > old for new, old in zip(now, known, strict=True))

        await eventually(does)


@contextlib.asynccontextmanager
async def traffic(url: str) -> AsyncIterator[Traffic]:
    """Have programs enqueue and workers run during the block. Afterwards each acknowledged job has to have run."""
    ran: set[JobId] = set()
    over = asyncio.Event()
    async with EchoMQ(url) as app:

        @app.task(queue="q", max_attempts=1_000)
        async def note(ctx: Context, number: int) -> None:
            await asyncio.sleep(0.001)
            ran.add(ctx.job_id)

        workers = [Worker(app, options=fast_options(lease=2, concurrency=20)) for _ in range(2)]
        stage = Traffic(note, ran, workers)
        async with running_worker(workers[0]), running_worker(workers[1]):
            producing = [asyncio.create_task(producer.produce(over)) for producer in stage.producers]
            try:
                yield stage
            finally:
                over.set()
                await asyncio.gather(*producing)
            await wait_for_counts(app.jobs("q"), pending=0, active=0, schedule=0, dead=0)
    assert stage.acknowledged <= ran


@repeated
@pytest.mark.parametrize(("how", "appendfsync"), [("restart", "everysec"), ("crash", "always")])
async def test_each_job_that_was_acknowledged_runs_although_the_server_goes_away_under_load(
    how: str, appendfsync: str, caplog: pytest.LogCaptureFixture, time_number: int
) -> None:
    with valkey_server("--appendfsync", appendfsync, persistent=True) as server, caplog.at_level(logging.CRITICAL):
        async with traffic(server.url) as stage:
            for _ in range(2):
                await stage.goes_on()
                await asyncio.to_thread(server.stop if how == "restart" else server.kill)
                await asyncio.to_thread(server.start)
            await stage.goes_on()


async def test_a_primary_that_becomes_a_replica_under_load_costs_no_job_and_workers_follow_its_name(
    server_arguments: tuple[str, ...], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The name is that of a file, which leads to the new primary some time after the old one refuses all writes."""
    name = tmp_path / "s"
    with (
        valkey_server(*server_arguments, "--repl-diskless-sync-delay", "0", tcp=True) as old,
        valkey_server(*server_arguments, "--replicaof", f"127.0.0.1 {old.port}", tcp=True) as new,
        caplog.at_level(logging.CRITICAL),
    ):
        await eventually(lambda: says(new, "INFO", "replication", part=b"master_link_status:up"))
        name.symlink_to(old.unix_path)
        async with traffic(f"unix://{name}") as stage:
            await stage.goes_on()
            assert old.execute("FAILOVER") == b"+OK\r\n"
            await eventually(lambda: says(new, "ROLE", part=b"master"))
            errors = [worker.stats.errors for worker in stage.workers]

            async def are_refused() -> bool:
                return all(worker.stats.errors > so_far for worker, so_far in zip(stage.workers, errors, strict=True))

            await eventually(are_refused)
            assert await says(old, "INFO", "errorstats", part=b"errorstat_READONLY")
            name.unlink()
            name.symlink_to(new.unix_path)
            await stage.goes_on()


async def says(server: RealServer, *words: str, part: bytes) -> bool:
    return part in await asyncio.to_thread(server.execute, *words)
