"""A job that a worker has released for lack of a slot does not keep losing its turn."""

import asyncio
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pytest

from echomq import Context, EchoMQ, Task, Worker
from echomq.engine.worker.fetch import batch_tasks, fetcher
from echomq.tasks import BatchItem
from tests.support.workers import WAIT_TIMEOUT_S, eventually, fast_options, running_worker, until

pytestmark = pytest.mark.slow

PER_LANE = {"max_size": 32, "max_wait": 0.2, "per_lane": True}
ANY_LANE = {"max_size": 32, "max_wait": 0.2}
ORDINARY: dict[str, Any] = {}


@pytest.fixture(autouse=True)
def patient_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the worker from mistaking a busy machine for an unresponsive server."""
    monkeypatch.setattr(batch_tasks, "_MAX_RECLAIM_WAIT_S", WAIT_TIMEOUT_S)
    monkeypatch.setattr(fetcher, "_MAX_RESERVATION_S", WAIT_TIMEOUT_S)


class Calls:
    """Defines tasks whose calls keep their slots until the test ends them, one at a time.

    Attributes:
        lanes: The lane of each call, in the order in which the calls have started.
    """

    def __init__(self, app: EchoMQ) -> None:
        self.lanes: list[str | None] = []
        self._app = app
        self._queues: set[str] = set()
        self._running_sizes: list[int] = []
        self._may_end = threading.Semaphore(0)

    def define(self, name: str, queue: str, options: dict[str, Any], *, is_async: bool = False) -> Task[..., Any]:
        def single(ctx: Context, _value: int) -> None:
            self._block(ctx.lane, 1)

        def batch(ctx: Context, items: list[BatchItem[int]]) -> None:
            self._block(ctx.lane, len(items))

        async def async_batch(ctx: Context, items: list[BatchItem[int]]) -> None:
            await asyncio.to_thread(batch, ctx, items)

        self._queues.add(queue)
        if not options:
            return self._app.task(name=name, queue=queue, executor="thread")(single)
        options = options if is_async else {**options, "executor": "thread"}
        define: Callable[[Any], Task[..., Any]] = self._app.batch_task(name=name, queue=queue, **options)
        return define(async_batch if is_async else batch)

    async def count_overtakers(self, worker: Worker, slots: int, quiet: Task[..., Any], lanes: Sequence[str]) -> int:
        """Enqueue a job in each lane once all slots are busy. Return how many other calls start before the last."""
        async with running_worker(worker):
            with self._ending_all_calls():
                await self._settle(slots)
                await quiet.aenqueue_many([quiet.options(lane=lane).message(0) for lane in lanes])
                for started in range(slots + 1, slots + len(lanes) + 6):
                    self._may_end.release()
                    await self._settle(started)
                    if set(lanes) <= set(self.lanes):
                        break
                return sum(lane not in lanes for lane in self.lanes[slots:])

    async def _settle(self, started: int) -> None:
        """Wait until so many calls have started, and the worker has released the jobs that got no slot."""

        async def holds_only_running_jobs() -> bool:
            counts = [await self._app.ajobs(queue).counts(("active",)) for queue in self._queues]
            return sum(count["active"] for count in counts) == sum(self._running_sizes)

        await until(lambda: len(self.lanes) >= started)
        await eventually(holds_only_running_jobs)

    @contextmanager
    def _ending_all_calls(self) -> Iterator[None]:
        try:
            yield
        finally:
            self._may_end.release(10_000)

    def _block(self, lane: str | None, size: int) -> None:
        self._running_sizes.append(size)
        self.lanes.append(lane)
        self._may_end.acquire(timeout=2 * WAIT_TIMEOUT_S)
        self._running_sizes.remove(size)


async def enqueue_backlog(task: Task[..., Any], jobs: int = 640) -> None:
    await task.aenqueue_many([task.options(lane="busy").message(0)] * jobs)


@pytest.mark.parametrize(
    ("has_cap", "is_async", "lanes"),
    [(True, False, ["quiet"]), (False, True, ["quiet"]), (True, False, ["red", "green", "blue"])],
    ids=["queue cap", "async without a cap", "several quiet lanes"],
)
async def test_quiet_lane_of_a_batch_task_waits_for_one_batch(
    app: EchoMQ, queue: str, has_cap: bool, is_async: bool, lanes: list[str]
) -> None:
    calls = Calls(app)
    index = calls.define("index", queue, PER_LANE, is_async=is_async)
    await enqueue_backlog(index, 3_200)
    options = fast_options(queue_concurrency={queue: 2}) if has_cap else fast_options(concurrency=2)
    assert await calls.count_overtakers(Worker(app, options=options), 2, index, lanes) <= 1


@pytest.mark.parametrize(
    "busy_options",
    [ANY_LANE, ANY_LANE | {"max_size": 2}, ORDINARY],
    ids=["same size", "batches that fill within one fetch", "ordinary task"],
)
async def test_batch_waits_for_one_call_of_another_task(app: EchoMQ, queue: str, busy_options: dict[str, Any]) -> None:
    calls = Calls(app)
    await enqueue_backlog(calls.define("busy", queue, busy_options))
    quiet = calls.define("quiet", queue, ANY_LANE)
    assert await calls.count_overtakers(Worker(app, options=fast_options(concurrency=1)), 1, quiet, ["quiet"]) <= 1


async def test_batch_waits_for_one_job_that_was_sent_to_a_queue_of_batch_tasks(app: EchoMQ, queue: str) -> None:
    calls = Calls(app)
    await enqueue_backlog(calls.define("busy", f"{queue}-other", ORDINARY).options(queue=queue))
    quiet = calls.define("quiet", queue, ANY_LANE)
    worker = Worker(app, [queue], options=fast_options(concurrency=1))
    assert await calls.count_overtakers(worker, 1, quiet, ["quiet"]) <= 1


@pytest.mark.parametrize("busy_options", [PER_LANE, ORDINARY], ids=["batch task", "ordinary task"])
async def test_batch_waits_for_one_call_of_a_less_urgent_queue(
    app: EchoMQ, queue: str, busy_options: dict[str, Any]
) -> None:
    calls = Calls(app)
    await enqueue_backlog(calls.define("busy", f"{queue}-busy", busy_options))
    quiet = calls.define("quiet", queue, PER_LANE)
    worker = Worker(app, [queue, f"{queue}-busy"], strict_priority=True, options=fast_options(concurrency=1))
    # The first call may start before the worker has noticed the job.
    assert await calls.count_overtakers(worker, 1, quiet, ["quiet"]) <= 2
