"""Many queues in one worker: shared slots, by weight or in strict order, and nobody waits without need."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from typing import Any

import pytest

from echomq import EchoMQ, JobFailedError, Worker, WorkerOptions
from tests.support.server_probe import open_probe, record_commands
from tests.support.servers import RealServer, valkey_server
from tests.support.workers import PATIENCE_S, eventually, fast_options, running_worker, wait_for_counts

Body = Callable[[], Coroutine[Any, Any, None]]


class Starts:
    """Tasks of three queues that note when they start, and wait for a gate when it is shut."""

    def __init__(self, app: EchoMQ, name: str) -> None:
        self.order: list[str] = []
        self.running = 0
        self.most = 0
        self.gate = asyncio.Event()
        self.gate.set()
        self.heard = asyncio.Event()
        self.tasks = {kind: app.task(name=kind, queue=f"{name}-{kind}")(self._body(kind)) for kind in ("a", "b", "c")}
        self.queues = {kind: task.definition.queue for kind, task in self.tasks.items()}

    def _body(self, kind: str) -> Body:
        async def start() -> None:
            self.order.append(kind)
            self.running += 1
            self.most = max(self.most, self.running)
            self.heard.set()
            try:
                await self.gate.wait()
                await asyncio.sleep(0)
            finally:
                self.running -= 1

        return start

    def weighted(self, a: int, b: int, c: int) -> dict[str, int]:
        return {self.queues["a"]: a, self.queues["b"]: b, self.queues["c"]: c}

    async def add(self, kind: str, jobs: int) -> None:
        await self.tasks[kind].enqueue_many([()] * jobs)

    async def started(self, jobs: int) -> None:
        async with asyncio.timeout(PATIENCE_S):
            while len(self.order) < jobs:
                self.heard.clear()
                await self.heard.wait()


async def test_under_load_jobs_start_by_weight(app: EchoMQ, queue: str) -> None:
    starts = Starts(app, queue)
    for kind in "abc":
        await starts.add(kind, 300)
    worker = Worker(app, starts.weighted(6, 3, 1), options=fast_options(concurrency=4))
    async with running_worker(worker):
        await starts.started(240)
    first = Counter(starts.order[:200])
    assert 100 <= first["a"] <= 140, first
    assert 45 <= first["b"] <= 75, first
    assert 10 <= first["c"] <= 40, first


async def test_all_jobs_of_all_queues_run_and_never_more_at_once_than_there_are_slots(app: EchoMQ, queue: str) -> None:
    starts = Starts(app, queue)
    starts.gate.clear()
    for kind in "abc":
        await starts.add(kind, 200)
    worker = Worker(app, list(starts.queues.values()), options=fast_options(concurrency=7))
    async with running_worker(worker):
        await starts.started(7)  # however slowly the answers come
        starts.gate.set()
        await starts.started(600)
        for kind in "abc":
            await wait_for_counts(app.jobs(starts.queues[kind]), pending=0, active=0, completed=200)
    assert Counter(starts.order) == {"a": 200, "b": 200, "c": 200}
    assert starts.most == 7


async def test_one_queue_has_all_slots_while_the_others_have_no_work(app: EchoMQ, queue: str) -> None:
    starts = Starts(app, queue)
    starts.gate.clear()
    worker = Worker(app, starts.weighted(1, 1, 100), options=fast_options(concurrency=8))
    async with running_worker(worker):
        await starts.add("a", 20)
        await starts.started(8)
        assert starts.running == 8
        starts.gate.set()
        await starts.started(20)


async def test_in_strict_order_the_later_queue_starts_when_the_first_has_no_work(app: EchoMQ, queue: str) -> None:
    starts = Starts(app, queue)
    await starts.add("b", 100)
    await starts.add("a", 100)
    worker = Worker(
        app, [starts.queues["a"], starts.queues["b"]], strict_priority=True, options=fast_options(concurrency=2)
    )
    async with running_worker(worker):
        await starts.started(200)
    last_of_a = max(place for place, kind in enumerate(starts.order) if kind == "a")
    before = Counter(starts.order[:last_of_a])
    assert before["b"] <= 6, "no more than was asked for before the first answer, and one that waited for a slot"


async def test_what_arrives_at_a_calm_queue_has_the_next_slot(app: EchoMQ, queue: str) -> None:
    starts = Starts(app, queue)
    starts.gate.clear()
    worker = Worker(app, starts.weighted(1, 1, 1), options=fast_options(concurrency=2))
    async with running_worker(worker):
        await starts.add("a", 50)
        await starts.started(2)
        await starts.add("b", 1)
        await wait_for_counts(app.jobs(starts.queues["b"]), pending=0, active=1)  # leased, and waits for a slot
        assert starts.running == 2
        starts.gate.set()
        await starts.started(4)
        assert "b" in starts.order[:4]
        await starts.started(51)
    assert starts.most == 2


async def test_jobs_that_reach_all_queues_of_an_idle_worker_at_once_begin_all(app: EchoMQ, queue: str) -> None:
    queues = [f"{queue}-{number}" for number in range(8)]
    running: set[str] = set()
    gate = asyncio.Event()

    def task_of(name: str) -> Any:
        @app.task(name=name, queue=name)
        async def work() -> None:
            running.add(name)
            await gate.wait()

        return work

    tasks = [task_of(name) for name in queues]
    worker = Worker(app, queues, options=WorkerOptions(concurrency=20, poll_interval=0.05))
    async with running_worker(worker):
        for _ in range(5):
            await eventually(lambda: _is(all(each.is_idle for each in worker.health()) and bool(worker.health())))
            running.clear()
            gate.clear()
            await asyncio.gather(*(task.enqueue() for task in tasks))
            await eventually(lambda: _is(running == set(queues)))
            gate.set()


async def _is(condition: bool) -> bool:
    return condition


async def test_a_queue_that_cannot_be_served_takes_no_slot_from_the_others(
    app: EchoMQ, server: RealServer, queue: str
) -> None:
    starts = Starts(app, queue)
    held_up = starts.tasks["b"]
    await held_up.enqueue_many([held_up.options(lane=f"lane{number}").message() for number in range(300)])
    server.execute("SET", f"emq:{{{starts.queues['b']}}}:gactive", "another program wrote this")
    await starts.add("a", 300)
    worker = Worker(app, starts.weighted(1, 1, 1), options=fast_options(concurrency=2))
    async with running_worker(worker):
        await starts.started(300)
    assert set(starts.order) == {"a"}


async def test_a_job_that_waits_for_a_slot_is_handed_back_at_a_stop(app: EchoMQ, queue: str) -> None:
    starts = Starts(app, queue)
    starts.gate.clear()
    worker = Worker(app, starts.weighted(1, 1, 1), options=fast_options(concurrency=1, shutdown_timeout=0))
    async with running_worker(worker) as serves:
        await starts.add("a", 1)
        await starts.started(1)
        await starts.add("b", 1)
        await wait_for_counts(app.jobs(starts.queues["b"]), pending=0, active=1)
        worker.stop()
        async with asyncio.timeout(PATIENCE_S):
            report = await asyncio.shield(serves)
    assert len(report.released) == 2
    await wait_for_counts(app.jobs(starts.queues["b"]), pending=1, active=0)
    assert starts.order == ["a"]


async def test_a_job_that_waits_for_a_slot_is_dead_at_once_when_somebody_cancels_it(app: EchoMQ, queue: str) -> None:
    starts = Starts(app, queue)
    starts.gate.clear()
    worker = Worker(app, starts.weighted(1, 1, 1), options=fast_options(concurrency=1))
    async with running_worker(worker):
        await starts.add("a", 1)
        await starts.started(1)
        handle = await starts.tasks["b"].enqueue()
        await wait_for_counts(app.jobs(starts.queues["b"]), pending=0, active=1)
        await handle.cancel("no more")
        with pytest.raises(JobFailedError, match="no more"):
            await handle.result(timeout=PATIENCE_S)
        await wait_for_counts(app.jobs(starts.queues["b"]), active=0, dead=1)
        await starts.add("b", 1)
        starts.gate.set()
        await starts.started(2)
    assert starts.order == ["a", "b"]


async def test_a_queue_that_is_paused_holds_no_slots_back(app: EchoMQ, queue: str) -> None:
    starts = Starts(app, queue)
    await starts.add("a", 50)
    await app.jobs(starts.queues["a"]).pause()
    worker = Worker(app, starts.weighted(100, 1, 1), options=fast_options(concurrency=3))
    async with running_worker(worker):
        await starts.add("b", 60)
        await starts.started(60)
        assert set(starts.order) == {"b"}
        await app.jobs(starts.queues["a"]).resume()
        await starts.started(110)


async def test_a_client_that_is_closed_ends_the_worker_of_all_queues(app: EchoMQ, queue: str) -> None:
    starts = Starts(app, queue)
    worker = Worker(app, starts.weighted(1, 1, 1), options=fast_options(concurrency=3))
    serves = asyncio.ensure_future(worker.run())
    await starts.add("a", 1)
    await starts.started(1)
    serves.cancel()
    await asyncio.wait({serves})
    assert serves.cancelled()
    assert worker.running == 0

    async def is_empty() -> bool:
        return (await app.jobs(starts.queues["a"]).counts(("active",)))["active"] == 0

    await eventually(is_empty)


async def test_a_trickle_into_all_queues_ends_no_worker_and_leaves_no_job_behind(app: EchoMQ, queue: str) -> None:
    """Slots are taken by one queue between another one's look and its ask, and while its ask is on its way."""
    queues = [f"{queue}-{kind}" for kind in "abcdef"]
    ended: Counter[str] = Counter()

    def task_of(name: str) -> Any:
        @app.task(name=name, queue=name)
        async def work(n: int) -> None:
            await asyncio.sleep(n * 7 % 20 / 100)
            ended[name] += 1

        return work

    tasks = {name: task_of(name) for name in queues}
    worker = Worker(app, {name: weight for weight, name in enumerate(queues, 1)}, options=fast_options(concurrency=8))
    async with running_worker(worker):
        for n in range(100):
            for task in tasks.values():
                await task.enqueue_many([(n + more,) for more in range(n % 2)])
            await asyncio.sleep(0.01)
        for name in queues:
            await wait_for_counts(app.jobs(name), pending=0, active=0, completed=50)
    assert set(ended.values()) == {50}


async def test_no_job_sees_the_context_of_the_one_that_gave_it_its_slot(app: EchoMQ, queue: str) -> None:
    tenant: ContextVar[str | None] = ContextVar("tenant", default=None)
    seen: list[str | None] = []
    heard = asyncio.Event()

    def task_of(name: str) -> Any:
        @app.task(name=name, queue=name)
        async def work(n: int) -> None:
            seen.append(tenant.get())
            await asyncio.sleep(0.005)
            tenant.set(f"{name} {n}")
            heard.set()

        return work

    tasks = [task_of(f"{queue}-{kind}") for kind in "ab"]
    async with running_worker(Worker(app, [f"{queue}-{kind}" for kind in "ab"], options=fast_options(concurrency=1))):
        for n in range(60):
            for task in tasks:
                await task.enqueue(n)
            await asyncio.sleep(0.01)
        async with asyncio.timeout(PATIENCE_S):
            while len(seen) < 120:
                heard.clear()
                await heard.wait()
    assert set(seen) == {None}


async def test_an_idle_worker_of_many_queues_sends_no_more_than_one_of_a_single_queue(
    queue: str, with_module: bool, server_arguments: tuple[str, ...]
) -> None:
    beat_ms, queues = 20, [f"{queue}-{number}" for number in range(5)]
    loop = asyncio.get_running_loop()
    with valkey_server(*server_arguments) as server:
        async with contextlib.AsyncExitStack() as stack:
            probe = await stack.enter_async_context(open_probe(server))
            app = await stack.enter_async_context(EchoMQ(server.url))
            await stack.enter_async_context(
                running_worker(Worker(app, queues, options=WorkerOptions(poll_interval=2 * beat_ms / 1000)))
            )
            await probe.wait_for_blocked(len(queues))
            began_s = loop.time()
            async with record_commands(server, probe) as sent:
                await asyncio.sleep(1)  # what is counted is what happens in this time
            beats = (loop.time() - began_s) * 1000 / beat_ms
    assert sent.count("due_schedules") <= len(queues), "each is looked at when the worker begins, and every 15 s"
    asks = [name for name in sent if name != "due_schedules"]
    assert set(asks) == ({"take_blocking"} if with_module else {"take", "BLPOP"})
    # What each queue costs once in two of its beats may happen at both ends.
    at_ends = len(queues) * (1 if with_module else 2)
    assert len(asks) <= beats / (2 if with_module else 1) + at_ends
