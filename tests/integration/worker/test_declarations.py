"""Workers with different code overlap, and the server loses its data."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack
from itertools import pairwise
from typing import Any

import pytest

from echomq import Context, EchoMQ, MisfirePolicy, Worker
from echomq.cli.permissions import Role
from echomq.protocol import StoredJob, StoredSchedule
from echomq.protocol.keys import QueueKeys
from echomq.worker import declarations
from tests.support.acl import role_rules
from tests.support.servers import RealServer, valkey_server
from tests.support.workers import eventually, fast_options, running_worker, wait_for_counts

PERIOD_MS = 40


class Deployment:
    """Releases of an application with one periodic task, and the ticks that they have run."""

    def __init__(self, server: RealServer, stack: AsyncExitStack) -> None:
        self.url = server.url
        self.runs: list[tuple[int, str]] = []
        self._stack = stack

    async def release(
        self, label: str, queue: str = "a", *, every_ms: int | None = PERIOD_MS, shards: int = 1, **options: Any
    ) -> EchoMQ:
        """Return an application whose schedule passes `label` to the task."""
        app = await self._stack.enter_async_context(EchoMQ(self.url, queue=queue, shards={queue: shards}))

        @app.task(name=options.pop("task", "tick"), aliases=options.pop("aliases", ()))
        async def tick(ctx: Context, label: str) -> None:
            job = await app.ajobs(ctx.queue).get_job(ctx.job_id)
            if isinstance(job, StoredJob) and job.tick_ms is not None:  # Unless the server has just lost it.
                self.runs.append((job.tick_ms, label))

        if every_ms is not None:
            catch_up = MisfirePolicy.all(max_catch_up=1000)
            app.every(every_ms / 1000, offset=0, args=(label,), misfire=catch_up, **options)(tick)
        return app

    async def start(self, app: EchoMQ) -> AsyncExitStack:
        """Start a worker, which runs until the result is closed."""
        stack = await self._stack.enter_async_context(AsyncExitStack())
        await stack.enter_async_context(running_worker(Worker(app, options=fast_options(schedule_interval=0.02))))
        return stack

    async def run_remaining(self, **shard_counts: int) -> None:
        """Run the jobs that stopped workers have left in these queues."""
        for queue, shards in shard_counts.items():
            app = await self.release("", queue, every_ms=None, shards=shards, aliases=["renamed"])
            async with await self.start(app):
                await wait_for_counts(app.ajobs(queue), pending=0, active=0)

    async def wait_for_runs(self, label: str, count: int = 3) -> None:
        """Wait for more runs with this label."""
        start = len(self.runs)
        await until(lambda: [label for _, label in self.runs[start:]].count(label) >= count)

    @property
    def labels(self) -> list[str]:
        """The label of each stretch of ticks."""
        ordered = ["", *(label for _, label in sorted(self.runs))]
        return [label for before, label in pairwise(ordered) if label != before]

    def assert_one_run_per_tick(self) -> None:
        assert {later - earlier for (earlier, _), (later, _) in pairwise(sorted(self.runs))} == {PERIOD_MS}


async def until(condition: Callable[[], object]) -> None:
    async def holds() -> bool:
        return bool(condition())

    await eventually(holds)


async def stored(app: EchoMQ, queue: str = "a") -> dict[str, StoredSchedule]:
    return {schedule.name: schedule async for schedule in app.aschedules(queue).list_all()}


async def wait_for_concurrency(app: EchoMQ, expected: int) -> None:
    async def is_stored() -> bool:
        return (await app.ajobs("a").get_limits()).concurrency == expected

    await eventually(is_stored)


async def pass_rounds(app: EchoMQ) -> None:
    """Wait until a worker of `app` has restored a removed schedule three times, and so has reconciled everything."""
    for _ in range(3):
        await app.aschedules("a").remove("tick")

        async def is_restored() -> bool:
            return "tick" in await stored(app)

        await eventually(is_restored)


@pytest.fixture(scope="module")
def server() -> Iterator[RealServer]:
    """A server that these tests may empty."""
    with valkey_server() as started:
        yield started


@pytest.fixture
async def deployment(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Deployment]:
    monkeypatch.setattr(declarations, "_INTERVAL_MS", 30)
    monkeypatch.setattr(declarations, "_TTL_MS", 3_600_000)
    server.execute("FLUSHALL")
    async with AsyncExitStack() as stack:
        yield Deployment(server, stack)


CHANGES: dict[str, dict[str, Any]] = {
    "arguments": {},
    "queue": {"queue": "b"},
    "sharded queue": {"queue": "b", "shards": 3},
    "task name": {"task": "renamed", "aliases": ["tick"], "queue": "b"},
}


@pytest.mark.parametrize("change", CHANGES)
async def test_deployment_and_rollback_run_each_tick_once(deployment: Deployment, change: str) -> None:
    old, new = await deployment.release("old"), await deployment.release("new", **CHANGES[change])
    first = await deployment.start(old)
    await deployment.wait_for_runs("old")
    newer = await deployment.start(new)
    await deployment.wait_for_runs("new")
    second = await deployment.start(old)  # An old worker restarts in the middle of the deployment.
    await first.aclose()
    await deployment.wait_for_runs("new", 5)
    await newer.aclose()
    await deployment.wait_for_runs("old")
    await second.aclose()
    await deployment.run_remaining(a=1, b=CHANGES[change].get("shards", 1))
    assert deployment.labels == ["old", "new", "old"]
    deployment.assert_one_run_per_tick()


async def test_releases_that_start_together_run_no_tick_twice(deployment: Deployment) -> None:
    apps = [await deployment.release(queue, queue) for queue in "ab"]
    await asyncio.gather(*map(deployment.start, apps * 2))
    await until(lambda: len(deployment.runs) >= 10)
    assert len(dict(deployment.runs)) == len(deployment.runs)


async def test_changed_trigger_does_not_alternate(deployment: Deployment) -> None:
    await deployment.start(await deployment.release("old", every_ms=PERIOD_MS + 1))
    await deployment.wait_for_runs("old")
    await deployment.start(await deployment.release("new"))
    await deployment.wait_for_runs("new", 10)
    assert deployment.labels == ["old", "new"]


async def test_pause_follows_a_schedule_to_another_queue_while_no_worker_overlaps(deployment: Deployment) -> None:
    old, new = await deployment.release("old"), await deployment.release("new", "b")
    async with await deployment.start(old):
        await deployment.wait_for_runs("old")
    await old.aschedules("a").pause("tick")
    before = (await stored(old))["tick"]
    await deployment.start(new)

    async def has_moved() -> bool:
        return "tick" in await stored(new, "b")

    await eventually(has_moved)
    after = (await stored(new, "b"))["tick"]
    assert (after.paused, after.next_at_ms, after.fires) == (True, None, before.fires)
    assert not await stored(old)


async def test_deleted_decorator_stops_with_its_last_worker_and_returns_on_rollback(deployment: Deployment) -> None:
    old, new = await deployment.release("old"), await deployment.release("new", every_ms=None)
    await deployment.start(new)
    async with await deployment.start(old):
        await deployment.wait_for_runs("old")
    before = (await stored(new))["tick"]
    await new.aschedule("manual", new.registry.get("tick").message("manual"), every=PERIOD_MS / 1000)
    await deployment.wait_for_runs("manual", 5)
    assert (await stored(new))["tick"] == before
    await deployment.start(old)
    await deployment.wait_for_runs("old")


async def test_release_that_was_killed_is_replaced_when_it_expires(deployment: Deployment, server: RealServer) -> None:
    async def die(_: object) -> None: ...

    await deployment.start(await deployment.release("old"))
    await deployment.wait_for_runs("old")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(declarations.Declarations, "_withdraw", die)
        async with await deployment.start(await deployment.release("new", "b")):
            await deployment.wait_for_runs("new")
    server.execute("DEL", "{emq}:releases")
    await deployment.wait_for_runs("old")


@pytest.mark.parametrize("shards", [1, 3])
async def test_everything_is_restored_after_data_loss(
    deployment: Deployment, server: RealServer, shards: int, caplog: pytest.LogCaptureFixture
) -> None:
    app = await deployment.release("only", shards=shards)
    app.limits("a", concurrency=6)
    await deployment.start(app)
    await deployment.wait_for_runs("only")
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        server.execute("FLUSHALL")
        await until(lambda: "schedule tick was missing" in caplog.text)
    await deployment.wait_for_runs("only")
    await wait_for_concurrency(app, 6)
    if shards > 1:
        await until(lambda: server.execute("HGET", QueueKeys("a").meta.decode(), "shards") == b"$1\r\n3\r\n")


async def test_data_loss_during_a_deployment_runs_no_tick_twice(deployment: Deployment, server: RealServer) -> None:
    for queue in "ab":
        await deployment.start(await deployment.release(queue, queue))
        await deployment.wait_for_runs(queue)
    server.execute("FLUSHALL")
    count = len(deployment.runs)
    await until(lambda: len(deployment.runs) >= count + 10)
    assert len(dict(deployment.runs)) == len(deployment.runs)


async def test_added_shards_are_restored_after_a_rollback_of_the_server(
    deployment: Deployment, server: RealServer
) -> None:
    meta = QueueKeys("a").meta.decode()
    server.execute("HSET", meta, "shards", "2 3")
    await deployment.start(await deployment.release("only", shards=3))
    await deployment.wait_for_runs("only", 1)
    server.execute("HSET", meta, "shards", "2")
    await until(lambda: server.execute("HGET", meta, "shards") == b"$3\r\n2 3\r\n")


async def test_limits_do_not_alternate_and_follow_a_rollback(deployment: Deployment) -> None:
    old, new = await deployment.release("same"), await deployment.release("same")
    old.limits("a", concurrency=5, max_backlog=1000)
    new.limits("a", concurrency=7, max_backlog=1000)
    await deployment.start(old)
    await wait_for_concurrency(old, 5)
    async with await deployment.start(new):
        await wait_for_concurrency(old, 7)
        await old.ajobs("a").set_limits(concurrency=9)  # Any change of the stored declaration would undo this.
        await old.astore_limits("a")  # As an old producer does when it starts.
        await pass_rounds(old)
        assert (await old.ajobs("a").get_limits()).concurrency == 9
    await wait_for_concurrency(old, 5)


async def test_change_at_run_time_lasts_until_the_code_changes(deployment: Deployment) -> None:
    old = await deployment.release("old")
    async with await deployment.start(old):
        await deployment.wait_for_runs("old")
        await old.aschedule("tick", old.registry.get("tick").message("manual"), every=PERIOD_MS / 1000)
        await deployment.wait_for_runs("manual")
    await deployment.start(old)
    await deployment.wait_for_runs("manual", 5)
    await deployment.start(await deployment.release("new"))
    await deployment.wait_for_runs("new")
    assert deployment.labels == ["old", "manual", "new"]


async def test_schedule_moves_without_access_to_its_previous_queue(deployment: Deployment, server: RealServer) -> None:
    old = await deployment.release("old")
    await deployment.start(old)
    await deployment.wait_for_runs("old")
    server.execute("ACL", "SETUSER", "only-b", "reset", *role_rules(Role.WORKER, queues=["b"]))
    deployment.url = server.url.replace("://", "://only-b:secret@")
    await deployment.start(await deployment.release("new", "b"))
    await deployment.wait_for_runs("new")

    async def has_old_stopped() -> bool:
        before = (await stored(old))["tick"].fires
        await deployment.wait_for_runs("new", 5)
        return (await stored(old))["tick"].fires == before

    await eventually(has_old_stopped)
