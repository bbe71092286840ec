"""Workers with different code overlap, and the server loses its data."""

import asyncio
import logging
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack
from typing import Any

import pytest

from echomq import EchoMQ
from echomq.app import state_of
from echomq.cli.permissions import Role
from echomq.protocol.keys import QueueKeys
from echomq.protocol.schedules.records import StoredSchedule
from echomq.wiring import declarations
from tests.support.acl import role_rules
from tests.support.releases import PERIOD_MS, Releases
from tests.support.servers import RealServer, valkey_server
from tests.support.workers import eventually, until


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
async def releases(server: RealServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Releases]:
    monkeypatch.setattr(declarations, "_INTERVAL_MS", 30)
    monkeypatch.setattr(declarations, "_TTL_MS", 3_600_000)
    server.execute("FLUSHALL")
    async with AsyncExitStack() as stack:
        yield Releases(server.url, stack)


CHANGES: dict[str, dict[str, Any]] = {
    "arguments": {},
    "queue": {"queue": "b"},
    "sharded queue": {"queue": "b", "shards": 3},
    "task name": {"task": "renamed", "aliases": ["tick"], "queue": "b"},
}


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES)
async def test_deployment_and_rollback_run_each_tick_once(releases: Releases, change: str) -> None:
    old, new = await releases.release("old"), await releases.release("new", **CHANGES[change])
    first = await releases.start(old)
    await releases.wait_for_runs("old")
    newer = await releases.start(new)
    await releases.wait_for_runs("new")
    second = await releases.start(old)  # An old worker restarts in the middle of the deployment.
    await first.aclose()
    await releases.wait_for_runs("new", 5)
    await newer.aclose()
    await releases.wait_for_runs("old")
    await second.aclose()
    await releases.run_remaining(a=1, b=CHANGES[change].get("shards", 1))
    assert releases.labels == ["old", "new", "old"]
    releases.assert_one_run_per_tick()


@pytest.mark.slow
async def test_releases_that_start_together_run_no_tick_twice(releases: Releases) -> None:
    apps = [await releases.release(queue, queue) for queue in "ab"]
    await asyncio.gather(*map(releases.start, apps * 2))
    await until(lambda: len(releases.runs) >= 10)
    assert len(dict(releases.runs)) == len(releases.runs)


@pytest.mark.slow
async def test_changed_trigger_does_not_alternate(releases: Releases) -> None:
    await releases.start(await releases.release("old", every_ms=PERIOD_MS + 1))
    await releases.wait_for_runs("old")
    await releases.start(await releases.release("new"))
    await releases.wait_for_runs("new", 10)
    assert releases.labels == ["old", "new"]


async def test_pause_follows_a_schedule_to_another_queue_while_no_worker_overlaps(releases: Releases) -> None:
    old, new = await releases.release("old"), await releases.release("new", "b")
    async with await releases.start(old):
        await releases.wait_for_runs("old")
    await old.aschedules("a").pause("tick")
    before = (await stored(old))["tick"]
    await releases.start(new)

    async def has_moved() -> bool:
        return "tick" in await stored(new, "b")

    await eventually(has_moved)
    after = (await stored(new, "b"))["tick"]
    assert (after.paused, after.next_at_ms, after.fires) == (True, None, before.fires)
    assert not await stored(old)


@pytest.mark.slow
async def test_deleted_decorator_stops_with_its_last_worker_and_returns_on_rollback(releases: Releases) -> None:
    old, new = await releases.release("old"), await releases.release("new", every_ms=None)
    await releases.start(new)
    async with await releases.start(old):
        await releases.wait_for_runs("old")
    before = (await stored(new))["tick"]
    await new.aschedule("manual", new.registry.get("tick").message("manual"), every=PERIOD_MS / 1000)
    await releases.wait_for_runs("manual", 5)
    assert (await stored(new))["tick"] == before
    await releases.start(old)
    await releases.wait_for_runs("old")


@pytest.mark.slow
async def test_tick_fires_although_the_server_wakes_a_worker_without_the_schedule(releases: Releases) -> None:
    for every_ms in (None, None, PERIOD_MS):
        await releases.start(await releases.release("only", every_ms=every_ms), poll_interval=3600, lease=7200)
    await releases.wait_for_runs("only", 10)


@pytest.mark.slow
async def test_release_that_was_killed_is_replaced_when_it_expires(releases: Releases, server: RealServer) -> None:
    async def die(_: object) -> None: ...

    await releases.start(await releases.release("old"))
    await releases.wait_for_runs("old")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(declarations.Declarations, "_withdraw", die)
        async with await releases.start(await releases.release("new", "b")):
            await releases.wait_for_runs("new")
    server.execute("DEL", "{emq}:releases")
    await releases.wait_for_runs("old")


@pytest.mark.slow
@pytest.mark.parametrize(("shards", "loss"), [(1, "restart"), (3, "flush")])
async def test_everything_is_restored_after_data_loss(
    releases: Releases, server: RealServer, shards: int, loss: str, caplog: pytest.LogCaptureFixture
) -> None:
    app = await releases.release("only", shards=shards)
    app.limits("a", concurrency=6)
    await releases.start(app)
    await releases.wait_for_runs("only")
    with caplog.at_level(logging.WARNING, "echomq.worker"):
        server.restart() if loss == "restart" else server.execute("FLUSHALL")
        await until(lambda: "schedule tick was missing" in caplog.text)
    await releases.wait_for_runs("only")
    await wait_for_concurrency(app, 6)
    if shards > 1:
        await until(lambda: server.execute("HGET", QueueKeys("a").meta.decode(), "shards") == b"$1\r\n3\r\n")


@pytest.mark.slow
async def test_data_loss_during_a_deployment_runs_no_tick_twice(releases: Releases, server: RealServer) -> None:
    for queue in "ab":
        await releases.start(await releases.release(queue, queue))
        await releases.wait_for_runs(queue)
    server.execute("FLUSHALL")
    count = len(releases.runs)
    await until(lambda: len(releases.runs) >= count + 10)
    assert len(dict(releases.runs)) == len(releases.runs)


async def test_limits_do_not_alternate_and_follow_a_rollback(releases: Releases) -> None:
    old, new = await releases.release("same"), await releases.release("same")
    old.limits("a", concurrency=5, max_backlog=1000)
    new.limits("a", concurrency=7, max_backlog=1000)
    await releases.start(old)
    await wait_for_concurrency(old, 5)
    async with await releases.start(new):
        await wait_for_concurrency(old, 7)
        await old.ajobs("a").set_limits(concurrency=9)  # Any change of the stored declaration would undo this.
        await state_of(old).backend.aio.limits.store("a")  # As an old producer does when it starts.
        await pass_rounds(old)
        assert (await old.ajobs("a").get_limits()).concurrency == 9
    await wait_for_concurrency(old, 5)


@pytest.mark.slow
async def test_change_at_run_time_lasts_until_the_code_changes(releases: Releases) -> None:
    old = await releases.release("old")
    async with await releases.start(old):
        await releases.wait_for_runs("old")
        await old.aschedule("tick", old.registry.get("tick").message("manual"), every=PERIOD_MS / 1000)
        await releases.wait_for_runs("manual")
    await releases.start(old)
    await releases.wait_for_runs("manual", 5)
    await releases.start(await releases.release("new"))
    await releases.wait_for_runs("new")
    assert releases.labels == ["old", "manual", "new"]


@pytest.mark.slow
async def test_schedule_moves_without_access_to_its_previous_queue(releases: Releases, server: RealServer) -> None:
    old = await releases.release("old")
    await releases.start(old)
    await releases.wait_for_runs("old")
    server.execute("ACL", "SETUSER", "only-b", "reset", *role_rules(Role.WORKER, queues=["b"]))
    releases.url = server.url.replace("://", "://only-b:secret@")
    await releases.start(await releases.release("new", "b"))
    await releases.wait_for_runs("new")

    async def has_old_stopped() -> bool:
        before = (await stored(old))["tick"].fires
        await releases.wait_for_runs("new", 5)
        return (await stored(old))["tick"].fires == before

    await eventually(has_old_stopped)
