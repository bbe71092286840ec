"""Jobs that start other jobs in their lane, with real workers."""

import asyncio

import pytest

from echomq import BatchItem, Context, EchoMQ, Worker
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


@pytest.mark.parametrize("is_nested", [False, True])
async def test_one_job_gives_up_if_waits_in_several_workers_fill_a_lane(
    app: EchoMQ, queue: str, *, is_nested: bool
) -> None:
    app.limits(queue, lane_concurrency=2)
    outcomes: list[str] = []
    has_started, has_second_worker = asyncio.Event(), asyncio.Event()

    @app.task(name="descend", queue=queue)
    async def descend(depth: int) -> None:
        has_started.set()
        await has_second_worker.wait()
        if depth:
            try:
                await (await descend.aenqueue(depth - 1)).aresult()
                outcomes.append("done")
            except DeadlockError as error:
                outcomes.append(error.resource)

    root = descend.options(lane="acme")
    jobs = [await root.aenqueue(2 if is_nested else 1)]

    @app.task(name="occupy", queue=queue)
    async def occupy() -> None:
        is_occupied.set()
        await may_end.wait()

    # This takes the first worker's other slot, so that the lane's second job runs in the second worker.
    is_occupied, may_end = asyncio.Event(), asyncio.Event()
    await occupy.aenqueue()
    options = fast_options(concurrency=2, max_prefetch=0)
    async with running_worker(Worker(app, queue, options=options)), asyncio.timeout(WAIT_TIMEOUT_S):
        await has_started.wait()
        await is_occupied.wait()
        if not is_nested:
            jobs.append(await root.aenqueue(1))
        async with running_worker(Worker(app, queue, options=options)):
            has_second_worker.set()
            for job in jobs:
                await job.aresult()
        may_end.set()
    assert outcomes == ["slot of lane acme (lane_concurrency=2)", "done"]


async def test_full_lane_is_no_deadlock_while_one_of_its_jobs_works(app: EchoMQ, queue: str) -> None:
    app.limits(queue, lane_concurrency=2)
    may_end = asyncio.Event()

    @app.task(name="work", queue=queue)
    async def work() -> None:
        await may_end.wait()

    @app.task(name="parent", queue=queue, max_attempts=1)
    async def parent() -> None:
        child = await work.aenqueue()
        with pytest.raises(ResultTimeoutError):
            await child.aresult(timeout=0.3)
        may_end.set()
        await child.aresult()

    await work.options(lane="acme").aenqueue()
    job = await parent.options(lane="acme").aenqueue()
    async with running_worker(Worker(app, queue)):
        await job.aresult(timeout=WAIT_TIMEOUT_S)


async def test_batch_that_fills_its_lane_and_waits_is_a_deadlock(app: EchoMQ, queue: str) -> None:
    app.limits(queue, lane_concurrency=2)

    @app.batch_task(name="parent", queue=queue, max_size=2, max_wait=10)
    async def parent(items: list[BatchItem[int]]) -> None:
        child = await app.task_by_name("child", queue=queue).options(delay=3600).aenqueue()
        with pytest.raises(DeadlockError):
            await child.aresult()

    jobs = [await parent.options(lane="acme").aenqueue(number) for number in range(2)]
    async with running_worker(Worker(app, queue)):
        await jobs[0].aresult(timeout=WAIT_TIMEOUT_S)
