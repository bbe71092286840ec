"""Jobs that start other jobs in their lane, with real workers."""

import asyncio

import pytest

from echomq import Context, EchoMQ, Worker
from echomq._utils.errors import DeadlockError
from echomq.engine.session.results import diagnostics
from echomq.errors import ResultTimeoutError
from echomq.testing import server_app
from echomq.workflows import chain
from tests.integration.limits import lane_tasks
from tests.support.servers import RealServer
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker


@pytest.fixture(autouse=True)
def _check_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(diagnostics, "DEADLOCK_CHECK_INTERVAL_S", 0.05)


async def test_fan_out_does_not_delay_the_child_of_another_lane(app: EchoMQ, queue: str) -> None:
    starts: list[str | None] = []
    has_started, may_end, has_served_bolt = asyncio.Event(), asyncio.Event(), asyncio.Event()

    @app.task(name="child", queue=queue)
    async def child(ctx: Context, tenant: str) -> None:
        starts.append(ctx.lane)
        (has_served_bolt if tenant == "bolt" else has_started).set()
        await may_end.wait()
        await asyncio.sleep(0.1)

    @app.task(name="parent", queue=f"{queue}-parents")
    async def parent(tenant: str, count: int) -> None:
        await child.aenqueue_many([(tenant,)] * count)

    async with (
        running_worker(Worker(app, queue, options=fast_options(concurrency=1))),
        running_worker(Worker(app, f"{queue}-parents")),
        asyncio.timeout(WAIT_TIMEOUT_S),
    ):
        await (await parent.options(lane="acme").aenqueue("acme", 300)).aresult()
        await has_started.wait()
        await (await parent.options(lane="bolt").aenqueue("bolt", 1)).aresult()
        may_end.set()
        await has_served_bolt.wait()
    assert starts[:2] == ["acme", "bolt"]


@pytest.mark.slow
async def test_process_task_passes_on_its_lane(server: RealServer, queue: str) -> None:
    with server_app(server.url, lane_tasks.app):
        async with lane_tasks.app as app, running_worker(Worker(app, queue)):
            job = await lane_tasks.parent.options(queue=queue, lane="acme").aenqueue(server.url, f"{queue}-children")
            await job.aresult(timeout=WAIT_TIMEOUT_S)
            assert await app.alanes(f"{queue}-children").depth("acme") == 1


@pytest.mark.parametrize(("slots", "is_workflow"), [(1, False), (1, True), (2, False)])
async def test_waiting_with_every_slot_of_a_lane_is_a_deadlock(
    app: EchoMQ, queue: str, slots: int, *, is_workflow: bool
) -> None:
    app.limits(queue, lane_concurrency=slots)

    @app.task(name="child", queue=queue)
    async def child() -> str:
        return "done"

    @app.task(name="parent", queue=queue)
    def parent() -> str:
        workflow = chain(child.options(lane=None).node(), child.node())
        try:
            return workflow.enqueue().result() if is_workflow else child.enqueue().result()
        except DeadlockError:
            return "deadlock"

    jobs = await parent.options(lane="acme").aenqueue_many([()] * slots)
    async with running_worker(Worker(app, queue)):
        assert sorted([await job.aresult(timeout=WAIT_TIMEOUT_S) for job in jobs]) == ["deadlock", "done"][:slots]


@pytest.mark.parametrize(("slots", "lane"), [(1, None), (2, "acme")])
async def test_waiting_for_a_job_that_can_get_a_slot_is_no_deadlock(
    app: EchoMQ, queue: str, slots: int, lane: str | None
) -> None:
    app.limits(queue, lane_concurrency=slots)

    @app.task(name="parent", queue=queue, max_attempts=1)
    async def parent() -> None:
        child = await app.task_by_name("child", queue=queue).options(lane=lane, delay=3600).aenqueue()
        with pytest.raises(ResultTimeoutError):
            await child.aresult(timeout=0.3)

    async with running_worker(Worker(app, queue)):
        await (await parent.options(lane="acme").aenqueue()).aresult(timeout=WAIT_TIMEOUT_S)
