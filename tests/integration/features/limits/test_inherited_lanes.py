"""Jobs that start other jobs in their lane, with real workers."""

import asyncio
import math
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from echomq import BatchItem, Context, EchoMQ, JobHandle, Worker
from echomq._utils.clock import SYSTEM_CLOCK
from echomq._utils.errors import DeadlockError
from echomq.engine.session.results import diagnostics
from echomq.errors import JobFailedError, ResultTimeoutError
from echomq.protocol.ids import JobId
from echomq.protocol.queries.records import StoredJob
from echomq.testing import server_app
from echomq.wiring import deadlock
from echomq.workflows import chain
from tests.integration.features.limits import lane_tasks
from tests.support.servers import RealServer
from tests.support.workers import WAIT_TIMEOUT_S, fast_options, running_worker


@pytest.fixture(autouse=True)
def _check_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(diagnostics, "DEADLOCK_CHECK_INTERVAL_S", 0.05)


class Checks:
    """Follows the deadlock checks that workers complete."""

    def __init__(self) -> None:
        self.errors: asyncio.Queue[DeadlockError | None] = asyncio.Queue()

    async def expect_no_deadlock(self, count: int = 3) -> None:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            for _ in range(count):
                assert await self.errors.get() is None

    async def wait_and_give_up(self, job: JobHandle[Any]) -> None:
        async with asyncio.TaskGroup() as group:
            wait = group.create_task(job.aresult())
            await self.expect_no_deadlock()
            wait.cancel()


@pytest.fixture
def checks(monkeypatch: pytest.MonkeyPatch) -> Checks:
    checks, acheck = Checks(), deadlock.DeadlockDetector.acheck

    async def record(detector: deadlock.DeadlockDetector, wait: diagnostics.ResultWait) -> None:
        try:
            await acheck(detector, wait)
        except DeadlockError as error:
            checks.errors.put_nowait(error)
            raise
        checks.errors.put_nowait(None)

    monkeypatch.setattr(deadlock.DeadlockDetector, "acheck", record)
    return checks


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

    @app.task(name="parent", queue=queue, executor="thread")
    def parent() -> str:
        workflow = chain(child.options(lane=None).node(), child.node())
        try:
            return workflow.enqueue().result() if is_workflow else child.enqueue().result()
        except DeadlockError:
            return "deadlock"

    jobs = await parent.options(lane="acme").aenqueue_many([()] * slots)
    async with running_worker(Worker(app, queue)):
        assert sorted([await job.aresult(timeout=WAIT_TIMEOUT_S) for job in jobs]) == ["deadlock", "done"][:slots]


async def test_child_gets_the_lane_slot_of_a_parent_that_cannot_start(app: EchoMQ, queue: str) -> None:
    app.limits(queue, lane_concurrency=2)

    @app.task(name="child", queue=queue)
    async def child() -> str:
        return "done"

    @app.task(name="parent", queue=queue, max_attempts=1)
    def parent() -> str:
        return child.enqueue().result()

    jobs = await parent.options(lane="acme").aenqueue_many([()] * 2)
    async with running_worker(Worker(app, queue)):
        assert [await job.aresult(timeout=WAIT_TIMEOUT_S) for job in jobs] == ["done", "done"]


@pytest.mark.parametrize(("slots", "lane"), [(1, None), (2, "acme")])
async def test_waiting_for_a_job_that_can_get_a_slot_is_no_deadlock(
    app: EchoMQ, queue: str, checks: Checks, slots: int, lane: str | None
) -> None:
    app.limits(queue, lane_concurrency=slots)

    @app.task(name="parent", queue=queue, max_attempts=1)
    async def parent() -> None:
        child = await app.task_by_name("child", queue=queue).options(lane=lane, delay=3600).aenqueue()
        await checks.wait_and_give_up(child)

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


async def test_full_lane_is_no_deadlock_while_one_of_its_jobs_works(app: EchoMQ, queue: str, checks: Checks) -> None:
    app.limits(queue, lane_concurrency=2)
    may_end = asyncio.Event()

    @app.task(name="work", queue=queue)
    async def work() -> None:
        await may_end.wait()

    @app.task(name="parent", queue=queue, max_attempts=1)
    async def parent() -> None:
        child = await work.aenqueue()
        await checks.wait_and_give_up(child)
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


@pytest.mark.parametrize(("age_s", "is_deadlock"), [(0.098, True), (0.1, False)])
async def test_marker_that_only_rounding_puts_after_the_start_of_a_wait_is_no_deadlock(
    monkeypatch: pytest.MonkeyPatch, *, age_s: float, is_deadlock: bool
) -> None:
    """The wait began 100.3 ms ago. The server reports an age of 100 ms for a marker that is up to 101 ms old."""
    monkeypatch.setattr(deadlock, "_max_report_age_s", lambda _: 0.1003)
    older, newer = JobId.parse("JOB0SVsEr2G3Qf"), JobId.parse("JOB0SVsEr2G3Qg")
    job, shared = Mock(job_id=newer, batch=None), AsyncMock(**{"get_markers.return_value": {"older": age_s}})
    check = deadlock._LaneCheck(Mock(ashared=lambda: shared), lambda: [job])

    assert await check._exchange_markers(job, Mock(), {older: b"1", newer: b"1"}) is is_deadlock


@pytest.mark.parametrize("lane", ["acme", None], ids=["lane", "worker"])
@pytest.mark.parametrize("ending", ["cancelled", "timeout"])
async def test_wait_that_has_ended_is_no_deadlock(
    app: EchoMQ, queue: str, checks: Checks, monkeypatch: pytest.MonkeyPatch, *, lane: str | None, ending: str
) -> None:
    monkeypatch.setattr(deadlock, "_report_lifetime_s", lambda: 3600)
    app.limits(queue, lane_concurrency=2)
    has_started, has_waited, may_end = asyncio.Event(), asyncio.Event(), asyncio.Event()
    child = app.task_by_name("child", queue=queue)

    @app.task(name="older", queue=queue, max_attempts=1)
    async def older() -> None:
        await has_started.wait()
        job = await child.aenqueue()
        if ending == "cancelled":
            await checks.wait_and_give_up(job)
        while ending == "timeout" and checks.errors.empty():
            with pytest.raises(ResultTimeoutError):
                await job.aresult(timeout=0.2)
        has_waited.set()
        await may_end.wait()

    @app.task(name="newer", queue=queue, max_attempts=1)
    async def newer() -> None:
        started_at = SYSTEM_CLOCK.monotonic()
        has_started.set()
        await has_waited.wait()
        try:
            job = await child.aenqueue()
            if ending == "cancelled":
                await checks.wait_and_give_up(job)
            else:  # This is the check of a wait that began before the older job's report.
                detector = diagnostics.DEADLOCK_CHECK.get()
                assert detector is not None
                await detector.acheck(diagnostics.ResultWait(queue, job.job_id, started_at, math.inf))
        finally:
            may_end.set()

    jobs = [await task.options(lane=lane).aenqueue() for task in (older, newer)]
    async with running_worker(Worker(app, queue, options=fast_options(concurrency=10 if lane else 2, max_prefetch=0))):
        for job in jobs:
            await job.aresult(timeout=WAIT_TIMEOUT_S)


async def expect_death_at_first_attempt(app: EchoMQ, queue: str, job: JobHandle[Any]) -> None:
    with pytest.raises(JobFailedError) as failure:
        await job.aresult(timeout=WAIT_TIMEOUT_S)
    assert "ctx.wait_for" in failure.value.error
    assert "lane=None" in failure.value.error
    row = await app.ajobs(queue).get_job(job.job_id)
    assert isinstance(row, StoredJob)
    assert row.started_attempts == 1


@pytest.mark.parametrize("name", ["thread", "step", "coroutine", "task_group"])
async def test_deadlock_of_a_lane_is_not_retried(app: EchoMQ, queue: str, name: str) -> None:
    app.limits(queue, lane_concurrency=1)
    child = app.task_by_name("child", queue=queue)

    @app.task(name="thread", queue=queue)
    def thread() -> None:
        child.enqueue().result()

    @app.task(name="step", queue=queue)
    def step(ctx: Context) -> None:
        ctx.step("wait", lambda: child.enqueue().result())

    @app.task(name="coroutine", queue=queue)
    async def coroutine() -> None:
        await (await child.aenqueue()).aresult()

    @app.task(name="task_group", queue=queue)
    async def task_group() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task((await child.aenqueue()).aresult())

    job = await app.task_by_name(name, queue=queue).options(lane="acme").aenqueue()
    async with running_worker(Worker(app, queue)):
        await expect_death_at_first_attempt(app, queue, job)


async def test_ancestors_of_a_deadlocked_job_are_not_retried(app: EchoMQ, queue: str) -> None:
    app.limits(queue, lane_concurrency=3)

    @app.task(name="descend", queue=queue)
    async def descend(depth: int) -> None:
        if depth:
            await (await descend.aenqueue(depth - 1)).aresult()

    job = await descend.options(lane="acme").aenqueue(3)
    async with running_worker(Worker(app, queue)):
        await expect_death_at_first_attempt(app, queue, job)


@pytest.mark.slow
async def test_deadlock_of_a_lane_is_not_retried_in_a_process(server: RealServer, queue: str) -> None:
    with server_app(server.url, lane_tasks.app):
        async with lane_tasks.app as app, running_worker(Worker(app, queue)):
            await app.alanes(queue).set_limits("acme", concurrency=1)
            job = await lane_tasks.waiting_parent.options(queue=queue, lane="acme").aenqueue(server.url, queue)
            await expect_death_at_first_attempt(app, queue, job)


@pytest.mark.slow
async def test_waiting_for_a_thread_task_with_every_process_is_no_deadlock(
    server: RealServer, queue: str, checks: Checks
) -> None:
    children, options = f"{queue}-children", fast_options(process_pool_size=1)
    with server_app(server.url, lane_tasks.app):
        async with lane_tasks.app as app, running_worker(Worker(app, [queue, children], options=options)):
            await app.alanes(children).pause("acme")
            job = await lane_tasks.waiting_parent.options(queue=queue, lane="acme").aenqueue(server.url, children)
            await checks.expect_no_deadlock()
            await app.alanes(children).resume("acme")
            await job.aresult(timeout=WAIT_TIMEOUT_S)
