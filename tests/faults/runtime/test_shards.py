"""`echomq worker` with sharded queues."""

import importlib
from collections.abc import AsyncIterator
from types import ModuleType

import pytest

from tests.faults.runtime.helpers import parse_report, start_default_worker
from tests.support.servers import RealServer
from tests.support.workers import wait_for_counts

pytestmark = pytest.mark.slow

MODULE = "tests.faults.runtime.sharded"
APP = f"{MODULE}:app"


@pytest.fixture
async def tasks(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ModuleType]:
    server.execute("FLUSHALL")
    monkeypatch.setenv("ECHOMQ_URL", server.url)
    module = importlib.reload(importlib.import_module(MODULE))
    async with module.app:
        await module.app.ajobs("second")._router.check_count()
        yield module


async def test_burst_drains_every_shard(server: RealServer, tasks: ModuleType) -> None:
    for shard in await tasks.app.ajobs("second").shards():
        await shard.enqueue(tasks.in_process.message().payload())
    async with start_default_worker(
        server.url, "--burst", "--log-format", "json", "--process-pool-size", "1", app=APP
    ) as worker:
        assert await worker.exit_code() == 0
    assert parse_report(worker.out[-1])["counts"]["completed"] == tasks.SHARDS["second"]


@pytest.mark.extended
async def test_timed_out_attempt_is_failed_on_its_shard(server: RealServer, tasks: ModuleType) -> None:
    last = (await tasks.app.ajobs("second").shards())[-1]
    await last.enqueue(tasks.hang.message().payload())
    async with start_default_worker(server.url, "--queues", "first,second", "--lease", "3600", app=APP):
        await wait_for_counts(last, active=0, dead=1)


@pytest.mark.extended
async def test_supervisor_renews_leases_on_the_right_shard(server: RealServer, tasks: ModuleType) -> None:
    last = (await tasks.app.ajobs("second").shards())[-1]
    await last.enqueue(tasks.hold_gil.message(18).payload())
    # The worker polls all 288 shards twice per lease, which a busy machine cannot do if the lease is short.
    arguments = ("--queues", "first,second", "--lease", "9", "--burst", "--log-format", "json")
    async with start_default_worker(server.url, *arguments, app=APP) as worker:
        assert await worker.exit_code() == 0
    counts = parse_report(worker.out[-1])["counts"]
    assert (counts["claimed"], counts["completed"]) == (1, 1)


async def test_another_shard_count_is_a_usage_error(server: RealServer, tasks: ModuleType) -> None:
    async with start_default_worker(server.url, app=APP, SHARDS="12") as worker:
        assert await worker.exit_code() == 2
    assert any("has 96 shards" in line for line in worker.log)
