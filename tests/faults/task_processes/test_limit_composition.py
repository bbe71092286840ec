"""The limits of tasks and lanes together, for `def` and async tasks under `echomq worker` with its defaults."""

from types import ModuleType

import pytest

from tests.faults.runtime.helpers import start_default_worker
from tests.support.servers import RealServer
from tests.support.workers import wait_for_counts

pytestmark = pytest.mark.slow

APP = "tests.faults.task_processes.tenants:app"


async def test_healthy_lane_gets_the_rate_that_held_lanes_cannot_use(server: RealServer, tasks: ModuleType) -> None:
    for task in tasks.geocode:
        await tasks.app.alanes("default").set_limits(f"{task.name}-hanging", concurrency=1)
        for endpoint in ("lane", "hanging"):
            calls = [("healthy",)] * 2 + [(endpoint,)] * 30
            await task.options(lane=f"{task.name}-{endpoint}").aenqueue_many(calls)
        await task.options(lane="healthy").aenqueue_many([("healthy",)] * 20)
    async with start_default_worker(server.url, app=APP):
        await wait_for_counts(tasks.app.ajobs("default"), completed=48, active=2)
        # A held lane has one job on standby. Its other jobs would only be unblocked by taking the healthy lane's turns.
        assert (await tasks.app.ainspector().queue_info("default")).blocked >= 2 * 28


async def test_backlog_of_a_dead_endpoint_leaves_the_permits_of_its_lane_to_the_others(
    server: RealServer, tasks: ModuleType
) -> None:
    jobs = tasks.app.ajobs("default")
    await jobs.set_limits(lane_rate="1/h burst 8")  # For two requests to the dead endpoint, and five healthy ones.
    tenants = [task.options(lane=f"{task.name}-{dead}") for task in tasks.deliver for dead in ("key", "hanging")]
    for tenant, dead in zip(tenants, ("key", "hanging") * 2, strict=True):
        await tenant.aenqueue_many([(dead,)] * 1000)
    async with start_default_worker(server.url, app=APP):
        for events in range(1, 6):
            for tenant in tenants:
                await tenant.aenqueue("healthy")
            await wait_for_counts(jobs, completed=events * len(tenants))
