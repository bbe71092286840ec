"""Which replicas the "replicated" level waits for: a failover loses nothing confirmed, and a dead one is given up."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager

import pytest

from echomq import Durability, EchoMQ
from echomq.errors import DurabilityError, OutcomeUnknownError
from echomq.protocol.ids import JobId
from echomq.protocol.keys import QueueKeys
from echomq.protocol.queries.records import StoredJob
from tests.integration.engine.helpers import define_double
from tests.integration.engine.producer.test_enqueue_retry import PATIENT, both, call
from tests.support.topologies import (
    ClusterDeployment,
    Deployment,
    Node,
    SentinelDeployment,
    cluster_deployment,
    sentinel_deployment,
    wait_until,
)
from tests.support.workers import eventually

pytestmark = pytest.mark.slow

QUEUE = "q"
KEY = QueueKeys(QUEUE).base


def recommended_sentinels(
    *arguments: str, failure_timeout_ms: int = 5000
) -> AbstractContextManager[SentinelDeployment]:
    """Return the set-up of docs/how-to/high-availability.md."""
    settings = ("--min-replicas-to-write", "1", *arguments)
    return sentinel_deployment(*settings, replicas=2, failure_timeout_ms=failure_timeout_ms)


def replicated_app(url: str) -> EchoMQ:
    return EchoMQ(url, durability="replicated", enqueue_retry_timeout=PATIENT)


class Producers:
    """Enqueue up to 50 jobs a second each, from sync and async code, and record those that were confirmed."""

    def __init__(self, url: str) -> None:
        self.confirmed: list[JobId] = []
        self._url = url
        self._counts: list[int] = []
        self._is_done = False

    @contextlib.asynccontextmanager
    async def running(self, *, connects_each_time: bool) -> AsyncIterator[None]:
        """Run until each producer has had jobs confirmed both before and after the block."""
        self._counts = [0, 0]
        jobs_per_app = 1 if connects_each_time else 1_000_000
        async with asyncio.TaskGroup() as group:
            for index in range(2):
                group.create_task(self._produce(index, jobs_per_app))
            await self._make_progress()
            yield
            await self._make_progress()
            self._is_done = True

    async def lost(self) -> list[JobId]:
        """Return the confirmed jobs that the current primary does not have."""
        async with EchoMQ(self._url) as app:
            rows = [await app.ajobs(QUEUE).get_job(job_id) for job_id in self.confirmed]
        return [job_id for job_id, row in zip(self.confirmed, rows, strict=True) if not isinstance(row, StoredJob)]

    async def _produce(self, index: int, jobs_per_app: int) -> None:
        while not self._is_done:
            async with replicated_app(self._url) as app:
                task = define_double(app, QUEUE)
                for _ in range(jobs_per_app):
                    self.confirmed.append((await call(task, "enqueue", 1, is_sync=index == 0)).job_id)
                    self._counts[index] += 1
                    await asyncio.sleep(0.02)
                    if self._is_done:
                        break

    async def _make_progress(self) -> None:
        targets = [count + 10 for count in self._counts]

        async def has_progressed() -> bool:
            return all(count >= target for count, target in zip(self._counts, targets, strict=True))

        await eventually(has_progressed)


producer_kinds = pytest.mark.parametrize("connects_each_time", [False, True], ids=["connected", "connecting"])


@producer_kinds
async def test_plain_sentinel_failover_loses_no_confirmed_job(
    server_arguments: tuple[str, ...], connects_each_time: bool
) -> None:
    """No worker runs, because one that keeps up would hide a loss."""
    with recommended_sentinels(*server_arguments) as deployment:
        producers = Producers(deployment.url)
        deployment.sentinels.reverse()  # The producers ask a sentinel that is the last to learn of the failover.
        async with producers.running(connects_each_time=connects_each_time):
            await asyncio.to_thread(deployment.switch_over)
        assert await producers.lost() == []
