"""A lane keeps its turn between a job and its successor, beside a lane whose jobs never give a slot back."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest

from echomq import Context, EchoMQ, Fail, Limit, Worker, WorkerOptions
from echomq.engine.worker.ack.acker import Acker
from echomq.engine.worker.fetch import run_queue, successors
from echomq.engine.worker.fetch.prefetch import PrefetchLimit
from echomq.errors import ConnectionFailedError
from echomq.features.limits.admission import LimiterClient
from echomq.features.queue_clients.advance_aio import AsyncFlowAdvancer
from echomq.workflows import chain, group
from tests.support.servers import valkey_server
from tests.support.workers import WAIT_TIMEOUT_S, running_worker, until

STEPS = 4
SLOTS = WorkerOptions().concurrency
KINDS = [
    *("chain", "no lane", "chord", "follow-up", "parent", "ordered", "key", "failure", "output"),
    pytest.param("lane limit", marks=pytest.mark.keeps_scripts),  # The fetch is pipelined behind the completion.
]


class Tenants:
    """The lane `busy` fills every slot but one, in which the lane `light` runs one step after another."""

    def __init__(self, app: EchoMQ, queue: str) -> None:
        self.app, self.queue = app, queue
        self.starts: list[str] = []
        self.may_end = threading.Semaphore(0)

        def occupy() -> None:
            self.starts.append("busy")
            self.may_end.acquire()

        def step(ctx: Context, kind: str = "") -> None:
            self.starts.append("light")
            time.sleep(0.01)
            if kind == "follow-up" and len(self.starts) < STEPS:
                self.step.enqueue(kind)
            elif kind == "output":
                ctx.emit("text")
            elif kind == "failure":
                raise Fail("on purpose")

        def parent(ctx: Context) -> None:
            for number in range(STEPS):
                ctx.wait_for(f"child-{number}", self.step.node())

        self.occupy = app.task(name="occupy", queue=queue, executor="thread")(occupy)
        self.step = app.task(name="step", queue=queue, executor="thread")(step)
        self.parent = app.task(name="parent", queue=queue, executor="thread")(parent)
        self.limited = {
            "ordered": app.task(name="ordered", queue=queue, executor="thread", limit=Limit(ordered=True, key="kind"))(
                step
            ),
            "key": app.task(name="key", queue=queue, executor="thread", limit=Limit(concurrency=1, key="kind"))(step),
        }

    async def enqueue(self, kind: str) -> None:
        step = self.step.options(lane=None if kind == "no lane" else "light")
        if kind in ("chain", "no lane"):
            await chain(*(step.node() for _ in range(STEPS))).aenqueue()
        elif kind == "chord":
            await chain(step.node(), group(step.node() for _ in range(STEPS - 2)), step.node()).aenqueue()
        elif kind == "follow-up":
            await step.aenqueue(kind)
        elif kind == "parent":
            await self.parent.options(lane="light").aenqueue()
        elif kind in self.limited:
            await self.limited[kind].options(lane="light").aenqueue_many([(kind,)] * STEPS)
        else:
            await self.app.alanes(self.queue).set_limits("light", concurrency=1)
            await step.aenqueue_many([(kind,)] * STEPS)

    @asynccontextmanager
    async def full_workers(self, count: int) -> AsyncIterator[None]:
        # On a loaded machine, the light lane must still be the one that has used less time.
        await self.app.alanes(self.queue).set_weight("light", 1000)
        await self.occupy.options(lane="busy").aenqueue_many([()] * (count + 2) * SLOTS)
        async with AsyncExitStack() as stack:
            for _ in range(count):
                await stack.enter_async_context(running_worker(Worker(self.app, self.queue)))
            stack.callback(self.may_end.release, (count + 2) * SLOTS)
            await until(lambda: len(self.starts) == count * SLOTS)
            self.starts.clear()
            yield

    async def free_one_slot(self) -> list[str]:
        """Return the jobs that start in a slot until `busy` has it again."""
        self.may_end.release()
        await until(lambda: "busy" in self.starts)
        return self.starts


@pytest.fixture(autouse=True)
def _never_give_up(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (run_queue, successors):
        monkeypatch.setattr(module, "MAX_SUCCESSOR_WAIT_S", 2 * WAIT_TIMEOUT_S)


@pytest.fixture
def _slow_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make calls take longer than the batch window and a step, as they can over a network."""
    advance, complete = LimiterClient.advance, Acker._complete

    async def advance_late(client: LimiterClient) -> bool:
        await asyncio.sleep(0.02)
        return await advance(client)

    async def reply_late(*args: Any) -> Any:
        failed = await complete(*args)
        await asyncio.sleep(0.03)
        return failed

    monkeypatch.setattr(LimiterClient, "advance", advance_late)
    monkeypatch.setattr(Acker, "_complete", reply_late)


async def check_turn(app: EchoMQ, queue: str, kind: str, workers: int) -> None:
    tenants = Tenants(app, queue)
    async with tenants.full_workers(workers):
        await tenants.enqueue(kind)
        assert await tenants.free_one_slot() == ["light"] * STEPS + ["busy"]


@pytest.mark.usefixtures("_slow_calls")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("workers", [1, pytest.param(3, marks=pytest.mark.extended)])
async def test_successor_gets_the_slot(app: EchoMQ, queue: str, kind: str, workers: int) -> None:
    await check_turn(app, queue, kind, workers)


@pytest.mark.extended
@pytest.mark.parametrize("kind", KINDS)
async def test_successor_gets_the_slot_if_writes_wait_for_the_disk(kind: str) -> None:
    with valkey_server("--appendonly", "yes", "--appendfsync", "always") as server:
        async with EchoMQ(server.url, durability="fsync") as app:
            await check_turn(app, "default", kind, 1)


async def test_lane_that_is_alone_does_not_wait_for_successors(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Acker, "flush", lambda _: asyncio.Event().wait())  # A slot that is held stays so.
    tenants = Tenants(app, queue)
    await group(tenants.occupy.options(lane="busy").node() for _ in range(2 * SLOTS)).aenqueue()
    async with running_worker(Worker(app, queue)), AsyncExitStack() as stack:
        stack.callback(tenants.may_end.release, 2 * SLOTS)
        await until(lambda: len(tenants.starts) == SLOTS)
        tenants.starts.clear()
        assert await tenants.free_one_slot() == ["busy"]


async def test_prefetched_long_jobs_do_not_take_the_slot(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    tenants = Tenants(app, queue)

    def prefetch_once(limit: PrefetchLimit) -> None:
        limit._limit = SLOTS
        monkeypatch.setattr(PrefetchLimit, "update", lambda _: None)

    async with tenants.full_workers(1):
        await tenants.enqueue("chain")
        await asyncio.sleep(0.15)  # The running jobs now count as long.
        monkeypatch.setattr(PrefetchLimit, "update", prefetch_once)
        assert await tenants.free_one_slot() == ["light"] * STEPS + ["busy"]


@pytest.mark.parametrize("hangs", [False, True])
@pytest.mark.parametrize(("owner", "method"), [(AsyncFlowAdvancer, "advance"), (Acker, "_complete")])
async def test_slot_is_used_while_the_successor_cannot_be_made_ready(
    app: EchoMQ, queue: str, monkeypatch: pytest.MonkeyPatch, owner: type, method: str, *, hangs: bool
) -> None:
    tenants, has_recovered, original = Tenants(app, queue), asyncio.Event(), getattr(owner, method)

    async def faulty(*args: Any) -> Any:
        if "light" in tenants.starts and not has_recovered.is_set():
            if hangs:
                await has_recovered.wait()
            elif owner is Acker:
                return args[1]  # The whole batch has to be sent again.
            else:
                raise ConnectionFailedError("refused")
        return await original(*args)

    monkeypatch.setattr(owner, method, faulty)
    async with tenants.full_workers(1):
        await tenants.enqueue("chain")
        if hangs:
            monkeypatch.setattr(successors, "MAX_SUCCESSOR_WAIT_S", 0.01)
        assert await tenants.free_one_slot() == ["light", "busy"]

        monkeypatch.setattr(successors, "MAX_SUCCESSOR_WAIT_S", 2 * WAIT_TIMEOUT_S)
        has_recovered.set()
        await until(lambda: app.lanes(queue).depth("light"))
        tenants.starts.clear()
        assert await tenants.free_one_slot() == ["light"] * (STEPS - 1) + ["busy"]
