"""Without task processes, the job of a task that names no executor runs alone among the worker's `def` jobs."""

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from echomq import BatchItem, EchoMQ, JobFailedError, Worker
from echomq.engine.session.results import diagnostics
from echomq.engine.worker.execution import thread_turns
from echomq.engine.worker.fetch import run_queue
from echomq.features.task_api.task import Task
from echomq.wiring import deadlock
from echomq.workflows import chain
from tests.support.workers import WAIT_TIMEOUT_S, eventually, fast_options, running_worker, until, wait_for_counts


class Jobs:
    """Defines tasks, and records which of their jobs have run together."""

    def __init__(self, app: EchoMQ, queue: str) -> None:
        self.started: list[str] = []
        self.overlaps: set[tuple[str, ...]] = set()
        self.gate = threading.Event()
        self._app, self._queue = app, queue
        self._running: list[str] = []
        self._lock = threading.Lock()

    @contextlib.contextmanager
    def record(self, name: str) -> Iterator[None]:
        with self._lock:
            self.started.append(name)
            self.overlaps.update(tuple(sorted((name, other))) for other in self._running)
            self._running.append(name)
        try:
            yield
        finally:
            with self._lock:
                self._running.remove(name)

    def define(
        self, name: str, work: Callable[[], object] = lambda: time.sleep(0.002), **options: Any
    ) -> Task[[], int]:
        def run() -> int:
            with self.record(name):
                work()
            return 1

        options.setdefault("queue", self._queue)
        task: Task[[], int] = self._app.task(name=name, **options)(run)
        return task

    def block(self) -> None:
        self.gate.wait(WAIT_TIMEOUT_S)


@pytest.fixture
def jobs(app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Jobs]:
    monkeypatch.setattr(run_queue, "_CHECK_INTERVAL_S", 0.02)
    monkeypatch.setattr(thread_turns, "_FETCH_PAUSE_S", 0.05)
    yield (created := Jobs(app, queue))
    created.gate.set()


async def ping() -> str:
    return "pong"


async def test_default_jobs_and_batches_overlap_no_def_job(app: EchoMQ, queue: str, jobs: Jobs) -> None:
    default, safe = jobs.define("default"), jobs.define("thread", executor="thread")
    other = jobs.define("other", queue=f"{queue}-other")
    awaited = app.task(name="async", queue=queue)(ping)

    @app.batch_task(name="batch", queue=queue, max_size=3, max_wait=0.005)
    def batch(items: list[BatchItem[int, None]]) -> None:
        with jobs.record("batch"):
            time.sleep(0.002)

    for number in range(8):
        for task in (default, safe, safe, other, awaited):
            await task.aenqueue()
        await batch.aenqueue(number)
    async with running_worker(Worker(app, options=fast_options())):
        await wait_for_counts(app.ajobs(queue), completed=40)
        await wait_for_counts(app.ajobs(other.definition.queue), completed=8)
    assert jobs.overlaps <= {("thread", "thread")}


async def test_thread_jobs_fill_the_slots_while_no_default_job_runs(app: EchoMQ, queue: str, jobs: Jobs) -> None:
    jobs.define("default")
    await jobs.define("thread", jobs.block, executor="thread").aenqueue_many([()] * 10)
    async with running_worker(Worker(app, options=fast_options())):
        await until(lambda: len(jobs.started) == 10)
        jobs.gate.set()


async def test_worker_leaves_the_backlog_to_others_and_says_why(app: EchoMQ, queue: str, jobs: Jobs) -> None:
    async def is_explained() -> bool:
        details = await app.ainspector().job(last.job_id, queue=queue)
        assert details is not None
        return (details.status.free_slots, details.status.workers_without_process) == (0, 1)

    *_, last = await jobs.define("default", jobs.block).aenqueue_many([()] * 5)
    worker = Worker(app, options=fast_options(report_interval=0.02))
    async with running_worker(worker):
        await eventually(is_explained)
        assert (worker.stats.claimed, worker.health()[0].has_capacity) == (1, False)
        jobs.gate.set()
        await wait_for_counts(app.ajobs(queue), completed=5)


async def test_async_job_passes_the_jobs_that_wait_for_their_turn(app: EchoMQ, queue: str, jobs: Jobs) -> None:
    handles = await jobs.define("default", jobs.block, max_attempts=1).aenqueue_many([()] * 4)
    behind = await app.task(name="async", queue=queue)(ping).aenqueue()
    async with running_worker(Worker(app, options=fast_options())):
        assert await behind.aresult(timeout=WAIT_TIMEOUT_S) == "pong"
        assert jobs.started == ["default"]
        jobs.gate.set()
        assert [await handle.aresult(timeout=WAIT_TIMEOUT_S) for handle in handles] == [1] * 4


async def test_wait_for_the_turn_is_no_part_of_the_timeout(
    app: EchoMQ, queue: str, jobs: Jobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run_queue, "_MAX_CHECKS", 10**6)
    await jobs.define("first", jobs.block, executor="thread").aenqueue()
    second = await jobs.define("second", lambda: None, timeout=0.2, max_attempts=1).aenqueue()
    async with running_worker(Worker(app, options=fast_options())):
        await wait_for_counts(app.ajobs(queue), active=2)
        await asyncio.sleep(0.25)
        jobs.gate.set()
        assert await second.aresult(timeout=WAIT_TIMEOUT_S) == 1


async def test_stuck_thread_keeps_its_turn(app: EchoMQ, queue: str, jobs: Jobs) -> None:
    await jobs.define("stuck", jobs.block, timeout=0.02, cancel_timeout=0.02, max_attempts=1).aenqueue()
    later = await jobs.define("thread", executor="thread").aenqueue()
    app.task(name="async", queue=queue)(ping)
    worker = Worker(app, options=fast_options())
    async with running_worker(worker):
        await until(lambda: worker.stats.stuck and worker.stats.released)
        assert jobs.started == ["stuck"]
        jobs.gate.set()
        assert await later.aresult(timeout=WAIT_TIMEOUT_S) == 1


@pytest.mark.parametrize("crowd", ["thread", None])
async def test_backlog_of_long_jobs_does_not_starve_the_other_kind(
    app: EchoMQ, queue: str, jobs: Jobs, crowd: str | None
) -> None:
    def work() -> None:
        jobs.gate.wait(0.1 + 0.03 * (len(jobs.started) % 4))  # Longer than a job waits, and never all ending at once.

    await jobs.define("crowd", work, executor=crowd).aenqueue_many([()] * 300)
    single = jobs.define("single", queue=f"{queue}-other", executor=None if crowd else "thread")
    async with running_worker(Worker(app, options=fast_options(concurrency=4))):
        await until(lambda: jobs.started)
        await (await single.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S)
        assert jobs.started.index("single") < 100
        jobs.gate.set()
    assert ("crowd", "single") not in jobs.overlaps


@pytest.mark.parametrize("is_mixed", [False, True])
async def test_queues_share_the_turns_by_weight(app: EchoMQ, queue: str, jobs: Jobs, *, is_mixed: bool) -> None:
    tasks = [jobs.define(name, queue=f"{queue}-{name}") for name in ("high", "low")]
    for task in tasks:
        await task.aenqueue_many([()] * 80)
    if is_mixed:
        app.task(name="async", queue=tasks[1].definition.queue)(ping)
    async with running_worker(
        Worker(app, {tasks[0].definition.queue: 3, tasks[1].definition.queue: 1}, options=fast_options(max_prefetch=0))
    ):
        await until(lambda: len(jobs.started) >= 48)
    assert 27 <= jobs.started[8:48].count("high") <= 33


async def test_strict_priority_decides_the_turns(app: EchoMQ, queue: str, jobs: Jobs) -> None:
    tasks = [jobs.define(name, queue=f"{queue}-{name}") for name in ("high", "low")]
    for task in tasks:
        await task.aenqueue_many([()] * 20)
    options = fast_options(max_prefetch=0)
    async with running_worker(
        Worker(app, [task.definition.queue for task in tasks], strict_priority=True, options=options)
    ):
        await until(lambda: len(jobs.started) == 40)
    assert jobs.started[:20].count("low") <= 1  # Before its first fetch, the worker knows of no backlog.


async def test_lanes_share_the_turns_by_worker_time(app: EchoMQ, queue: str, jobs: Jobs) -> None:
    await jobs.define("long", lambda: time.sleep(0.04), lane="long").aenqueue_many([()] * 60)
    await jobs.define("short", lambda: time.sleep(0.002), lane="short").aenqueue_many([()] * 60)
    async with running_worker(Worker(app, options=fast_options())):
        await until(lambda: jobs.started.count("short") == 60)
        assert 1 <= jobs.started.count("long") <= 30


async def test_short_jobs_are_claimed_ahead_of_their_turn(app: EchoMQ, queue: str, jobs: Jobs) -> None:
    ahead: list[int] = []
    task = jobs.define("default", lambda: ahead.append(worker.stats.claimed - len(jobs.started)))
    await task.aenqueue_many([()] * 100)
    worker = Worker(app, options=fast_options())
    async with running_worker(worker):
        await wait_for_counts(app.ajobs(queue), completed=100)
    assert max(ahead) > 1
    assert not jobs.overlaps


async def test_released_job_does_not_count_toward_max_jobs(app: EchoMQ, queue: str, jobs: Jobs) -> None:
    await jobs.define("default", jobs.block).aenqueue_many([()] * 5)
    app.task(name="async", queue=queue)(ping)
    worker = Worker(app, max_jobs=3, options=fast_options())
    async with running_worker(worker) as run:
        await until(lambda: worker.stats.released)
        jobs.gate.set()
        await asyncio.wait_for(asyncio.shield(run), WAIT_TIMEOUT_S)
    assert len(jobs.started) == 3


async def test_lifespan_lets_its_own_jobs_in_together(app: EchoMQ, queue: str, jobs: Jobs) -> None:
    @app.lifespan(queues=[queue], concurrency=2)
    def model() -> Iterator[None]:
        yield

    await jobs.define("model", jobs.block).aenqueue_many([()] * 4)
    other = jobs.define("other", queue=f"{queue}-other")
    worker = Worker(app, options=fast_options())
    async with running_worker(worker):
        await until(lambda: len(jobs.started) == 2)
        await other.aenqueue()
        await until(lambda: worker.stats.released)
        jobs.gate.set()
        await until(lambda: len(jobs.started) == 5)
    assert jobs.overlaps == {("model", "model")}


@pytest.mark.parametrize(("outer", "inner"), [(None, None), (None, "thread"), ("thread", None)])
async def test_job_that_waits_for_a_job_that_cannot_run_beside_it_fails(
    app: EchoMQ, jobs: Jobs, monkeypatch: pytest.MonkeyPatch, *, outer: str | None, inner: str | None
) -> None:
    monkeypatch.setattr(diagnostics, "DEADLOCK_CHECK_INTERVAL_S", 0.05)
    child = jobs.define("child", executor=inner)
    parent = jobs.define("parent", lambda: child.enqueue().result(timeout=600), executor=outer, max_attempts=1)
    async with running_worker(Worker(app, options=fast_options())):
        with pytest.raises(JobFailedError, match="DeadlockError"):
            await (await parent.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S)
        await until(lambda: "child" in jobs.started)


@pytest.mark.parametrize("through", ["workflow", "async job"])
async def test_indirect_wait_for_a_default_job_fails(
    app: EchoMQ, queue: str, jobs: Jobs, monkeypatch: pytest.MonkeyPatch, through: str
) -> None:
    @app.task(name="middle", queue=queue, max_attempts=1)
    async def middle() -> int:
        return await (await child.aenqueue()).aresult(timeout=600)

    def wait() -> None:
        (chain(child.node()).enqueue() if through == "workflow" else middle.enqueue()).result(timeout=600)

    monkeypatch.setattr(diagnostics, "DEADLOCK_CHECK_INTERVAL_S", 0.05)
    child, parent = jobs.define("child"), jobs.define("parent", wait, max_attempts=1)
    async with running_worker(Worker(app, options=fast_options())):
        with pytest.raises(JobFailedError, match="DeadlockError"):
            await (await parent.aenqueue()).aresult(timeout=WAIT_TIMEOUT_S)


async def test_awaited_thread_job_overtakes_a_default_job(
    app: EchoMQ, queue: str, jobs: Jobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    def wait_for_child() -> None:
        default.enqueue()
        child.enqueue().result(timeout=600)

    monkeypatch.setattr(diagnostics, "DEADLOCK_CHECK_INTERVAL_S", 0.2)
    default, child = jobs.define("default"), jobs.define("child", executor="thread")
    await jobs.define("parent", wait_for_child, executor="thread", max_attempts=1).aenqueue()
    async with running_worker(Worker(app, options=fast_options())):
        await wait_for_counts(app.ajobs(queue), completed=3)
    assert jobs.started == ["parent", "child", "default"]


@pytest.mark.parametrize("kind", ["job", "workflow", "routed job"])
async def test_awaited_async_job_overtakes_more_default_jobs_than_the_worker_has_slots(
    app: EchoMQ, queue: str, jobs: Jobs, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    def wait_for_child() -> None:
        routed = child.options(queue=queue)
        (chain(routed.node()).enqueue() if kind == "workflow" else routed.enqueue()).result(timeout=600)

    monkeypatch.setattr(diagnostics, "DEADLOCK_CHECK_INTERVAL_S", 0.05)
    child = app.task(name="child", queue=f"{queue}-other" if kind == "routed job" else queue)(ping)
    await jobs.define("parent", wait_for_child, max_attempts=1).aenqueue()
    await jobs.define("default").aenqueue_many([()] * 12)
    async with running_worker(Worker(app, queue, options=fast_options(concurrency=3))):
        await wait_for_counts(app.ajobs(queue), completed=14)
    assert not jobs.overlaps


async def test_wait_fails_if_default_jobs_of_other_lanes_keep_overtaking_the_awaited_job(
    app: EchoMQ, queue: str, jobs: Jobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(diagnostics, "DEADLOCK_CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(deadlock, "_MAX_OVERTAKEN_S", 0.5)
    default, child = jobs.define("default"), app.task(name="child", queue=queue)(ping)
    waits = jobs.define("parent", lambda: child.enqueue().result(timeout=600), max_attempts=1)
    parent = await waits.options(lane="tenant-0").aenqueue()
    for number in range(6):
        await default.options(lane=f"tenant-{number}").aenqueue_many([()] * 20)
    async with running_worker(Worker(app, queue, options=fast_options(concurrency=3))):
        with pytest.raises(JobFailedError, match="DeadlockError"):
            await parent.aresult(timeout=WAIT_TIMEOUT_S)


@pytest.mark.parametrize(("executor", "concurrency", "count"), [(None, 7, 1), (None, 1, 0), ("thread", 7, 0)])
async def test_worker_warns_once_if_fewer_jobs_can_run_than_it_has_slots(
    app: EchoMQ,
    queue: str,
    jobs: Jobs,
    caplog: pytest.LogCaptureFixture,
    *,
    executor: str | None,
    concurrency: int,
    count: int,
) -> None:
    await jobs.define("task", executor=executor).aenqueue_many([()] * 3)
    async with running_worker(Worker(app, options=fast_options(concurrency=concurrency))):
        await wait_for_counts(app.ajobs(queue), completed=3)
    warnings = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert len(warnings) == count
    assert all(part in message for message in warnings for part in (" 1 ", " 7", 'executor="thread"'))
